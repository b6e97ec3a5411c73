//! The operations of one key, and what their times and the faults say about its updates.

use std::collections::BTreeMap;

use crate::crdt::{
    APPLIED, Change, CrdtKind, CrdtRequest, CrdtResponse, DISK_LOSS, SLOTS, Shown, amount,
};
use crate::event::{Connectivity, Fault};
use crate::history::History;
use crate::operation::{NEVER, Outcome};
use crate::report::Finding;

/// A set of a key's updates, with one bit for each slot.
pub(super) type Updates = u32;

/// Returns the slots in a set.
pub(super) fn slots(updates: Updates) -> impl Iterator<Item = usize> {
    (0..usize::from(SLOTS)).filter(move |slot| updates >> slot & 1 == 1)
}

/// Returns the union of sets.
pub(super) fn union(sets: impl IntoIterator<Item = Updates>) -> Updates {
    sets.into_iter().fold(0, |all, set| all | set)
}

/// An operation on a CRDT keyspace.
pub(super) struct Op<'h> {
    /// Its index in the history.
    pub(super) number: usize,
    pub(super) process: u64,
    pub(super) begun: u64,
    /// The latest time at which it can take effect.
    pub(super) ended: u64,
    pub(super) request: &'h CrdtRequest,
    pub(super) response: Option<&'h CrdtResponse>,
    /// The reason, if it was certainly not applied.
    pub(super) failure: Option<&'h str>,
    /// Whether the client was told that it was applied.
    pub(super) is_acknowledged: bool,
    /// The separation of the nodes that was in force for its whole duration, if one is known.
    pub(super) separation: Option<&'h Connectivity>,
}

impl<'h> Op<'h> {
    pub(super) fn all(history: &'h History) -> impl Iterator<Item = Op<'h>> {
        history.operations.iter().enumerate().filter_map(|(number, operation)| {
            let (is_acknowledged, failure) = match &operation.outcome {
                Outcome::Ok(_) => (true, None),
                Outcome::Info(reason) => (reason == APPLIED, None),
                Outcome::Fail(reason) => (false, Some(reason.as_str())),
            };
            Some(Op {
                number,
                process: operation.process,
                begun: operation.begun,
                ended: if is_acknowledged || failure.is_some() { operation.ended } else { NEVER },
                request: operation.request.crdt.as_deref()?,
                response: operation.answer().and_then(|answer| answer.crdt.as_deref()),
                failure,
                is_acknowledged,
                separation: history.separation_during(operation),
            })
        })
    }

    /// Returns the set that holds just this update, or the empty set for other operations.
    pub(super) fn itself(&self) -> Updates {
        self.request.update().map_or(0, |(slot, _)| 1 << slot)
    }

    pub(super) fn shown(&self) -> &'h Shown {
        self.response.map_or(&Shown::Nothing, |response| &response.shown)
    }

    /// Whether it was acknowledged before `later` began.
    pub(super) fn precedes(&self, later: &Op) -> bool {
        self.is_acknowledged && self.ended <= later.begun
    }

    pub(super) fn shares_session(&self, other: &Op) -> bool {
        let session = self.request.session;
        self.process == other.process && session.is_some() && session == other.request.session
    }

    /// Returns the nodes that the serving node could reach, including itself, if they are known.
    pub(super) fn side(&self) -> Option<&'h [u64]> {
        Some(self.separation?.side_of(self.response?.node))
    }

    /// Whether a partition kept `update` from the serving node.
    fn is_cut_off_from(&self, update: &Op) -> bool {
        self.separation.is_some_and(|separation| separation.at < update.begun)
            && self.side().zip(update.response).is_some_and(|(side, it)| !side.contains(&it.node))
    }
}

/// The subhistory of a key.
pub(super) struct Key<'h> {
    pub(super) history: &'h History,
    pub(super) kind: CrdtKind,
    /// The operations, in invocation order.
    pub(super) ops: Vec<Op<'h>>,
    /// Whether the nodes' clocks agreed for the whole run.
    pub(super) has_true_clocks: bool,
    disk_losses: Vec<&'h Fault>,
}

