//! The form of bytes in JSON.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

/// Returns the name and text of a field for `bytes`: `name` if they are UTF-8, and otherwise
/// `name_base64`.
#[must_use]
pub fn bytes_field(name: &str, bytes: &[u8]) -> (String, String) {
    match str::from_utf8(bytes) {
        Ok(text) => (name.to_owned(), text.to_owned()),
        Err(_) => (format!("{name}_base64"), STANDARD.encode(bytes)),
    }
}
