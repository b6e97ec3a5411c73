//! Reads the small files that hold keys and settings.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use quorate_tls::text;

use crate::error::{Error, Result};

const BYTES_MAX: u64 = 4 << 20;

/// Reads the file that `setting` names.
pub(crate) fn read_bytes(setting: &str, file: &Path) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let size = File::open(file).and_then(|it| it.take(BYTES_MAX + 1).read_to_end(&mut bytes));
    if size.map_err(|error| unreadable(setting, file, &error))? as u64 > BYTES_MAX {
        let file = file.display();
        return Err(Error::invalid(format!("{setting} {file} exceeds {BYTES_MAX} bytes")));
    }
    Ok(bytes)
}

pub(crate) fn read(setting: &str, file: &Path) -> Result<String> {
    text::decode(&read_bytes(setting, file)?).map_err(|error| unreadable(setting, file, &error))
}

fn unreadable(setting: &str, file: &Path, error: &io::Error) -> Error {
    Error::invalid(format!("cannot read {setting} {}: {error}", file.display()))
}
