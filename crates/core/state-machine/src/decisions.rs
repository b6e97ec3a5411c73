//! Decisions: the committed attempts whose intents may remain in other shards.
//!
//! The row is in the shard's keyspace, and its key is the attempt id (16) ‖ the anchor key.
//!
//! | bytes | field of the value |
//! |---|---|
//! | 1 | format = 1 |
//! | 8 | commit time, little-endian |
//! | rest | a `Decide` message with only `attempt`, `locks` and `writes` |

use bytes::Bytes;
use prost::Message;
use quorate_proto::raft::v1::{Decide, LockSet, TxnAttempt, TxnWrite};
use quorate_storage::{RowKey, RowKind};

use crate::codec::RowReader;
use crate::error::{ApplyError, DecodeError};
use crate::log_time::LogTime;
use crate::rows::RowTransaction;
use crate::txn_table::{TXN_ID_BYTES, TxnId, TxnTable};

const FORMAT: u8 = 1;

/// The size of a shard's decisions at which it accepts no more. They are held in memory, and
/// accumulate while a participant is unavailable.
pub(crate) const DECISIONS_BYTES_MAX: u64 = 64 << 20;

/// The bytes charged per decision for its structures in memory, besides the row.
const DECISION_OVERHEAD_BYTES: usize = 1 << 10;

/// The same, per lock and write.
const ITEM_OVERHEAD_BYTES: usize = 64;

/// The decisions of a shard, by attempt.
pub type DecisionTable = TxnTable<Decision>;

/// A commit. It omits the keys of the coordinator's shard, which the Decide entry resolved.
#[derive(Clone, Debug, PartialEq)]
pub struct Decision {
    /// The attempt.
    pub attempt: TxnAttempt,
    /// The log time of the Decide entry.
    pub commit_time: LogTime,
    /// The keys locked in other shards, and all locked ranges.
    pub locks: LockSet,
    /// The writes in other shards, sorted by key.
    pub writes: Vec<TxnWrite>,
}

impl Decision {
    fn row_key(&self) -> RowKey {
        decision_key(&self.attempt)
    }

    fn encode(self) -> Vec<u8> {
        let Self { attempt, commit_time, locks, writes } = self;
        let body =
            Decide { attempt: Some(attempt), locks: Some(locks), writes, ..Decide::default() };
        [&[FORMAT][..], &commit_time.0.to_le_bytes(), &body.encode_to_vec()].concat()
    }

    fn decode(row: Bytes) -> Result<Self, DecodeError> {
        let mut reader = RowReader::new(row, "a decision row");
        if reader.u8()? != FORMAT {
            return Err(reader.damaged("its format is not 1"));
        }
        let commit_time = LogTime(reader.u64()?);
        match Decide::decode(reader.rest()) {
            Ok(Decide { attempt: Some(attempt), locks: Some(locks), writes, .. }) => {
                Ok(Self { attempt, commit_time, locks, writes })
            }
            _ => Err(DecodeError::new("a decision row", "it has no valid attempt and locks")),
        }
    }
}

pub(crate) fn decision_key(TxnAttempt { id, keyspace, anchor, .. }: &TxnAttempt) -> RowKey {
    RowKey::new(RowKind::Decision, *keyspace, &[&id[..], anchor].concat())
}

/// Returns the anchor key of a decision row.
pub(crate) fn anchor_of(row_key: &RowKey) -> &[u8] {
    row_key.key().get(TXN_ID_BYTES..).unwrap_or_default()
}

impl DecisionTable {
    pub(crate) fn load_row(&mut self, key: &RowKey, value: Bytes) -> Result<(), DecodeError> {
        let row_bytes = key.as_bytes().len() + value.len();
        let decision = Decision::decode(value)?;
        let id = TxnId::try_from(&decision.attempt.id[..]).ok();
        let Some(id) = id.filter(|_| decision.row_key() == *key) else {
            return Err(DecodeError::new("a decision row", "its key does not match its attempt"));
        };
        let items = decision.locks.keys.len() + decision.locks.ranges.len() + decision.writes.len();
        let cost = row_bytes + DECISION_OVERHEAD_BYTES + items * ITEM_OVERHEAD_BYTES;
        self.charge(id, cost as u64, || decision);
        Ok(())
    }

    /// Stores the decision of an attempt that has none.
    pub(crate) fn store(
        &mut self,
        decision: Decision,
        rows: &mut impl RowTransaction,
    ) -> Result<(), ApplyError> {
        let (key, value) = (decision.row_key(), decision.encode());
        rows.insert_new(&key, &value)?;
        // Decoding the row, instead of keeping the argument, releases the log's buffer.
        Ok(self.load_row(&key, value.into())?)
    }

    pub(crate) fn forget(
        &mut self,
        id: &[u8],
        rows: &mut impl RowTransaction,
    ) -> Result<(), ApplyError> {
        if let Some(decision) = self.remove(id) {
            rows.delete(&decision.row_key())?;
        }
        Ok(())
    }
}
