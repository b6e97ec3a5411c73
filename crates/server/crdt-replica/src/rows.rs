//! The settled rows of a shard at one index.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use quorate_crdt::replica::Pinned;
use quorate_crdt::{Malformed, Rows, Schema};
use quorate_multiraft::ReplicaHandle;
use quorate_state_machine::{ApplyError, CrdtRows, Watermark};
use quorate_storage::{Lookup, RowKey, RowKind};

pub(crate) enum ShardRows {
    /// Only the rows in memory, and only until the shard applies another entry. Never blocks.
    Cached { shard: Arc<ReplicaHandle>, index: u64 },
    /// All rows. May block on the disk.
    Pinned(Box<CrdtRows>),
}

#[derive(Debug)]
pub(crate) enum RowsError {
    /// The operation must be repeated on pinned rows.
    NotCached,
    Failed(ApplyError),
}

impl From<Malformed> for RowsError {
    fn from(error: Malformed) -> Self {
        Self::Failed(error.into())
    }
}

impl ShardRows {
    pub fn cached(shard: Arc<ReplicaHandle>, schema: Schema) -> Pinned<Self> {
        let Watermark { index, crdt, .. } = shard.watermark();
        let rows = Self::Cached { shard, index };
        Pinned { schema, index, ledger: crdt.unwrap_or_default(), rows }
    }

    pub fn pin(shard: &ReplicaHandle, schema: Schema) -> Result<Pinned<Self>, RowsError> {
        let (rows, watermark) = (CrdtRows::pin(&shard.reader), shard.watermark());
        let index = rows.index();
        let ledger = match watermark.crdt {
            Some(ledger) if watermark.index == index => ledger,
            _ => Arc::new(rows.ledger().map_err(RowsError::Failed)?),
        };
        Ok(Pinned { schema, index, ledger, rows: Self::Pinned(Box::new(rows)) })
    }
}

impl Rows for ShardRows {
    type Error = RowsError;

    fn get(&mut self, row_key: &[u8]) -> Result<Option<Bytes>, RowsError> {
        let (shard, index) = match self {
            Self::Pinned(rows) => return rows.get(row_key).map_err(RowsError::Failed),
            Self::Cached { shard, index } => (shard, *index),
        };
        let key = RowKey::new(RowKind::User, shard.span.keyspace(), row_key);
        let row = match shard.reader.try_get(&key) {
            Lookup::Found(row) => Some(row),
            Lookup::Absent => None,
            Lookup::Tree => return Err(RowsError::NotCached),
        };
        // A newer row would contain updates that are also folded from the journal.
        let (observed, _) = shard.reader.observed();
        if observed.0 == index { Ok(row) } else { Err(RowsError::NotCached) }
    }

    fn scan(
        &mut self,
        start: &[u8],
        end: &[u8],
        visit: &mut dyn FnMut(&[u8], Bytes) -> ControlFlow<()>,
    ) -> Result<(), RowsError> {
        match self {
            Self::Pinned(rows) => rows.scan(start, end, visit).map_err(RowsError::Failed),
            Self::Cached { .. } => Err(RowsError::NotCached),
        }
    }
}
