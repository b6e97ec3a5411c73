//! The types of CRDT keyspaces, and replica counts.

use crate::v1::{ClusterMap, Copies, CopiesRule, CrdtType, MapKeyspace};

impl CrdtType {
    /// The types that a keyspace can have.
    pub const ALL: [Self; 8] = [
        Self::Counter,
        Self::GrowCounter,
        Self::Set,
        Self::GrowSet,
        Self::Register,
        Self::Lww,
        Self::Map,
        Self::Bounded,
    ];

    /// Returns the display name, such as `grow-set`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Unspecified => "plain",
            Self::Counter => "counter",
            Self::GrowCounter => "grow-counter",
            Self::Set => "set",
            Self::GrowSet => "grow-set",
            Self::Register => "register",
            Self::Lww => "lww",
            Self::Map => "map",
            Self::Bounded => "bounded",
        }
    }

    /// Looks up one of [`Self::ALL`] by its display name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|crdt_type| crdt_type.name() == name)
    }

    /// Returns whether a key holds a number.
    #[must_use]
    pub fn is_counter(self) -> bool {
        matches!(self, Self::Counter | Self::GrowCounter | Self::Bounded)
    }

    /// Returns whether a key has members or fields.
    #[must_use]
    pub fn has_members(self) -> bool {
        matches!(self, Self::Set | Self::GrowSet | Self::Map)
    }
}

impl MapKeyspace {
    /// Returns whether the keyspace has a CRDT type, even one that this version does not know.
    #[must_use]
    pub fn is_crdt(&self) -> bool {
        self.crdt_type != CrdtType::Unspecified as i32
    }

    /// Returns whether a node serves the keyspace without a lease on its auth state.
    #[must_use]
    pub fn serves_unconfirmed(&self) -> bool {
        self.is_crdt() && self.settings().serve_unconfirmed()
    }
}

impl ClusterMap {
    /// Returns the CRDT type of a shard's keyspace, if the shard exists and there is one.
    #[must_use]
    pub fn crdt_type_of(&self, shard: u64) -> Option<CrdtType> {
        let keyspace = self.keyspace(self.shard(shard)?.keyspace)?;
        keyspace.is_crdt().then(|| keyspace.crdt_type())
    }
}

impl Copies {
    /// Returns how many replicas this is in a shard with so many writers.
    #[must_use]
    pub fn among(self, writers: usize) -> usize {
        match self.rule() {
            CopiesRule::Unspecified => self.count.max(1) as usize,
            CopiesRule::Majority | CopiesRule::Settled => writers / 2 + 1,
            CopiesRule::All => writers.max(1),
        }
    }
}
