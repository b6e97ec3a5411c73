//! The names under which a setting is accepted.

use std::fmt;

use super::Key;

impl Key {
    /// Returns the name of the environment variable. It is derived from the key, except for the
    /// conventional `QUORATE_LOG`.
    #[must_use]
    pub fn env(self) -> String {
        match self {
            Self::LogLevel => "QUORATE_LOG".to_owned(),
            key => format!("QUORATE_{}", key.name().replace('-', "_").to_uppercase()),
        }
    }

    /// Looks up a setting by its name or alias.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|key| key.name() == name)
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
