//! The log commands of a CRDT shard, and their results.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use quorate_proto::ids::Incarnation;
use quorate_proto::raft::v1::{
    CrdtClaim, CrdtCloseWriter, CrdtCommand, CrdtErase, CrdtFrozenKey, CrdtRetire, CrdtSettle,
    crdt_command::Action,
};
use quorate_proto::v1::Reason;
use thiserror::Error;

use crate::dot::{Dot, dots_from_proto, dots_to_proto};
use crate::error::{Malformed, require};
use crate::ledger::Writer;
use crate::limits::{PENDING_KEYS_MAX, WRITERS_MAX};
use crate::update::{Update, valid_key};

/// A log command. It is rejected unless the updates in `after` are settled. Every command but
/// `Erase` is safe to repeat.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum Command {
    /// Folds the updates that are ready, except those of keys that are being erased.
    Settle(Vec<Arc<Update>>),
    /// Registers a writer and the location of its journal.
    OpenWriter { writer: u64, node: u64, incarnation: Incarnation },
    /// Closes a writer for good; it is `lost` if it did not hand its journal over. Its updates in
    /// other journals still settle until it is retired.
    CloseWriter { writer: u64, lost: bool, after: Vec<Dot> },
    /// Raises the floors that [`Ledger::retirable`](crate::Ledger::retirable) returned.
    Retire { floors: BTreeMap<u64, u64>, after: Vec<Dot> },
    /// Makes writers reject updates of a key.
    Freeze { key: Bytes },
    /// Seals a key that is still frozen by the entry at `freeze_index`.
    SealKey { key: Bytes, freeze_index: u64, after: Vec<Dot> },
    /// Hides a key, ends its freeze or seal, and deletes the first page of its rows.
    Erase { key: Bytes, only_sealed: bool, after: Vec<Dot> },
    /// Deletes another page of a key that is being erased.
    ErasePage { key: Bytes },
    /// Moves the rights of closed writers `to` an open one, optionally including `lost` writers.
    Claim { key: Bytes, to: u64, lost: bool },
}

/// The result of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum Applied {
    /// A writer was opened or closed, or origins were retired.
    Done,
    /// The `deferred` updates must be proposed again. Duplicates are not counted.
    Settled { settled: usize, deferred: usize },
    /// The key has been frozen since the entry at `index`.
    Frozen { index: u64 },
    /// The key is sealed.
    Sealed,
    /// The key is hidden, and may have `more` rows to delete.
    Erased { more: bool },
    /// Rights of this `amount` were moved.
    Claimed { amount: u128 },
}

/// Why a command changed nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Rejected {
    #[error("earlier updates are not settled yet; try again")]
    Unsettled,
    #[error("the replica is not an open writer of the shard; try again")]
    WriterClosed,
    #[error("the shard has reached its limit of {WRITERS_MAX} open writers")]
    TooManyWriters,
    #[error("the shard is already sealing or erasing {PENDING_KEYS_MAX} keys; try again")]
    TooManyKeys,
    #[error("the key is being erased; try again")]
    Erasing,
    #[error("the key was erased while it was being sealed")]
    NotFrozen,
    #[error("a bounded counter must be sealed before it is erased")]
    NotSealed,
}

impl Rejected {
    /// Returns the reason in the API's error table.
    #[must_use]
    pub fn reason(self) -> Reason {
        match self {
            Self::TooManyWriters | Self::TooManyKeys => Reason::Overloaded,
            Self::NotSealed => Reason::WrongKind,
            Self::Unsettled | Self::WriterClosed | Self::Erasing | Self::NotFrozen => {
                Reason::Contended
            }
        }
    }
}