impl<'h> Key<'h> {
    pub(super) fn all(history: &'h History, kind: CrdtKind) -> impl Iterator<Item = Key<'h>> {
        let mut keys: BTreeMap<&str, Vec<Op>> = BTreeMap::new();
        Op::all(history).for_each(|op| keys.entry(&op.request.key).or_default().push(op));
        let skews = |fault: &Fault| fault.kind.starts_with("clock") || fault.kind == "storm";
        let has_true_clocks = !history.faults.iter().any(skews);
        let losses: Vec<_> = history.faults.iter().filter(|it| it.kind == DISK_LOSS).collect();
        let key =
            move |ops| Key { history, kind, ops, has_true_clocks, disk_losses: losses.clone() };
        keys.into_values().map(key)
    }

    pub(super) fn has_valid_slots(&self) -> bool {
        let updates = || self.ops.iter().filter_map(|op| op.request.update());
        updates().all(|(slot, _)| slot < SLOTS)
            && updates().count() == slots(self.updates(|_| true)).count()
    }

    /// Returns the updates that match.
    pub(super) fn updates(&self, matches: impl Fn(&Op) -> bool) -> Updates {
        union(self.ops.iter().filter(|op| op.itself() != 0 && matches(op)).map(Op::itself))
    }

    /// Returns the operations of a set of updates.
    pub(super) fn ops_of(&self, updates: Updates) -> impl Iterator<Item = &Op<'h>> {
        self.ops.iter().filter(move |op| op.itself() & updates != 0)
    }

    /// Returns the updates that write a member.
    pub(super) fn writes(&self, member: u8) -> Updates {
        self.updates(|op| op.request.update().is_some_and(|it| it.1 == Change::Write(member)))
    }

    /// Returns the updates that can have reached the replica that served `op`.
    pub(super) fn possible(&self, op: &Op) -> Updates {
        self.updates(|it| it.failure.is_none() && it.begun < op.ended && !op.is_cut_off_from(it))
    }

    /// Returns the updates whose only copy may have been on a disk that was lost before `op` ended.
    pub(super) fn excused(&self, op: &Op) -> Updates {
        self.updates(|update| {
            self.disks_lost(update, op).any(|node| {
                update.response.is_none_or(|it| it.node == node && it.involved < 2 && !it.settled)
            })
        })
    }

    /// Returns the nodes that lost their disks between the start of one operation and the end of
    /// another.
    fn disks_lost(&self, first: &Op, last: &Op) -> impl Iterator<Item = u64> {
        let time = first.begun..last.ended;
        let losses = self.disk_losses.iter().filter(move |loss| time.contains(&loss.at));
        losses.flat_map(|loss| loss.restarts.iter().copied())
    }

    /// Returns both responses if the shard's replicas were the same for both operations.
    pub(super) fn on_same_replicas<'o>(
        &self,
        first: &Op<'o>,
        last: &Op<'o>,
    ) -> Option<(&'o CrdtResponse, &'o CrdtResponse)> {
        let (one, other) = first.response.zip(last.response)?;
        let is_same = (one.epoch, one.writers) == (other.epoch, other.writers);
        (is_same && self.disks_lost(first, last).next().is_none()).then_some((one, other))
    }

    /// Returns the sums of the increments and of the decrements among these updates.
    pub(super) fn sums(&self, updates: Updates) -> (u64, u64) {
        self.ops_of(updates).fold((0, 0), |(up, down), op| match op.request.update() {
            Some((slot, Change::Count(weight))) => match amount(slot, weight) {
                added @ 0.. => (up + added.unsigned_abs(), down),
                subtracted => (up, down + subtracted.unsigned_abs()),
            },
            _ => (up, down),
        })
    }

    /// Creates a finding about an operation and some updates.
    pub(super) fn blame(
        &self,
        anomaly: &'static str,
        what: &str,
        op: &Op<'h>,
        updates: Updates,
    ) -> Finding {
        self.finding(anomaly, what, &self.ops_of(updates).take(4).chain([op]).collect::<Vec<_>>())
    }

    /// Creates a finding whose description ends with its operations.
    pub(super) fn finding(&self, anomaly: &'static str, what: &str, ops: &[&Op]) -> Finding {
        let numbers: Vec<usize> = ops.iter().map(|op| op.number).collect();
        let described: Vec<_> =
            numbers.iter().map(|number| self.history.operations[*number].to_string()).collect();
        Finding::new(anomaly, format!("{what}: {}", described.join("; ")), numbers)
    }
}
