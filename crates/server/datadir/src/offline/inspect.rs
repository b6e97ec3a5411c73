//! Read-only inspection of a stopped node's data directory.
//!
//! Opening the database writes to it, so inspection works on a copy. Each part is read as far as
//! possible, so that one fault does not hide another. Each fault becomes a [`Problem`] in the
//! [`Report`].

mod copy;
mod entries;
mod groups;
mod journals;
mod keyspaces;
mod read;
mod report;
mod transactions;

pub(crate) use copy::copy_readable;
pub use copy::{CopyPlace, Source};
pub use entries::EntryLine;
pub(crate) use groups::LogTip;
pub use journals::Journal;
pub use keyspaces::Keyspace;
pub use read::{Inspection, read};
pub(crate) use read::{LOST_TAIL, read_copy};
pub use report::{
    Checkpoint, Group, GroupLog, Health, LogSummary, Member, Problem, ProblemKind, Report, Voter,
};
pub use transactions::PendingRows;
