//! The leases and the fence of a write.

use bytes::Bytes;
use quorate_proto::raft::v1::{CommandOperation, Fence};
use quorate_proto::v1::{Failure, Reason};

use crate::validate::{check_key, invalid};

/// The lease and lock fields of a write other than a transaction, not yet validated.
#[derive(Clone, Debug, Default)]
pub struct WriteGuards {
    /// The lease of each operation; 0 = none.
    pub(super) lease_ids: Vec<u64>,
    pub(super) lock: Bytes,
    pub(super) fence: u64,
    /// The write's operations, once a program has replaced them in its command.
    pub(super) operations: Vec<CommandOperation>,
}

impl WriteGuards {
    /// Takes the lease of each operation, and the request's fence. Returns `None` if all are unset.
    #[must_use]
    pub fn of(
        lease_ids: impl IntoIterator<Item = u64> + Clone,
        lock: Bytes,
        fence: u64,
    ) -> Option<Box<Self>> {
        if fence == 0 && lock.is_empty() && lease_ids.clone().into_iter().all(|id| id == 0) {
            return None;
        }
        let lease_ids = lease_ids.into_iter().collect();
        Some(Box::new(Self { lease_ids, lock, fence, operations: Vec::new() }))
    }

    pub(super) fn lease_of(&self, operation: usize) -> u64 {
        self.lease_ids.get(operation).copied().unwrap_or(0)
    }
}

/// Validates the `lock` and `fence` of a request, which must have both or neither.
pub(super) fn check_fence(lock: Bytes, fence: u64) -> Result<Option<Fence>, Failure> {
    let (field, message) = match (lock.is_empty(), fence) {
        (true, 0) => return Ok(None),
        (true, _) => ("lock", "lock is empty; a fence needs the name of its lock"),
        (false, 0) => ("fence", "fence is 0; a lock needs the fence that its holder was given"),
        (false, _) => return check_key("lock", &lock).map(|()| Some(Fence { lock, fence })),
    };
    Err(invalid(Reason::BadRequest, field, message))
}
