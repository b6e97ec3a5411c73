//! The checks of watches, cuts, leases and locks.

mod audit;
mod bank;
mod changes;
mod cuts;
mod leases;
mod locks;
mod streams;
#[cfg(test)]
mod tests;

use crate::coordination::{COMPACTED, Subject};
use crate::history::History;
use crate::report::Report;
use audit::{Audit, Op};

pub(crate) fn check(history: &History, subject: Subject) -> Report {
    let (ops, mut audit) = (Op::all(history), Audit::new(history));
    let writes = || ops.iter().filter_map(|op| op.write().and(op.reply));
    audit.require("writes", writes().count());
    audit.require_of_shards("across shards", writes().filter(|reply| reply.cross_shard).count());
    match subject {
        Subject::Watch => {
            let streams = streams::check(&ops, &mut audit);
            changes::check(&ops, &streams, &mut audit);
        }
        Subject::Snapshot => bank::check(&ops, &mut audit),
        Subject::Lock => {
            let leases = leases::check(&ops, &history.faults, &mut audit);
            locks::check(&ops, &leases, &mut audit);
        }
    }
    if subject != Subject::Lock {
        cuts::check(&ops, &mut audit);
        audit.count(COMPACTED, ops.iter().filter(|op| op.error == Some(COMPACTED)).count());
    }
    audit.into_report()
}
