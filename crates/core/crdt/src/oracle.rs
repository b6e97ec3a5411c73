//! The specification of each type, for tests. It computes the content of a key from a set of
//! operations and their causal order, and uses nothing else in this crate.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_proto::v1::{CrdtType, CrdtValue};

/// A set of operations, by the order in which they were recorded.
pub type Ids = BTreeSet<usize>;

#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    Increment(i64),
    Add,
    Put(Bytes),
    Remove,
}

/// An accepted request.
#[derive(Clone, Debug)]
pub struct Op {
    pub key: Bytes,
    /// The operations that its replica saw.
    pub past: Ids,
    pub now_ms: u64,
    /// Breaks ties between equal times.
    pub rank: (u64, u64, u64, u64),
    /// A member, an action and, with a context, the operations that were visible to that read.
    pub changes: Vec<(Bytes, Action, Option<Ids>)>,
}

/// What a client sees of a key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Content {
    /// The value, the increments and the decrements.
    pub counter: Option<(i128, i128, i128)>,
    /// The sorted values of each member.
    pub entries: BTreeMap<Bytes, Vec<Bytes>>,
}

impl From<&CrdtValue> for Content {
    fn from(value: &CrdtValue) -> Self {
        let counter = value.counter.as_ref().map(|it| {
            [&it.decimal, &it.increments, &it.decrements].map(|text| text.parse().unwrap()).into()
        });
        let entries = value.entries.iter().map(|it| (it.member.clone(), it.values.clone()));
        let mut content = Self { counter, entries: entries.collect() };
        content.entries.values_mut().for_each(|values| values.sort());
        content
    }
}

/// An add or put: its operation and member.
type Write = (usize, Bytes);

#[derive(Clone, Debug)]
pub struct Oracle {
    crdt_type: CrdtType,
    ops: Vec<Op>,
    cancelled_by: BTreeMap<Write, Ids>,
    /// Milliseconds and a logical counter.
    times: BTreeMap<Write, (u64, u64)>,
}

impl Oracle {
    pub fn new(crdt_type: CrdtType) -> Self {
        Self { crdt_type, ops: Vec::new(), cancelled_by: BTreeMap::new(), times: BTreeMap::new() }
    }

    /// Records an operation, and returns its id.
    pub fn record(&mut self, op: Op) -> usize {
        let (id, seen) = (self.ops.len(), self.survivors(&op.key, &op.past));
        for (member, action, context) in &op.changes {
            let read = context.as_ref().map(|ids| self.survivors(&op.key, ids));
            let is_blind = self.crdt_type == CrdtType::Register && *action != Action::Remove;
            let mut time = (op.now_ms, 0);
            for write in seen.keys().filter(|write| member.is_empty() || write.1 == member) {
                let (ms, logical) = self.times[write];
                time = time.max((ms, logical + 1));
                if read.as_ref().map_or(!is_blind, |read| read.contains_key(write)) {
                    self.cancelled_by.entry(write.clone()).or_default().insert(id);
                }
            }
            self.times.insert((id, member.clone()), time);
        }
        self.ops.push(op);
        id
    }

    /// Returns the content of a key at a replica that has exactly the `visible` operations.
    pub fn content(&self, key: &[u8], visible: &Ids) -> Content {
        let mut content = Content::default();
        for (_, action) in self.actions(key, visible) {
            if let Action::Increment(amount) = *action {
                let (value, up, down) = content.counter.unwrap_or_default();
                let amount = i128::from(amount);
                content.counter = Some((value + amount, up + amount.max(0), down - amount.min(0)));
            }
        }
        let mut survivors = Vec::from_iter(self.survivors(key, visible));
        survivors.sort_by_key(|(write, _)| (self.times[write], self.ops[write.0].rank));
        for ((_, member), value) in survivors {
            let values = content.entries.entry(member).or_default();
            if self.crdt_type != CrdtType::Register {
                values.clear();
            }
            values.extend(value);
            values.sort();
        }
        content
    }

    /// Returns the visible writes that no visible operation cancels, with their values.
    fn survivors(&self, key: &[u8], visible: &Ids) -> BTreeMap<Write, Option<Bytes>> {
        let writes = self.actions(key, visible).filter_map(|(write, action)| match action {
            Action::Add => Some((write, None)),
            Action::Put(value) => Some((write, Some(value.clone()))),
            Action::Increment(_) | Action::Remove => None,
        });
        let survives =
            |it: &Write| self.cancelled_by.get(it).is_none_or(|by| by.is_disjoint(visible));
        writes.filter(|(write, _)| survives(write)).collect()
    }

    fn actions(&self, key: &[u8], visible: &Ids) -> impl Iterator<Item = (Write, &Action)> {
        visible
            .iter()
            .filter(move |id| self.ops[**id].key == key)
            .flat_map(|&id| self.ops[id].changes.iter().map(move |it| ((id, it.0.clone()), &it.1)))
    }
}
