//! Tracks where a setting's value came from.

use std::fmt;
use std::path::PathBuf;

/// The source of the effective value of a setting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// The cluster map, which `kvctl cluster set` changes.
    Cluster,
    /// The command line.
    Flag,
    /// The named environment variable.
    Environment(String),
    /// A line of the configuration file.
    File(PathBuf, usize),
    /// The default, with an optional note on how it was derived.
    Default(&'static str),
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster => f.write_str("cluster"),
            Self::Flag => f.write_str("flag"),
            Self::Environment(name) => write!(f, "environment {name}"),
            Self::File(path, line) => write!(f, "{}:{line}", path.display()),
            Self::Default("") => f.write_str("default"),
            Self::Default(why) => write!(f, "default: {why}"),
        }
    }
}
