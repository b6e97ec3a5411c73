//! What apply publishes for readers, proposers and the recovery of transactions.

use std::sync::Arc;

use bytes::Bytes;
use quorate_crdt::Ledger;
use quorate_proto::raft::v1::{Command, LockSet, command::Action};

use crate::conflict::{self, Conflict};
use crate::decisions::DecisionTable;
use crate::history::HistoryState;
use crate::intents::{Holder, IntentTable};
use crate::log_time::LogTime;
use crate::mode::ModeState;
use crate::program::lock_set;

/// A shard's intents and decisions as of one applied entry. Readers take the watermark first and
/// read rows afterwards, so that the rows are at least as new.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Watermark {
    /// The index of the entry.
    pub index: u64,
    /// The term of the entry.
    pub term: u64,
    /// The log time of the entry or, in a sealed shard, of the seal.
    pub log_time: LogTime,
    /// Whether the shard is sealed. Its intents and decisions then change only in its children.
    pub sealed: bool,
    /// The mode.
    pub mode: ModeState,
    /// The intents.
    pub intents: IntentTable,
    /// The decisions that have not been forgotten.
    pub decisions: DecisionTable,
    /// The state of the change history.
    pub history: HistoryState,
    /// The ledger of a CRDT shard, from its first command on.
    pub crdt: Option<Arc<Ledger>>,
}

impl Watermark {
    /// Returns the shard's revision after the entry.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.history.revision_at(self.index)
    }

    /// Returns the time up to which `start..end` is final: every later change to this shard's part
    /// of the range has a greater commit time.
    #[must_use]
    pub fn resolved_time(&self, start: &[u8], end: &[u8]) -> LogTime {
        self.intents.exclusive_stamps(start, end).fold(self.log_time, LogTime::min)
    }

    /// Returns the exclusive intent that a read of `key` waits for.
    #[must_use]
    pub fn read_conflict(&self, key: &[u8]) -> Option<Conflict> {
        if self.intents.is_empty() {
            return None;
        }
        let blocked = |it: &Holder| it.blocks(key, false).then(|| Bytes::copy_from_slice(key));
        conflict::find(&self.intents, blocked).pop()
    }

    /// Returns the attempts that a read of `start..end` waits for, oldest first.
    #[must_use]
    pub fn scan_conflicts(&self, start: &[u8], end: &[u8]) -> Vec<Conflict> {
        let blocked = |it: &Holder| Some(it.exclusive_in(start, end).next()?.0.clone());
        conflict::find(&self.intents, blocked)
    }

    /// Returns the conflict for which apply would reject `command` as the next entry, unless it is
    /// a duplicate.
    #[must_use]
    pub fn command_conflict(&self, command: &Command) -> Option<Conflict> {
        if self.intents.is_empty() {
            return None;
        }
        match command.action.as_ref()? {
            Action::Write(write) => conflict::of_write(&self.intents, write, self.index + 1),
            Action::Txn(txn) => {
                self.lock_conflict(&lock_set(txn.program.as_ref()?, txn.fence.as_ref()), &[])
            }
            Action::Prepare(prepare) => {
                self.lock_conflict(prepare.locks.as_ref()?, &prepare.attempt.as_ref()?.id)
            }
            _ => None,
        }
    }

    /// Returns the attempts other than `own_id` that conflict with `locks`, oldest first.
    #[must_use]
    pub fn lock_conflicts(&self, locks: &LockSet, own_id: &[u8]) -> Vec<Conflict> {
        conflict::of_locks(&self.intents, locks, own_id)
    }

    /// Returns the first of [`Self::lock_conflicts`].
    #[must_use]
    pub fn lock_conflict(&self, locks: &LockSet, own_id: &[u8]) -> Option<Conflict> {
        self.lock_conflicts(locks, own_id).into_iter().next()
    }

    /// Returns whether an intent of any kind covers `key`, which keeps it from expiring.
    #[must_use]
    pub fn is_locked(&self, key: &[u8]) -> bool {
        conflict::is_locked(&self.intents, key)
    }
}
