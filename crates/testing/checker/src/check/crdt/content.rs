//! The semantics of each type: which updates a replica must have, and can have, to show a content.

use super::key::{Key, Op, Updates, slots, union};
use crate::crdt::{Change, CrdtKind, SLOTS, Shown};
use crate::report::Finding;

/// With true clocks, a write that begins this long after another has ended has the later timestamp.
const CLOCK_MARGIN_NS: u64 = 100_000_000;

/// The bounds of a set of updates that is not known exactly.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Bounds {
    pub(super) certain: Updates,
    pub(super) possible: Updates,
}

impl Bounds {
    pub(super) fn exactly(updates: Updates) -> Bounds {
        Bounds { certain: updates, possible: updates }
    }
}

/// For each slot, the writes that its update removes or overwrites.
#[derive(Default)]
pub(super) struct Replaced(pub(super) [Bounds; SLOTS as usize]);

impl Replaced {
    /// Returns the writes that any of these updates replaces.
    pub(super) fn by(&self, updates: Updates) -> Bounds {
        Bounds {
            certain: union(slots(updates).map(|slot| self.0[slot].certain)),
            possible: union(slots(updates).map(|slot| self.0[slot].possible)),
        }
    }

    /// Returns those of `writes` that are live at a replica with exactly the `visible` updates.
    pub(super) fn live(&self, writes: Updates, visible: Updates) -> Bounds {
        let (writes, replaced) = (writes & visible, self.by(visible));
        Bounds { certain: writes & !replaced.possible, possible: writes & !replaced.certain }
    }
}

/// Returns the updates whose slots appear in a content.
pub(super) fn named(shown: &Shown) -> Updates {
    match shown {
        Shown::Nothing | Shown::Reached(_) => 0,
        Shown::Counter { increments, decrements } => {
            let digit = |slot: &u8| (increments | decrements) >> (2 * slot) & 3 != 0;
            union((0..SLOTS).filter(digit).map(|slot| 1 << slot))
        }
        Shown::Set { markers: named, .. } | Shown::Values(named) => {
            union(named.iter().map(|slot| 1 << slot.min(&SLOTS)))
        }
    }
}

/// Returns the updates that the serving replica had, judging by the content alone.
///
/// # Errors
/// No set of updates explains the content.
pub(super) fn explain<'h>(
    key: &Key<'h>,
    op: &Op<'h>,
    replaced: &Replaced,
) -> Result<Bounds, Finding> {
    let (certain, possible) = (named(op.shown()), key.possible(op));
    if let invented @ 1.. = certain & !possible {
        let what = "it shows an update that failed, had not begun, or was beyond a partition";
        return Err(key.blame("invented update", what, op, invented));
    }
    match *op.shown() {
        Shown::Nothing | Shown::Reached(_) => Ok(Bounds { certain, possible }),
        Shown::Counter { increments, decrements } => {
            if key.sums(certain) != (increments, decrements) {
                Err(key.finding("miscounted", "not every update counts exactly once", &[op]))
            } else if key.kind == CrdtKind::Bounded && decrements > increments {
                Err(key.finding("bound broken", "the counter is below zero", &[op]))
            } else {
                Ok(Bounds::exactly(certain))
            }
        }
        Shown::Set { ref members, .. } => {
            check_members(key, op, members, replaced).map(|()| Bounds::exactly(certain))
        }
        Shown::Values(ref values) => {
            let most = if key.kind == CrdtKind::Lww { 1 } else { slots(certain).count() };
            if values.len() > most || certain & !key.writes(0) != 0 {
                return Err(key.finding("invented update", "it has too many values", &[op]));
            }
            Ok(Bounds { certain, possible: behind_values(key, certain, possible, replaced) })
        }
    }
}

/// Checks that a set has exactly the members that have a live add.
fn check_members<'h>(
    key: &Key<'h>,
    op: &Op<'h>,
    members: &[u8],
    replaced: &Replaced,
) -> Result<(), Finding> {
    let visible = named(op.shown());
    if let Some(member) =
        members.iter().find(|member| replaced.live(key.writes(**member), visible).possible == 0)
    {
        let adds = key.writes(*member) & visible;
        let anomaly = if adds == 0 { "invented update" } else { "resurrected" };
        return Err(key.blame(anomaly, &format!("member {member} has no live add"), op, adds));
    }
    let of_absent = key.updates(|update| match update.request.update() {
        Some((_, Change::Write(member))) => !members.contains(&member),
        _ => false,
    });
    match replaced.live(of_absent, visible).certain {
        0 => Ok(()),
        adds => Err(key.blame("lost add", "no visible remove has seen the add", op, adds)),
    }
}

/// Narrows the `possible` updates to those that a register with these values can have.
fn behind_values(key: &Key, values: Updates, possible: Updates, replaced: &Replaced) -> Updates {
    // The writes that would be shown if they were live.
    let mut missing = key.writes(0) & !values;
    if let (CrdtKind::Lww, Some(winner)) = (key.kind, key.ops_of(values).next()) {
        let later = winner.ended.saturating_add(CLOCK_MARGIN_NS);
        missing &= key.updates(|update| key.has_true_clocks && update.begun > later);
    }
    let mut possible = possible & key.updates(|it| replaced.by(it.itself()).certain & values == 0);
    while let absent @ 1.. = replaced.live(missing, possible).certain {
        possible &= !absent;
    }
    possible
}
