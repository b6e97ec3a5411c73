//! The mode of a shard, which decides the requests that it accepts.
//!
//! It is the meta row `mode`, which a shard lacks until its keyspace first changes its mode:
//!
//! | bytes | field of the value |
//! |---|---|
//! | 1 | format = 1 |
//! | 1 | the number of the [`KeyspaceMode`] |
//! | 8 | mode epoch |
//! | 8 | last import round |

use bytes::Bytes;
use quorate_proto::v1::{Failure, KeyspaceMode, Reason};
use quorate_storage::{RowKey, RowKind};

use crate::codec::RowReader;
use crate::error::{ApplyError, DecodeError};
use crate::rows::RowTransaction;

const FORMAT: u8 = 1;

/// The mode that a shard enforces.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ModeState {
    /// The mode.
    pub mode: KeyspaceMode,
    /// The mode epoch of the keyspace that `mode` was taken from.
    pub epoch: u64,
    /// The greatest round that was imported in this epoch; 0 means none.
    pub round: u64,
}

impl ModeState {
    pub(crate) fn key() -> RowKey {
        RowKey::new(RowKind::Meta, 0, b"mode")
    }

    pub(crate) fn is_after(&self, other: &Self) -> bool {
        (self.epoch, self.round) > (other.epoch, other.round)
    }

    /// Stores `next`, unless it is outdated.
    pub(crate) fn advance(
        &mut self,
        next: Self,
        rows: &mut impl RowTransaction,
    ) -> Result<(), ApplyError> {
        if next.is_after(self) {
            rows.put(&Self::key(), next.encode())?;
            *self = next;
        }
        Ok(())
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let numbers = [self.epoch, self.round].into_iter().flat_map(u64::to_le_bytes);
        [FORMAT, self.mode as u8].into_iter().chain(numbers).collect()
    }

    pub(crate) fn decode(row: Bytes) -> Result<Self, DecodeError> {
        let mut reader = RowReader::new(row, "the mode of a shard");
        let [format, mode] = reader.array()?;
        let (FORMAT, Ok(mode)) = (format, KeyspaceMode::try_from(i32::from(mode))) else {
            return Err(reader.damaged("it has an unknown format or mode"));
        };
        let (epoch, round) = (reader.u64()?, reader.u64()?);
        reader.end().map(|()| Self { mode, epoch, round })
    }
}

/// Returns the failure of a request that `mode` excludes.
#[must_use]
pub fn wrong_mode(mode: KeyspaceMode) -> Failure {
    let advice = match mode {
        KeyspaceMode::Active => "imports; only a restore or a standby does",
        KeyspaceMode::ReadOnly => {
            "writes; after a switchover use the new active cluster, or else run `kvctl keyspace \
             mode NAME active`"
        }
        KeyspaceMode::Standby => {
            "writes; use the active cluster, or run `kvctl mirror switchover` or `kvctl mirror \
             promote`"
        }
        KeyspaceMode::Promoting => {
            "writes; wait for `kvctl mirror promote`, or run it again if it was interrupted"
        }
        KeyspaceMode::Restoring => {
            "reads or writes; wait for `kvctl backup restore`, or if it was interrupted, run it \
             again or with --abandon"
        }
    };
    let message = format!("the keyspace is in {} mode and accepts no {advice}", mode.name());
    Failure::of(Reason::WrongMode, message)
}
