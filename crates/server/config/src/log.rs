//! Value types for the log format and filter settings.

use std::fmt;
use std::str::FromStr;

use tracing_subscriber::EnvFilter;

/// The format of log output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    /// Text if stderr is a terminal, else JSON.
    Auto,
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

impl FromStr for LogFormat {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "auto" => Ok(Self::Auto),
            "text" => Ok(Self::Text),
            "json" => Ok(Self::Json),
            _ => Err("expected auto, text or json".to_owned()),
        }
    }
}

impl fmt::Display for LogFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Auto => "auto",
            Self::Text => "text",
            Self::Json => "json",
        })
    }
}

/// A validated log filter: a level, or directives such as `info,quorate_raft=debug`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogFilter(String);

impl LogFilter {
    /// Creates a filter that enables `level` and above.
    pub(super) fn from_level(level: &'static str) -> Self {
        Self(level.to_owned())
    }

    /// The filter as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for LogFilter {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        check_filter(text).map(|()| Self(text.to_owned()))
    }
}

impl fmt::Display for LogFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The levels, from least to most verbose.
const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];

/// Validates a filter.
///
/// # Errors
/// The filter cannot be parsed, or contains a bare word that is not a level. `EnvFilter` would
/// treat that word as a module name, so a misspelt level would disable all logging.
fn check_filter(filter: &str) -> Result<(), String> {
    let expected = format!(
        "expected one of {}, or a filter such as info,quorate_raft=debug",
        LEVELS.join(", ")
    );
    let is_level = |word: &str| LEVELS.iter().any(|level| word.eq_ignore_ascii_case(level));
    // Commas inside brackets are not separators, so leave such filters to `EnvFilter`.
    if !filter.contains('[')
        && filter.split(',').map(str::trim).any(|word| !word.contains('=') && !is_level(word))
    {
        return Err(expected);
    }
    EnvFilter::try_new(filter).map(drop).map_err(|error| format!("{expected} ({error})"))
}
