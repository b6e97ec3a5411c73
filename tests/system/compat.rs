//! Compatibility with released interfaces, data and binaries.

pub(crate) mod frozen;
mod upgrade;
#[cfg(debug_assertions)]
mod version;
