//! Checks that every cut of a bank has the total 0, and the balances that its transfers returned.

use std::collections::{BTreeMap, BTreeSet};

use super::audit::{Audit, HighWater, Op};
use crate::coordination::{Call, Version};

#[derive(Default)]
struct Account<'h> {
    /// The results of acknowledged transfers, by commit time.
    balances: BTreeMap<u64, &'h Version>,
    /// When the first transfer of unknown outcome began.
    uncertain_since: Option<u64>,
}

impl Account<'_> {
    /// Whether a read at `cut` may return this row.
    fn allows(&self, read: &Op, cut: u64, row: Option<&Version>) -> bool {
        let known = self.balances.range(..=cut).next_back().map(|(_, it)| *it);
        let is_newer = |row: &Version| row.time <= cut && known.is_none_or(|it| it.time < row.time);
        let is_uncertain = self.uncertain_since.is_some_and(|since| since <= read.ended);
        row == known || is_uncertain && row.is_some_and(is_newer)
    }
}

pub(super) fn check(ops: &[Op], audit: &mut Audit) {
    let accounts = accounts(ops);
    let reads = || ops.iter().filter_map(|op| Some((op, op.snapshot()?)));
    for (op, reply) in reads() {
        let total: i128 = reply.rows.iter().filter_map(|row| row.value).map(i128::from).sum();
        if total != 0 {
            audit.report("wrong total", &format!("the accounts hold {total}, not 0"), &[op]);
        }
        let mut accounts = accounts.iter();
        if let Some((key, _)) =
            accounts.find(|(key, it)| !it.allows(op, reply.time, reply.row(key)))
        {
            let what = format!("{key} is not as its last transfer in the cut left it");
            audit.report("wrong balance", &what, &[op]);
        }
    }
    let strict = ops.iter().filter(|op| *op.call == Call::StrictCut);
    let strict: BTreeSet<u64> = strict.filter_map(|op| Some(op.reply?.time)).collect();
    let written = HighWater::of(ops.iter().filter_map(|op| Some((op.commit_time()?, op))));
    let audits = || reads().filter(|(_, reply)| !reply.rows.is_empty());
    let past = audits().filter(|(op, it)| written.before(op).is_some_and(|last| last.0 > it.time));
    audit.require("audits", audits().count());
    audit.require("in the past", past.count());
    audit.require("at strict cuts", audits().filter(|(_, it)| strict.contains(&it.time)).count());
}

fn accounts<'h>(ops: &[Op<'h>]) -> BTreeMap<&'h str, Account<'h>> {
    let mut accounts: BTreeMap<&str, Account> = BTreeMap::new();
    for op in ops {
        for step in op.write().into_iter().flat_map(|write| &write.steps) {
            let account = accounts.entry(&step.key).or_default();
            if let Some(row) = op.reply.and_then(|reply| reply.row(&step.key)) {
                account.balances.insert(row.time, row);
            } else if op.is_unknown() {
                account.uncertain_since.get_or_insert(op.begun);
            }
        }
    }
    accounts
}
