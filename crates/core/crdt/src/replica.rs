//! The replication protocol of one writer, without I/O or clocks.
//!
//! A [`Replica`] combines the settled rows, which come from the Raft log, with a journal of updates
//! that may not be settled yet. Its caller moves records to the disk, messages to other writers and
//! commands to the log. See docs/internals/crdt.md.

mod access;
mod cells;
mod exchange;
mod journal;
mod leader;
mod lifecycle;
mod round;
mod state;
mod version;

#[cfg(test)]
mod tests;

pub use access::{Error, Observed, Pinned, Staged};
pub use exchange::{Ack, Push, RETAINED_BYTES};
pub use round::{Round, Step};
pub use state::{Identity, Phase, Replica, Status};
pub use version::Position;
