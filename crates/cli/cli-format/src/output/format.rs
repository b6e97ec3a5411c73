//! The options that select the output format and the encodings.

use std::ffi::{OsStr, OsString};

use clap::{Args, ValueEnum};

use crate::output::encoding::Encoding;

/// Output formats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Raw bytes
    Raw,
    /// One line per result, fields separated by tabs, with \t \n \r \\ \xHH escapes
    Tsv,
    /// A table with headings
    Table,
    /// One JSON object per line
    Json,
}

/// Encodings of keys and values in arguments and in output.
#[derive(Clone, Copy, Debug, Args)]
pub struct Encodings {
    /// Encoding of keys in arguments and in raw, tsv and table output
    #[arg(long, value_enum, value_name = "ENCODING", default_value_t)]
    pub key_encoding: Encoding,

    /// Encoding of values in arguments and in raw, tsv and table output
    #[arg(long, value_enum, value_name = "ENCODING", default_value_t)]
    pub value_encoding: Encoding,
}

impl Encodings {
    /// Decodes a key argument.
    pub fn key(&self, argument: &OsStr) -> Result<bytes::Bytes, String> {
        use std::os::unix::ffi::OsStrExt as _;
        let key = self.key_encoding.decode(argument.as_bytes());
        let key = key.map_err(|error| format!("the key {} {error}", argument.display()))?;
        if key.is_empty() { Err("the key must not be empty".into()) } else { Ok(key) }
    }

    /// Decodes several key arguments.
    pub fn keys(&self, arguments: &[OsString]) -> Result<Vec<bytes::Bytes>, String> {
        arguments.iter().map(|key| self.key(key)).collect()
    }

    /// Decodes a member or field, which is encoded like a value. Only an absent one is empty.
    pub fn member(&self, argument: Option<&OsString>) -> Result<bytes::Bytes, String> {
        if argument.is_some_and(|member| member.is_empty()) {
            return Err("a member or field must not be empty".into());
        }
        let text = argument.map(|member| member.as_encoded_bytes()).unwrap_or_default();
        self.value_encoding.decode(text).map_err(|error| format!("the member or field {error}"))
    }

    /// Decodes a value from an argument or a file.
    pub fn value(&self, argument: &[u8]) -> Result<bytes::Bytes, String> {
        self.value_encoding.decode(argument).map_err(|error| format!("the value {error}"))
    }
}
