//! The fuzz target for configuration parsing.

use std::collections::BTreeMap;
use std::path::Path;

use super::config::{Environment, Layers, decode_utf8, resolve, table};

/// A file of settings: it is shown, or refused with a sentence.
pub fn config(data: &[u8]) {
    let Ok(text) = decode_utf8(data.to_vec()) else { return };
    let file = Some((Path::new("node.toml"), &text[..]));
    let layers = Layers::new(BTreeMap::new(), &Environment::from_pairs([]), file);
    let shown = layers.and_then(|layers| resolve(&layers, 1 << 30)).and_then(|resolved| {
        resolved.config.validate_without_data_dir()?;
        Ok(table(&resolved))
    });
    assert!(!shown.unwrap_or_else(|error| error.to_string()).is_empty());
}
