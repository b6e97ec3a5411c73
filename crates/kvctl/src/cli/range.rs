//! The arguments that select the keys of `scan`, `watch` and `dump`.

use std::ffi::{OsStr, OsString};

use clap::Args;

/// A prefix, or the bounds of a range.
#[derive(Debug, Args)]
pub struct RangeArgs {
    /// Only keys that begin with PREFIX
    #[arg(value_name = "PREFIX", group = "any_prefix", conflicts_with_all = ["start", "end"])]
    pub bare_prefix: Option<OsString>,

    /// The same as the argument PREFIX
    #[arg(long, group = "any_prefix", conflicts_with_all = ["start", "end"])]
    prefix: Option<OsString>,

    /// Lower bound (inclusive)
    #[arg(long, value_name = "KEY")]
    pub start: Option<OsString>,

    /// Upper bound (exclusive)
    #[arg(long, value_name = "KEY")]
    pub end: Option<OsString>,
}

impl RangeArgs {
    /// Returns the prefix, in whichever form it was given.
    pub fn prefix(&self) -> Option<&OsStr> {
        self.bare_prefix.as_deref().or(self.prefix.as_deref())
    }
}
