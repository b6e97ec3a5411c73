//! Durable storage for CRDT updates that are not settled.
//!
//! A *journal* is one replica's queue of opaque records, which are appended at the back and
//! collected from the front. All journals of a node share one log in `journal/`, so one sync serves
//! them all. It has the format, loss detection and compaction of the Raft log, and is created with
//! the first journal. Records are read only at startup; the caller keeps them in memory.

mod catalog;
mod handle;
mod log;
mod queue;
mod recovery;
mod writer;

pub use handle::Journal;
pub use recovery::{
    DIRECTORY, REPLACEMENT, RecoveredJournal, RecoveredJournals, read_journals, replace_journals,
};

#[cfg(test)]
mod tests;
