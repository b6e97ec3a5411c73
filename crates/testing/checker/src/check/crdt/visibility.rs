//! Checks that every response reflects the updates that it must.
//!
//! Each guarantee obliges a replica to have a set of updates. The content of the response limits
//! the updates that it can have had, and an obligation outside that limit is a violation.

use super::content::{Bounds, Replaced, explain, named};
use super::key::{Key, Op, Updates, slots, union};
use crate::crdt::{Change, CrdtAction, CrdtKind, SLOTS, Shown};
use crate::report::Finding;

pub(super) fn check(key: &Key) -> Vec<Finding> {
    let begins = key.ops.iter().enumerate().map(|(at, op)| (op.begun, Moment::Begin, at));
    let ends = key.ops.iter().enumerate().map(|(at, op)| (op.ended, Moment::End, at));
    let mut moments: Vec<_> = begins.chain(ends).collect();
    moments.sort_unstable();
    let mut knowledge = Knowledge {
        key,
        visible: vec![Bounds::default(); key.ops.len()],
        past: Default::default(),
        replaced: Replaced::default(),
    };
    let mut findings = Vec::new();
    for (_, moment, at) in moments {
        match moment {
            Moment::Begin => knowledge.begin(at),
            Moment::End => findings.extend(knowledge.end(at).err()),
        }
    }
    findings
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Moment {
    End,
    Begin,
}

/// What the history of a key has proved so far.
struct Knowledge<'k, 'h> {
    key: &'k Key<'h>,
    /// For each operation that has a response, the updates that its replica had.
    visible: Vec<Bounds>,
    /// For each slot, updates that happened before it.
    past: [Updates; SLOTS as usize],
    replaced: Replaced,
}

impl<'h> Knowledge<'_, 'h> {
    /// Adds the updates that happened before these.
    fn with_past(&self, updates: Updates) -> Updates {
        updates | union(slots(updates).map(|slot| self.past[slot]))
    }

    /// Returns the updates that the replica of `op` must have, by the anomaly if it does not.
    fn obligations(&self, op: &Op<'h>) -> [(&'static str, Updates); 6] {
        let key = self.key;
        let acknowledged = |applies: bool| key.updates(|it| applies && it.precedes(op));
        let visible_to = |matches: &dyn Fn(&Op<'h>) -> bool| {
            let all = key.ops.iter().zip(&self.visible);
            union(all.filter(|(it, _)| it.precedes(op) && matches(it)).map(|(_, it)| it.certain))
        };
        let is_last = op.request.action == CrdtAction::LastRead;
        let is_read = op.request.action == CrdtAction::Read;
        let same_replica =
            |it: &Op<'h>| key.on_same_replicas(it, op).is_some_and(|(a, b)| a.node == b.node);
        let overlapping = key.updates(|update| {
            let responses = key.on_same_replicas(update, op);
            responses.is_some_and(|(a, b)| a.involved.saturating_add(b.involved) > b.writers)
        });
        let is_complete = op.response.is_some_and(|it| it.is_final && is_read);
        let obligations = [
            ("lost update", acknowledged(is_last) | visible_to(&|_| is_last)),
            ("final answer retracted", key.updates(|it| is_complete && it.is_acknowledged)),
            ("stale exact read", acknowledged(is_read && op.response.is_some_and(|it| it.exact))),
            ("stale quorum read", acknowledged(is_read) & overlapping),
            ("session violated", visible_to(&|it| it.shares_session(op))),
            ("replica went back", visible_to(&same_replica)),
        ];
        let excused = key.excused(op);
        obligations.map(|(anomaly, updates)| (anomaly, self.with_past(updates & !excused)))
    }

    /// Derives what an update has seen and what it replaces.
    fn begin(&mut self, at: usize) {
        let (key, op) = (self.key, &self.key.ops[at]);
        let CrdtAction::Update { slot, change, context } = op.request.action else { return };
        let mut past = union(self.obligations(op).map(|(_, updates)| updates));
        self.replaced.0[usize::from(slot)] = match change {
            Change::Count(_) => Bounds::default(),
            Change::Write(member) | Change::Remove(member) if context => {
                let named = self.context(at, key.writes(member), past);
                past |= self.with_past(named.certain & !key.excused(op));
                named
            }
            Change::Write(_) if key.kind == CrdtKind::Register => Bounds::default(),
            Change::Write(member) | Change::Remove(member) => {
                let writes = key.writes(member) & !op.itself();
                Bounds { certain: writes & past, possible: writes & self.possible_past(op) }
            }
        };
        self.past[usize::from(slot)] = past;
    }

    /// Returns those of `writes` that an update with a context and this past leaves replaced.
    fn context(&self, at: usize, writes: Updates, past: Updates) -> Bounds {
        let ops = &self.key.ops;
        let Some(source) = ops[..at].iter().rposition(|it| it.process == ops[at].process) else {
            return Bounds { certain: 0, possible: writes };
        };
        let shown = named(ops[source].shown());
        match ops[source].shown() {
            Shown::Set { .. } => {
                let live = self.replaced.live(writes, shown);
                // If the update follows all that the read saw, the other adds are replaced already.
                if shown & !past == 0 { Bounds { certain: writes & shown, ..live } } else { live }
            }
            // The context may include the losers that the winner hides.
            Shown::Values(_) if self.key.kind == CrdtKind::Lww => {
                Bounds { certain: shown, possible: writes & self.visible[source].possible }
            }
            _ => Bounds::exactly(writes & (shown | ops[source].itself())),
        }
    }

    /// Returns what an update can have seen. Any replica that has the update has all of that.
    fn possible_past(&self, update: &Op) -> Updates {
        let sets = self.key.ops.iter().map(Op::shown).filter(|it| matches!(it, Shown::Set { .. }));
        let witnesses = sets.map(named).filter(|visible| visible & update.itself() != 0);
        witnesses.fold(self.key.possible(update), |possible, visible| possible & visible)
    }

    /// Checks a response, and records what its replica had.
    fn end(&mut self, at: usize) -> Result<(), Finding> {
        let (key, op) = (self.key, &self.key.ops[at]);
        if op.response.is_none() || op.request.action == CrdtAction::Seal {
            return Ok(());
        }
        self.visible[at].possible = key.possible(op);
        let Bounds { certain: shown, possible } = explain(key, op, &self.replaced)?;
        let causal = ("causality violated", self.with_past(shown | op.itself()));
        let mut certain = 0;
        for (anomaly, required) in self.obligations(op).into_iter().chain([causal]) {
            let missing = required & !possible;
            if matches!(op.shown(), Shown::Values(_))
                && self.replaced.by(missing).certain & shown != 0
            {
                let what = format!("it shows a value that was replaced ({anomaly})");
                return Err(key.blame("resurrected", &what, op, missing));
            }
            if missing != 0 {
                return Err(key.blame(anomaly, "the replica lacks an update", op, missing));
            }
            certain |= required;
        }
        self.visible[at] = Bounds { certain, possible };
        let is_wrong = match (op.request.action, op.shown()) {
            (CrdtAction::AtLeast(least), Shown::Reached(true)) => key.sums(possible).0 < least,
            (CrdtAction::AtLeast(least), _) => key.sums(certain).0 >= least,
            _ => false,
        };
        if is_wrong {
            return Err(key.finding("wrong threshold", "the increments contradict it", &[op]));
        }
        Ok(())
    }
}
