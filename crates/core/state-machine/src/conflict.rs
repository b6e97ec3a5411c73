//! Conflicts between requests and intents. Apply and the leader's check before it proposes share
//! these rules.

use std::sync::Arc;

use bytes::Bytes;
use quorate_proto::raft::v1::{CommandOperation, LockSet, Write};

use crate::intents::{Holder, IntentTable};
use crate::operation::append;

/// An intent that blocks a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    /// The contended key, or the start of the overlap of two ranges.
    pub key: Bytes,
    /// The attempt that holds the intent.
    pub holder: Arc<Holder>,
}

/// Returns a conflict for each holder in which `blocked` finds a key, oldest first.
pub(crate) fn find(
    intents: &IntentTable,
    blocked: impl Fn(&Holder) -> Option<Bytes>,
) -> Vec<Conflict> {
    let conflict = |it: &Arc<Holder>| Some(Conflict { key: blocked(it)?, holder: it.clone() });
    let mut conflicts: Vec<Conflict> = intents.iter().filter_map(conflict).collect();
    conflicts.sort_by(|a, b| a.holder.priority().cmp(&b.holder.priority()));
    conflicts
}

/// Returns the conflicts of `locks` with attempts other than `own_id`, oldest first.
pub(crate) fn of_locks(intents: &IntentTable, locks: &LockSet, own_id: &[u8]) -> Vec<Conflict> {
    find(intents, |it| if it.attempt.id == own_id { None } else { it.conflict_with(locks) })
}

/// Returns the oldest conflict of a write at log index `index`.
pub(crate) fn of_write(intents: &IntentTable, write: &Write, index: u64) -> Option<Conflict> {
    if intents.is_empty() {
        return None;
    }
    let blocked = |holder: &Holder, operation: &CommandOperation| {
        let writes = operation.key_action()?.may_write();
        let created = append::created_key(operation, index);
        let key = created.as_ref().unwrap_or(&operation.key);
        holder.blocks(key, writes).then(|| key.clone())
    };
    let first_blocked = |it: &Holder| write.operations.iter().find_map(|one| blocked(it, one));
    find(intents, first_blocked).into_iter().next()
}

/// Returns whether an intent of any kind covers `key`.
pub(crate) fn is_locked(intents: &IntentTable, key: &[u8]) -> bool {
    intents.iter().any(|holder| holder.blocks(key, true))
}
