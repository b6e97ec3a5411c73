//! The web console: the ES modules in `web/`, which use only the HTTP API.

/// The name, media type and content of each file.
pub static FILES: &[(&str, &str, &str)] = include!(concat!(env!("OUT_DIR"), "/files.rs"));
