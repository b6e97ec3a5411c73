//! The keys that a shard owns, and the checks that a command stays within them.

use quorate_proto::hash::key_hash;
use quorate_proto::raft::v1::Write;
use quorate_storage::ShardSpan;

use crate::operation::append;
use crate::response::{CommandResponse, Rejection};

/// The keys that a shard owns according to its own state, which overrides the cluster map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ownership {
    /// The shard, which is also the group.
    pub shard: u64,
    /// The epoch of the shard.
    pub shard_epoch: u64,
    /// The keys that it owns.
    pub span: ShardSpan,
}

impl Ownership {
    pub(crate) fn sealed(&self) -> CommandResponse {
        CommandResponse::Rejected(self.wrong_shard("the shard is sealed for a split or merge"))
    }

    pub(crate) fn wrong_shard(&self, what: &str) -> Rejection {
        let Ownership { shard, shard_epoch, span } = self;
        Rejection::WrongShard {
            detail: format!("{what}; this is shard {shard} in epoch {shard_epoch}, with {span}"),
        }
    }

    pub(crate) fn check_epoch(&self, epoch: u64) -> Result<(), Rejection> {
        if epoch == self.shard_epoch {
            Ok(())
        } else {
            Err(self.wrong_shard(&format!("the command is for epoch {epoch}")))
        }
    }

    /// Checks the keys of a write at log index `index`.
    pub(crate) fn check_write(&self, write: &Write, index: u64) -> Result<(), Rejection> {
        let wrong_shard = |what: &str| Err(self.wrong_shard(what));
        for (at, operation) in write.operations.iter().enumerate() {
            let keyspace = operation.keyspace;
            if keyspace != self.span.keyspace() {
                return wrong_shard(&format!("operation {at} is for keyspace {keyspace}"));
            }
            if !self.span.contains(&operation.key) {
                let hash = key_hash(&operation.key);
                return wrong_shard(&format!("the key of operation {at} hashes to {hash:#018x}"));
            }
            if append::created_key(operation, index).is_some_and(|key| !self.span.contains(&key)) {
                return wrong_shard("the appended key would precede the shard's keys");
            }
        }
        Ok(())
    }

    /// Checks the keyspace of a transaction's command, and that the command `fits` the span.
    pub(crate) fn check_txn(
        &self,
        keyspace: u32,
        fits: impl FnOnce(&ShardSpan) -> bool,
    ) -> Result<(), Rejection> {
        if keyspace != self.span.keyspace() {
            return Err(self.wrong_shard(&format!("the transaction is for keyspace {keyspace}")));
        }
        if !fits(&self.span) {
            return Err(self.wrong_shard("the transaction has keys of another shard"));
        }
        Ok(())
    }
}
