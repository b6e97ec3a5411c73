//! Checks the times of cuts against the real-time order of writes, and that a cut never changes.

use std::collections::BTreeMap;

use super::audit::{Audit, HighWater, Op};
use crate::coordination::Call;

pub(super) fn check(ops: &[Op], audit: &mut Audit) {
    let writes = || ops.iter().filter_map(|op| Some((op.commit_time()?, op)));
    let cuts = || {
        let cuts = ops.iter().filter(|op| is_fresh(op) || op.snapshot().is_some());
        cuts.filter_map(|op| Some((op.reply?.time, op)))
    };
    let (acknowledged, closed) = (HighWater::of(writes()), HighWater::of(cuts()));
    for (time, cut) in cuts().filter(|(_, op)| is_fresh(op)) {
        if let Some((_, write)) = acknowledged.before(cut).filter(|(it, _)| *it > time) {
            audit.report("stale cut", "a fresh cut lacks an earlier write", &[write, cut]);
        }
    }
    let strict: BTreeMap<_, _> = cuts().filter(|(_, op)| *op.call == Call::StrictCut).collect();
    for (time, write) in writes() {
        if let Some((_, cut)) = closed.before(write).filter(|(it, _)| *it >= time) {
            audit.report("write below a cut", "a later write fell into a cut", &[cut, write]);
        }
        if let Some((later, first)) = acknowledged.before(write).filter(|(it, _)| *it > time)
            && let Some((_, cut)) = strict.range(time..later).next()
        {
            let what = "a strict cut has a write, but not one that preceded it";
            audit.report("causal reverse", what, &[first, write, cut]);
        }
    }
    audit.require("fresh cuts", cuts().filter(|(_, op)| is_fresh(op)).count());
    check_repeats(ops, audit);
}

fn is_fresh(op: &Op) -> bool {
    matches!(op.call, Call::Cut | Call::StrictCut | Call::ReadFresh)
}

fn check_repeats(ops: &[Op], audit: &mut Audit) {
    let (mut first_reads, mut reads) = (BTreeMap::new(), 0);
    for (op, reply) in ops.iter().filter_map(|op| Some((op, op.snapshot()?))) {
        let first = *first_reads.entry(reply.time).or_insert(op);
        if first.reply != op.reply {
            audit.report("cut changed", "two reads of one cut differ", &[first, op]);
        }
        reads += 1;
    }
    audit.require("repeated reads", reads - first_reads.len());
}
