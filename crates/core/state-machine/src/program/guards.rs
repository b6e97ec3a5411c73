//! The fence and the leases on which a program depends.

use bytes::Bytes;
use quorate_proto::content::{fenced_digest, program_digest};
use quorate_proto::limits::PRINCIPAL_TAG_BYTES;
use quorate_proto::raft::v1::{Fence, KeyLock, LockSet, ProgramRefusal, RefusalCause};
use quorate_proto::v1::Program;

use super::buffer::{Halt, WriteBuffer};
use super::source::RowSource;

/// Conditions whose failure refuses a program instead of selecting a branch.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Guards {
    /// The lock that must be held.
    pub fence: Option<Fence>,
    /// Leases to which no key may be attached.
    pub ended_leases: Vec<u64>,
}

impl Guards {
    pub(super) fn check_fence<S: RowSource>(
        &self,
        rows: &mut WriteBuffer<'_, S>,
    ) -> Result<(), Halt<S::Error>> {
        let Some(Fence { lock, fence }) = &self.fence else { return Ok(()) };
        if rows.get(lock)?.is_some_and(|holder| holder.fence() == *fence) {
            return Ok(());
        }
        let key = lock.clone();
        Err(Halt::Refused(ProgramRefusal { key, ..ProgramRefusal::of(RefusalCause::Fenced, 0) }))
    }

    pub(super) fn check_lease<E>(&self, lease_id: u64) -> Result<(), Halt<E>> {
        if lease_id == 0 || !self.ended_leases.contains(&lease_id) {
            return Ok(());
        }
        let refusal = ProgramRefusal::of(RefusalCause::NoLease, 0);
        Err(Halt::Refused(ProgramRefusal { lease_id, ..refusal }))
    }
}

/// Returns the program's locks, and at least a shared one on the key of the fence.
#[must_use]
pub fn lock_set(program: &Program, fence: Option<&Fence>) -> LockSet {
    let mut locks = program.lock_set();
    if let Some(Fence { lock, .. }) = fence
        && let Err(at) = locks.keys.binary_search_by(|it| it.key.cmp(lock))
    {
        locks.keys.insert(at, KeyLock { key: lock.clone(), ..KeyLock::default() });
    }
    locks
}

/// Returns the content digest of a Txn or Decide in a session.
#[must_use]
pub fn digest(
    keyspace: u32,
    program: &Program,
    fence: Option<&Fence>,
    principal: Option<&[u8; PRINCIPAL_TAG_BYTES]>,
) -> Bytes {
    let plain = program_digest(keyspace, program, principal);
    Bytes::copy_from_slice(&fence.map_or(plain, |it| fenced_digest(&plain, &it.lock, it.fence)))
}
