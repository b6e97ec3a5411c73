//! Value types for the audit log settings.

use std::fmt;
use std::str::FromStr;

/// Declares enums that are parsed from and displayed as keywords.
macro_rules! keyword_enums {
    ($(#[$about:meta] $name:ident { $(#[$doc:meta] $value:ident $word:literal,)+ })+) => {$(
        #[$about]
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum $name { $(#[$doc] $value,)+ }

        impl FromStr for $name {
            type Err = String;

            fn from_str(text: &str) -> Result<Self, String> {
                match text {
                    $($word => Ok(Self::$value),)+
                    _ => Err(format!("expected {}", [$($word),+].join(" or "))),
                }
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(match self { $(Self::$value => $word,)+ })
            }
        }
    )+};
}

keyword_enums! {
    /// Which requests of one category are logged.
    AuditLevel {
        /// No requests.
        None "none",
        /// Requests that were denied to the caller.
        Denied "denied",
        /// All requests.
        All "all",
    }
    /// How keys appear in the audit log.
    AuditKeys {
        /// As escaped text.
        Plain "plain",
        /// As hashes.
        Hash "hash",
    }
    /// What happens to a request whose audit record cannot be written.
    AuditFull {
        /// The request is served, and the missing record is counted.
        DropAndCount "drop-and-count",
        /// The request is rejected.
        Block "block",
    }
}

const VERBS: [&str; 4] = ["read", "write", "admin", "login"];

/// The levels for read, write, admin and login requests, in that order. Omitted ones keep their
/// defaults.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AuditLevels(pub [AuditLevel; 4]);

impl Default for AuditLevels {
    fn default() -> Self {
        Self([AuditLevel::Denied, AuditLevel::All, AuditLevel::All, AuditLevel::All])
    }
}

impl FromStr for AuditLevels {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut levels = Self::default();
        for part in text.split_terminator(',') {
            let (verb, level) = part.trim().split_once('=').unwrap_or_default();
            let at = VERBS.iter().position(|known| *known == verb);
            let expected =
                || format!("{part:?}: expected one of {}, then `=` and a level", VERBS.join(", "));
            levels.0[at.ok_or_else(expected)?] = level.parse()?;
        }
        Ok(levels)
    }
}

impl fmt::Display for AuditLevels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = VERBS.iter().zip(self.0).map(|(verb, level)| format!("{verb}={level}"));
        f.write_str(&parts.collect::<Vec<_>>().join(","))
    }
}
