//! Configuration errors.

use super::Key;
use super::source::Source;

/// An invalid configuration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// A value cannot be parsed or is outside its limits.
    #[error("{key} = {value:?} ({origin}): {reason}")]
    Value {
        /// The setting.
        key: Key,
        /// The unparsed value.
        value: String,
        /// Where the value was set.
        origin: Source,
        /// What is wrong, and what is expected.
        reason: String,
    },
    /// A value cannot be parsed. The message omits it, because it may contain a password.
    #[error("{key} ({origin}): {reason}")]
    Redacted {
        /// The setting.
        key: Key,
        /// Where the value was set.
        origin: Source,
        /// What is wrong, and what is expected, without any part of the value.
        reason: String,
    },
    /// A value is out of range, or settings conflict.
    #[error("{0}")]
    Invalid(String),
    /// The configuration file cannot be read or parsed.
    #[error("{0}")]
    File(String),
}