impl Command {
    /// Returns the name for log inspection.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Settle(_) => "settle",
            Self::OpenWriter { .. } => "open-writer",
            Self::CloseWriter { .. } => "close-writer",
            Self::Retire { .. } => "retire",
            Self::Freeze { .. } => "freeze",
            Self::SealKey { .. } => "seal-key",
            Self::Erase { .. } => "erase",
            Self::ErasePage { .. } => "erase-page",
            Self::Claim { .. } => "claim",
        }
    }

    /// Returns whether all keys of the command satisfy `test`.
    pub fn all_keys(&self, test: impl Fn(&[u8]) -> bool) -> bool {
        match self {
            Self::Settle(updates) => updates.iter().all(|update| test(&update.key)),
            Self::OpenWriter { .. } | Self::CloseWriter { .. } | Self::Retire { .. } => true,
            Self::Freeze { key }
            | Self::SealKey { key, .. }
            | Self::Erase { key, .. }
            | Self::ErasePage { key }
            | Self::Claim { key, .. } => test(key),
        }
    }

    pub(crate) fn after(&self) -> &[Dot] {
        match self {
            Self::CloseWriter { after, .. }
            | Self::Retire { after, .. }
            | Self::SealKey { after, .. }
            | Self::Erase { after, .. } => after,
            _ => &[],
        }
    }

    /// Converts the command to its message.
    #[must_use]
    pub fn to_proto(&self) -> CrdtCommand {
        let action = match self.clone() {
            Self::Settle(updates) => {
                let updates = updates.iter().map(|update| update.to_proto()).collect();
                Action::Settle(CrdtSettle { updates })
            }
            Self::OpenWriter { writer, node, incarnation } => {
                Action::OpenWriter(Writer { node, incarnation }.to_proto(writer))
            }
            Self::CloseWriter { writer, lost, .. } => {
                Action::CloseWriter(CrdtCloseWriter { writer, lost })
            }
            Self::Retire { floors, .. } => Action::Retire(CrdtRetire { floors }),
            Self::Freeze { key } => Action::Freeze(key),
            Self::SealKey { key, freeze_index, .. } => {
                Action::SealKey(CrdtFrozenKey { key, index: freeze_index })
            }
            Self::Erase { key, only_sealed, .. } => Action::Erase(CrdtErase { key, only_sealed }),
            Self::ErasePage { key } => Action::ErasePage(key),
            Self::Claim { key, to, lost } => Action::Claim(CrdtClaim { key, to, lost }),
        };
        CrdtCommand { after: dots_to_proto(self.after().iter().copied()), action: Some(action) }
    }

    /// Converts a message to a command.
    ///
    /// # Errors
    /// No correct node proposes this command.
    pub fn from_proto(message: CrdtCommand) -> Result<Self, Malformed> {
        let after = dots_from_proto(&message.after);
        let command = match message.action.ok_or(Malformed("it has no action"))? {
            Action::Settle(CrdtSettle { updates }) => {
                let updates = updates.into_iter().map(|it| Update::from_proto(it).map(Arc::new));
                Self::Settle(updates.collect::<Result<_, _>>()?)
            }
            Action::OpenWriter(writer) => {
                let (writer, Writer { node, incarnation }) = Writer::from_proto(&writer)?;
                Self::OpenWriter { writer, node, incarnation }
            }
            Action::CloseWriter(CrdtCloseWriter { writer, lost }) => {
                Self::CloseWriter { writer, lost, after }
            }
            Action::Retire(CrdtRetire { floors }) => Self::Retire { floors, after },
            Action::Freeze(key) => Self::Freeze { key: valid_key(key)? },
            Action::SealKey(CrdtFrozenKey { key, index }) => {
                Self::SealKey { key: valid_key(key)?, freeze_index: index, after }
            }
            Action::Erase(CrdtErase { key, only_sealed }) => {
                Self::Erase { key: valid_key(key)?, only_sealed, after }
            }
            Action::ErasePage(key) => Self::ErasePage { key: valid_key(key)? },
            Action::Claim(CrdtClaim { key, to, lost }) => {
                Self::Claim { key: valid_key(key)?, to, lost }
            }
        };
        require(command.after().len() == message.after.len(), "its action takes no `after`")?;
        Ok(command)
    }
}
