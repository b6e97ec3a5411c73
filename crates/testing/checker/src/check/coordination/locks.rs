//! Checks that a lock has one holder, that fences grow, and that guarded counters are exact.

use std::collections::BTreeMap;

use super::audit::{Audit, HighWater, Op};
use super::leases::Lease;
use crate::coordination::{Call, FENCED, Tenure};
use crate::step::{Action, Step};

struct Holder<'h> {
    acquire: &'h Op<'h>,
    /// The moment before which it cannot have lost the lock.
    holds_until: u64,
    /// The release or revocation after which it does not have the lock.
    end: Option<&'h Op<'h>>,
}

/// The holders of one lock, by fence.
type Holders<'h> = BTreeMap<u64, Holder<'h>>;

pub(super) fn check<'h>(ops: &'h [Op<'h>], leases: &BTreeMap<u64, Lease<'h>>, audit: &mut Audit) {
    let locks = locks(ops, leases, audit);
    let mut overtaken = 0;
    for (name, holders) in &locks {
        let fences = HighWater::of(holders.iter().map(|(fence, it)| (*fence, it.acquire)));
        check_succession(holders, &fences, audit);
        for (op, guard) in guarded(ops).filter(|(_, guard)| guard.lock == *name) {
            let Some(holder) = holders.get(&guard.fence) else { continue };
            let successor = fences.before(op).filter(|it| it.0 > guard.fence).map(|it| it.1);
            let end = successor.or(holder.end.filter(|end| end.ended < op.begun));
            if let Some(end) = end.filter(|_| op.reply.is_some()) {
                audit.report("stale holder wrote", "it had lost the lock", &[end, op]);
            }
            if op.error == Some(FENCED) && op.ended < holder.holds_until {
                audit.report("holder fenced", "it still had the lock", &[holder.acquire, op]);
            }
            let has_let_go = holder.end.is_some_and(|end| end.begun < op.begun);
            overtaken +=
                usize::from(op.error == Some(FENCED) && successor.is_some() && !has_let_go);
        }
    }
    check_counters(ops, audit);
    audit.require("acquisitions", locks.values().map(BTreeMap::len).sum());
    for (name, across) in [("increments on the lock's shard", false), ("on others", true)] {
        let replies = guarded(ops).filter_map(|(op, _)| op.reply);
        audit.require(name, replies.filter(|reply| reply.cross_shard == across).count());
    }
    audit.require("overtaken holders fenced", overtaken);
}

fn guarded<'h>(ops: &'h [Op<'h>]) -> impl Iterator<Item = (&'h Op<'h>, &'h Tenure)> {
    ops.iter().filter_map(|op| Some((op, op.write()?.guard.as_ref()?)))
}

fn locks<'h>(
    ops: &'h [Op<'h>],
    leases: &BTreeMap<u64, Lease<'h>>,
    audit: &mut Audit,
) -> BTreeMap<&'h str, Holders<'h>> {
    let mut locks: BTreeMap<&str, Holders> = BTreeMap::new();
    for op in ops {
        if let Call::Acquire { lock, lease } = op.call {
            let Some(fence) = op.reply.map(|it| it.id).filter(|it| *it > 0) else { continue };
            let lease = leases.get(lease);
            let holds_until = lease.map_or(0, |it| it.alive_until);
            let holder =
                Holder { acquire: op, holds_until, end: lease.and_then(Lease::revocation) };
            if let Some(other) = locks.entry(lock).or_default().insert(fence, holder) {
                audit.report("fence did not grow", "two holders share it", &[other.acquire, op]);
            }
        } else if let Call::Release(Tenure { lock, fence }) = op.call
            && let Some(holder) = locks.entry(lock).or_default().get_mut(fence)
        {
            holder.holds_until = holder.holds_until.min(op.begun);
            let ends = op.reply.map(|_| op).into_iter().chain(holder.end);
            holder.end = ends.min_by_key(|end| end.ended);
        }
    }
    locks
}

fn check_succession(holders: &Holders, fences: &HighWater, audit: &mut Audit) {
    for (fence, Holder { acquire, .. }) in holders {
        if let Some((_, earlier)) = fences.before(acquire).filter(|it| it.0 > *fence) {
            audit.report("fence did not grow", "an earlier one is greater", &[earlier, acquire]);
        }
    }
    for (holder, next) in holders.values().zip(holders.values().skip(1)) {
        if next.acquire.ended < holder.holds_until {
            let what = "the first had a live lease and had not released the lock";
            audit.report("two holders", what, &[holder.acquire, next.acquire]);
        }
    }
}

/// Each number up to a counter's last value is written exactly once.
fn check_counters(ops: &[Op], audit: &mut Audit) {
    let (mut written, mut bounds) = (BTreeMap::new(), BTreeMap::<&str, (i64, i64)>::new());
    for (op, _) in guarded(ops) {
        let step = op.write().and_then(|write| write.steps.first());
        let Some(Step { key, action: Action::Put(value), .. }) = step else { continue };
        let (least, most) = bounds.entry(key).or_default();
        *least += i64::from(op.reply.is_some());
        *most += i64::from(op.error.is_none());
        if let Some(other) = op.reply.and_then(|_| written.insert((key, value), op)) {
            audit.report("lost increment", "two holders wrote the same count", &[other, op]);
        }
    }
    let mut scans = ops.iter().filter(|op| *op.call == Call::LastScan);
    let Some((scan, reply)) = scans.find_map(|op| Some((op, op.reply?))) else { return };
    for (key, (least, most)) in bounds {
        let count = reply.row(key).and_then(|row| row.value).unwrap_or_default();
        if !(least..=most).contains(&count) {
            let what = format!("{key} is {count} after {least} to {most} increments");
            audit.report("wrong count", &what, &[scan]);
        }
    }
}
