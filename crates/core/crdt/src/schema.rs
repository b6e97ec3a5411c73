//! The properties of each CRDT type, and how its cells appear to clients.

use bytes::Bytes;
use quorate_proto::v1::{CrdtEntry, CrdtType, Failure, Reason};

use crate::cell::Cell;
use crate::error::invalid;
use crate::token::Scope;
use crate::update::Update;

/// A CRDT keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Schema {
    /// Its id.
    pub keyspace: u32,
    /// The type of every key.
    pub crdt_type: CrdtType,
}

impl Schema {
    /// Returns whether the keys are counters of any kind.
    #[must_use]
    pub fn is_counter(self) -> bool {
        is_counter(self.crdt_type)
    }

    /// Returns the context of what `update` wrote; empty if the type has no contexts.
    #[must_use]
    pub fn context_of(self, update: &Update) -> Bytes {
        if !has_siblings(self.crdt_type) {
            return Bytes::new();
        }
        Scope::context(self.keyspace, &update.key, &[]).encode_dots([update.dot])
    }

    pub(crate) fn entry(self, key: &[u8], member: &[u8], cell: &Cell) -> CrdtEntry {
        let values = match self.crdt_type {
            CrdtType::Register => cell.siblings.values().map(|it| it.value.clone()).collect(),
            CrdtType::Lww | CrdtType::Map => {
                Vec::from_iter(cell.winner().map(|it| it.value.clone()))
            }
            _ => Vec::new(),
        };
        let context = has_siblings(self.crdt_type).then(|| {
            Scope::context(self.keyspace, key, member).encode_dots(cell.siblings.keys().copied())
        });
        let member = Bytes::copy_from_slice(member);
        CrdtEntry { member, values, context: context.unwrap_or_default() }
    }
}

pub(crate) fn is_counter(crdt_type: CrdtType) -> bool {
    matches!(crdt_type, CrdtType::Counter | CrdtType::GrowCounter | CrdtType::Bounded)
}

pub(crate) fn has_members(crdt_type: CrdtType) -> bool {
    matches!(crdt_type, CrdtType::Set | CrdtType::GrowSet | CrdtType::Map)
}

pub(crate) fn has_siblings(crdt_type: CrdtType) -> bool {
    matches!(crdt_type, CrdtType::Set | CrdtType::Register | CrdtType::Lww | CrdtType::Map)
}

/// Creates the failure for a request that needs something which the type `lacks`.
pub(crate) fn wrong_kind(crdt_type: CrdtType, field: &str, lacks: &str) -> Failure {
    let (keys, updates) = match crdt_type {
        CrdtType::Unspecified => ("plain values", "get, put and delete"),
        CrdtType::Counter => ("counters", "increment and erase"),
        CrdtType::GrowCounter => ("grow-only counters", "positive increments and erase"),
        CrdtType::Bounded => ("bounded counters", "increment and erase"),
        CrdtType::Set => ("sets", "add and remove"),
        CrdtType::GrowSet => ("grow-only sets", "add and erase"),
        CrdtType::Register => ("multi-value registers", "put and remove"),
        CrdtType::Lww => ("last-writer-wins registers", "put and remove"),
        CrdtType::Map => ("maps", "put and remove of fields"),
    };
    let message = format!("the keyspace holds {keys}, which support {updates}, but not {lacks}");
    invalid(Reason::WrongKind, field, message)
}
