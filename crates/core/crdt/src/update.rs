//! Updates, their causal dependencies and their encoding.

use bytes::Bytes;
use prost::Message;
use quorate_proto::raft::v1::{CrdtDelta, CrdtSibling, CrdtTransfer, CrdtUpdate, crdt_delta};

use crate::dot::{Dot, dots_from_proto, dots_to_proto};
use crate::error::{Malformed, require};
use crate::limits::{CHANGES_MAX, KEY_BYTES_MAX, MEMBER_BYTES_MAX, VALUE_BYTES_MAX};

/// An upper bound on the tags, lengths and numbers of an encoded delta, sibling or update.
pub(crate) const OVERHEAD_BYTES: usize = 32;

/// An atomic change to the cells of one key. Concurrent updates commute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Update {
    /// Its identity.
    pub dot: Dot,
    /// The heads of its replica. The origin's previous update is implied.
    pub dependencies: Vec<Dot>,
    /// The key.
    pub key: Bytes,
    /// The changes, sorted by member. A remove that found nothing has none.
    pub deltas: Vec<Delta>,
}

/// A change to one cell.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delta {
    /// The member or field; empty for counters and registers.
    pub member: Bytes,
    /// The siblings to remove, which all precede the update causally.
    pub removed: Vec<Dot>,
    /// What it adds.
    pub effect: Effect,
}

/// What a delta adds to its cell.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Nothing.
    None,
    /// Adds to a counter.
    Count(i64),
    /// Adds to a bounded counter, and to the rights of the update's writer.
    Escrow(i64),
    /// Gives away rights of the update's writer.
    Transfer {
        /// The receiving writer.
        to: u64,
        /// The amount.
        amount: u64,
    },
    /// Adds the member to a grow-only set.
    Insert,
    /// Adds a sibling.
    Write {
        /// The hybrid time in last-writer-wins types, and otherwise 0.
        time: u64,
        /// The value; empty in a set.
        value: Bytes,
    },
}

/// The updates of a causally closed set that no other update in it depends on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Heads(pub(crate) Vec<Dot>);

impl Heads {
    /// Adds a new update whose dependencies are in the set.
    pub fn advance(&mut self, update: &Update) {
        let covers = |dot: &Dot, head: &Dot| dot.origin == head.origin && dot >= head;
        let named = || update.dependencies.iter().chain([&update.dot]);
        self.0.retain(|head| !named().any(|dot| covers(dot, head)));
        self.0.insert(self.0.partition_point(|head| *head < update.dot), update.dot);
    }

    /// Returns the heads in order.
    #[must_use]
    pub fn dots(&self) -> &[Dot] {
        &self.0
    }
}

impl Update {
    /// Creates an update that follows `heads`.
    #[must_use]
    pub fn new(dot: Dot, heads: &Heads, key: Bytes, deltas: Vec<Delta>) -> Self {
        let dependencies = heads.0.iter().copied().filter(|it| it.origin != dot.origin).collect();
        Self { dot, dependencies, key, deltas }
    }

    /// Returns the change to a member.
    #[must_use]
    pub fn delta(&self, member: &[u8]) -> Option<&Delta> {
        let at = self.deltas.binary_search_by(|delta| delta.member[..].cmp(member)).ok()?;
        Some(&self.deltas[at])
    }

    /// Returns an upper bound on the encoded size.
    #[must_use]
    pub fn size(&self) -> usize {
        let deltas: usize = self.deltas.iter().map(Delta::size).sum();
        OVERHEAD_BYTES + (1 + self.dependencies.len()) * Dot::BYTES + self.key.len() + deltas
    }

    /// Converts the update to its message.
    #[must_use]
    pub fn to_proto(&self) -> CrdtUpdate {
        CrdtUpdate {
            dot: Some(self.dot.into()),
            dependencies: dots_to_proto(self.dependencies.iter().copied()),
            key: self.key.clone(),
            deltas: self.deltas.iter().map(Delta::to_proto).collect(),
        }
    }

    /// Converts a message to an update.
    ///
    /// # Errors
    /// No correct writer makes this update.
    pub fn from_proto(update: CrdtUpdate) -> Result<Self, Malformed> {
        let CrdtUpdate { dot, dependencies, key, deltas } = update;
        let dot = Dot::from(dot.unwrap_or_default());
        require(dot.sequence > 0 && dot.origin.generation < u64::MAX, "a dot is invalid")?;
        require(deltas.len() <= CHANGES_MAX, "an update changes too many members")?;
        require(deltas.is_sorted_by(|a, b| a.member < b.member), "members are out of order")?;
        let deltas = deltas.into_iter().map(Delta::from_proto).collect::<Result<_, _>>()?;
        Ok(Self { dot, dependencies: dots_from_proto(&dependencies), key: valid_key(key)?, deltas })
    }

    /// Encodes the update's message.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        self.to_proto().encode_to_vec()
    }

    /// Decodes an update without copying its byte strings.
    ///
    /// # Errors
    /// The bytes are not a valid update.
    pub fn decode(bytes: Bytes) -> Result<Self, Malformed> {
        Self::from_proto(CrdtUpdate::decode(bytes).or(Err(Malformed("an update is corrupt")))?)
    }
}

pub(crate) fn valid_key(key: Bytes) -> Result<Bytes, Malformed> {
    require((1..=KEY_BYTES_MAX).contains(&key.len()), "a key is empty or too long").map(|()| key)
}

impl Effect {
    pub(crate) fn value_bytes(&self) -> usize {
        if let Self::Write { value, .. } = self { value.len() } else { 0 }
    }
}

impl Delta {
    fn size(&self) -> usize {
        let content = self.member.len() + self.effect.value_bytes();
        OVERHEAD_BYTES + self.removed.len() * Dot::BYTES + content
    }

    fn to_proto(&self) -> CrdtDelta {
        use crdt_delta::Effect as Wire;
        let effect = match self.effect.clone() {
            Effect::None => None,
            Effect::Count(amount) => Some(Wire::Count(amount)),
            Effect::Escrow(amount) => Some(Wire::Escrow(amount)),
            Effect::Transfer { to, amount } => Some(Wire::Transfer(CrdtTransfer { to, amount })),
            Effect::Insert => Some(Wire::Insert(true)),
            Effect::Write { time, value } => {
                Some(Wire::Write(CrdtSibling { dot: None, time, value }))
            }
        };
        let removed = dots_to_proto(self.removed.iter().copied());
        CrdtDelta { member: self.member.clone(), removed, effect }
    }

    fn from_proto(CrdtDelta { member, removed, effect }: CrdtDelta) -> Result<Self, Malformed> {
        use crdt_delta::Effect as Wire;
        let effect = match effect {
            None => Effect::None,
            Some(Wire::Count(amount)) => Effect::Count(amount),
            Some(Wire::Escrow(amount)) => Effect::Escrow(amount),
            Some(Wire::Transfer(CrdtTransfer { to, amount })) => Effect::Transfer { to, amount },
            Some(Wire::Insert(_)) => Effect::Insert,
            Some(Wire::Write(CrdtSibling { time, value, .. })) => Effect::Write { time, value },
        };
        require(member.len() <= MEMBER_BYTES_MAX, "a member is too long")?;
        require(effect.value_bytes() <= VALUE_BYTES_MAX, "a value is too long")?;
        Ok(Self { member, removed: dots_from_proto(&removed), effect })
    }
}
