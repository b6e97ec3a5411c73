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
            key => variable_name(key.name()),
        }
    }

    /// Returns a second name that is accepted as a flag, TOML key and environment variable.
    pub(super) fn alias(self) -> Option<&'static str> {
        (self == Self::RestAfter).then_some("quiesce-after")
    }

    /// Returns the environment variables for the name and the alias.
    pub(super) fn variables(self) -> impl Iterator<Item = String> {
        std::iter::once(self.env()).chain(self.alias().map(variable_name))
    }

    /// Looks up a setting by its name or alias.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|key| key.name() == name || key.alias() == Some(name))
    }
}

fn variable_name(key: &str) -> String {
    format!("QUORATE_{}", key.replace('-', "_").to_uppercase())
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
