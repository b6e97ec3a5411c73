//! What to revert.

use quorate_archive::Archive;

use crate::transfer::KeyRange;

/// The state that a revert returns to.
#[derive(Clone, Debug)]
pub enum Target {
    /// This time in the change history.
    History(u64),
    /// The keyspace of the same name in a backup.
    Backup {
        /// The location.
        archive: Archive,
        /// The time; `None` = the latest.
        at: Option<u64>,
        /// The chain; `None` = the newest that fits, which must be of this cluster.
        chain: Option<String>,
    },
}

/// The options of a revert.
#[derive(Clone, Debug)]
pub struct RevertOptions {
    /// The name of the keyspace.
    pub keyspace: String,
    /// The keys.
    pub range: KeyRange,
    /// The state to return to.
    pub target: Target,
    /// The cut after which changes are kept; `None` = a fresh one.
    pub start: Option<u64>,
    /// Accept a target before the keyspace's creation, at which no key existed.
    pub before_creation: bool,
    /// Place no hold.
    pub dry_run: bool,
}
