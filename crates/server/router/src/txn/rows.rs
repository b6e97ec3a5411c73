//! A pinned shard as the input of a program.

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_multiraft::Shard;
use quorate_proto::v1::Failure;
use quorate_state_machine::program::RowSource;
use quorate_state_machine::{ApplyError, Record};
use quorate_storage::{RowKey, RowKind, ScanPin, ScanRange};

use crate::node_context::NodeContext;
use crate::read::{damaged_failure, storage_failure};

/// The keys of a shard at one index. Reading them may block on the disk.
pub struct PinnedRows {
    pub(super) pin: ScanPin,
    keyspace: u32,
}

impl PinnedRows {
    /// Pins the applied state. No limit applies to this pin, so it must not be held while waiting.
    #[must_use]
    pub fn of(shard: &Shard) -> Self {
        Self { pin: shard.reader.pin_internal(), keyspace: shard.span.keyspace() }
    }

    /// Handles a failed read: marks the replica as damaged, or stops the node if that is required.
    pub fn failure(node_ctx: &NodeContext, shard: &Shard, error: &ApplyError) -> Failure {
        if let ApplyError::Storage(error) = error {
            return storage_failure(node_ctx, shard, error);
        }
        shard.set_damaged(&error.to_string());
        damaged_failure(shard)
    }

    pub(super) fn range(&self, kind: RowKind, start: &[u8], end: &[u8]) -> ScanRange {
        let end = (!end.is_empty()).then(|| Bytes::copy_from_slice(end));
        ScanRange { kind, keyspace: self.keyspace, start: Bytes::copy_from_slice(start), end }
    }
}

impl RowSource for PinnedRows {
    type Error = ApplyError;

    fn get(&mut self, key: &[u8]) -> Result<Option<Record>, ApplyError> {
        let row = self.pin.get(&RowKey::new(RowKind::User, self.keyspace, key))?;
        Ok(row.map(Record::decode).transpose()?)
    }

    fn scan(
        &mut self,
        start: &[u8],
        end: &[u8],
        reverse: bool,
        visit: &mut dyn FnMut(Bytes, Record) -> ControlFlow<()>,
    ) -> Result<(), ApplyError> {
        for row in self.pin.scan(&self.range(RowKind::User, start, end), reverse) {
            let (key, record) = row?;
            if visit(Bytes::copy_from_slice(key.key()), Record::decode(record)?).is_break() {
                break;
            }
        }
        Ok(())
    }
}
