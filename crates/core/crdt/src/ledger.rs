//! The settled state of a shard other than its cells.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message;
use quorate_proto::ids::Incarnation;
use quorate_proto::raft::v1::{CrdtFrozenKey, CrdtLedger, CrdtWriter};

use crate::cell::Cell;
use crate::dot::{dots_from_proto, dots_to_proto};
use crate::error::Malformed;
use crate::frontier::Frontier;
use crate::rows::Format;
use crate::update::Heads;

/// The writer of imported siblings and escrow rights. No replica has this id.
pub(crate) const IMPORT_WRITER: u64 = 0;

/// Which updates the rows reflect, and who may make more. It is stored as one row.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ledger {
    /// The settled updates.
    pub frontier: Frontier,
    /// Their heads. A retired dot stays until an update depends on it.
    pub heads: Heads,
    /// The open writers by replica id.
    pub writers: BTreeMap<u64, Writer>,
    /// The keys that are being sealed, with the index of the entry that froze each.
    pub frozen: BTreeMap<Bytes, u64>,
    /// The erased keys that still have rows.
    pub erasing: BTreeSet<Bytes>,
    /// The index of the last entry that sealed or erased a key.
    pub ordered_index: u64,
    /// The number of settled updates that spent rights which their writer did not have.
    pub overspent: u64,
    /// The closed writers that are not retired yet.
    pub(crate) closed: BTreeSet<u64>,
    pub(crate) lost: BTreeSet<u64>,
}

/// The location of a writer's journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Writer {
    /// The node.
    pub node: u64,
    /// The data directory.
    pub incarnation: Incarnation,
}

impl Writer {
    pub(crate) fn to_proto(self, writer: u64) -> CrdtWriter {
        let incarnation = Bytes::copy_from_slice(&self.incarnation.to_bytes());
        CrdtWriter { writer, node: self.node, incarnation }
    }

    pub(crate) fn from_proto(message: &CrdtWriter) -> Result<(u64, Self), Malformed> {
        let incarnation = Incarnation::from_bytes(&message.incarnation);
        let incarnation = incarnation.ok_or(Malformed("an incarnation is not 16 bytes long"))?;
        Ok((message.writer, Self { node: message.node, incarnation }))
    }
}

impl Ledger {
    /// Returns whether the writer may accept updates.
    #[must_use]
    pub fn is_open(&self, writer: u64) -> bool {
        self.writers.contains_key(&writer)
    }

    /// Returns whether the writer is closed, which is final.
    #[must_use]
    pub fn is_closed(&self, writer: u64) -> bool {
        self.closed.contains(&writer) || self.frontier.retired.contains(&writer)
    }

    /// Returns whether the writer was closed without a handover.
    #[must_use]
    pub fn is_lost(&self, writer: u64) -> bool {
        self.lost.contains(&writer)
    }

    /// Returns the rights that a claim would take over.
    #[must_use]
    pub fn claimable(&self, cell: &Cell, include_lost: bool) -> u128 {
        let rights = self.closed_holders(cell, include_lost).into_iter();
        rights.map(|(_, it)| it.unsigned_abs()).fold(0, u128::saturating_add)
    }

    pub(crate) fn closed_holders(&self, cell: &Cell, include_lost: bool) -> Vec<(u64, i128)> {
        let closed = cell.holders().filter(|&(id, _)| id == IMPORT_WRITER || self.is_closed(id));
        closed.filter(|(writer, _)| include_lost || !self.is_lost(*writer)).collect()
    }

    /// Returns the floors that retire the closed writers, and all but `keep` origins of any writer
    /// that has more than twice as many.
    ///
    /// These origins make no more updates, but any journal may still hold some. Retire them only
    /// after the heads that every open writer reports from now on are settled.
    #[must_use]
    pub fn retirable(&self, keep: usize) -> BTreeMap<u64, u64> {
        let origins: Vec<_> = self.frontier.sequences.keys().collect();
        let crowded = origins.chunk_by(|a, b| a.writer == b.writer).filter_map(|origins| {
            let oldest_kept = origins[origins.len().checked_sub(keep.max(1))?];
            let is_due = origins.len() > 2 * keep && origins[0].generation < oldest_kept.generation;
            is_due.then_some((oldest_kept.writer, oldest_kept.generation))
        });
        let mut floors: BTreeMap<_, _> = crowded.collect();
        floors.extend(self.closed.iter().map(|writer| (*writer, Frontier::ALL)));
        floors
    }

    /// Encodes the row.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let frozen = self.frozen.clone().into_iter();
        let stored = CrdtLedger {
            frontier: dots_to_proto(self.frontier.dots()),
            floors: self.frontier.floors.clone(),
            retired: self.frontier.retired.iter().copied().collect(),
            heads: dots_to_proto(self.heads.dots().iter().copied()),
            writers: self.writers.iter().map(|(id, writer)| writer.to_proto(*id)).collect(),
            closed: self.closed.iter().copied().collect(),
            lost: self.lost.iter().copied().collect(),
            frozen: frozen.map(|(key, index)| CrdtFrozenKey { key, index }).collect(),
            erasing: self.erasing.iter().cloned().collect(),
            ordered_index: self.ordered_index,
            overspent: self.overspent,
        };
        Format::Ledger.row(&stored.encode_to_vec())
    }

    /// Decodes the row.
    ///
    /// # Errors
    /// The row is corrupt.
    pub fn decode(row: Bytes) -> Result<Self, Malformed> {
        let stored: CrdtLedger = Format::Ledger.decode(row)?;
        Ok(Self {
            frontier: Frontier {
                floors: stored.floors,
                retired: stored.retired.into_iter().collect(),
                ..Frontier::from_iter(dots_from_proto(&stored.frontier))
            },
            heads: Heads(dots_from_proto(&stored.heads)),
            writers: stored.writers.iter().map(Writer::from_proto).collect::<Result<_, _>>()?,
            frozen: stored.frozen.into_iter().map(|it| (it.key, it.index)).collect(),
            erasing: stored.erasing.into_iter().collect(),
            ordered_index: stored.ordered_index,
            overspent: stored.overspent,
            closed: stored.closed.into_iter().collect(),
            lost: stored.lost.into_iter().collect(),
        })
    }
}
