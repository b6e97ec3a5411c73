//! Compatibility with released interfaces, data and binaries.

pub(crate) mod frozen;
mod upgrade;
mod version;
