//! Checks that transfers conserve money, like Jepsen's `bank`.
//!
//! The *accounts* are the keys that requests only add to, in a history where a transaction does so.
//! A request whose additions do not cancel out is a *deposit*. A transaction that sees every
//! account must find the sum of some deposits, including all that completed before it began.
//!
//! That sum is a multiple of the deposits' greatest common divisor. If this exceeds every transfer,
//! concurrent and indeterminate deposits cannot hide half of a transfer.

use std::collections::BTreeMap;

use crate::access::Effect;
use crate::indexed::IndexedHistory;
use crate::report::Finding;

use super::counters::{Sums, added, number};

/// What one operation did to the accounts.
#[derive(Default)]
struct Activity {
    begun: u64,
    ended: u64,
    /// The sum of its additions, unless it definitely failed.
    deposited: i64,
    /// The number of balances that it saw.
    accounts: usize,
    /// Their sum.
    total: i64,
}

pub(crate) fn check(view: &IndexedHistory) -> Vec<Finding> {
    if !view.keys.values().any(|key| view.is_account(key)) {
        return Vec::new();
    }
    let (accounts, activities) = activities(view);
    let deposits = || activities.values().filter(|it| it.deposited != 0);
    let begun = Sums::of(deposits().map(|it| (it.begun, it.deposited)).collect());
    let ended = Sums::of(deposits().map(|it| (it.ended, it.deposited)).collect());
    let unit = deposits().fold(0, |unit, it| gcd(unit, it.deposited.unsigned_abs()));
    let mut findings = Vec::new();
    for (operation, audit) in &activities {
        if audit.accounts < accounts || !view.history.operations[*operation].is_transaction() {
            continue;
        }
        let (up_at_most, down_at_most) = begun.before(audit.ended.saturating_add(1));
        let (up_at_least, down_at_least) = ended.before(audit.begun);
        let (least, most) = (up_at_least + down_at_most, up_at_most + down_at_least);
        let total = audit.total;
        if !(least..=most).contains(&total) || !total.unsigned_abs().is_multiple_of(unit) {
            let expected = match least == most {
                true => least.to_string(),
                false => format!("a multiple of {unit} from {least} to {most}"),
            };
            let what = format!("the {accounts} accounts hold {total}, not {expected}");
            findings.push(view.finding("wrong total", &what, &[*operation]));
        }
    }
    findings
}

/// Returns the number of accounts, and the activity of each operation that accesses one.
fn activities(view: &IndexedHistory) -> (usize, BTreeMap<usize, Activity>) {
    let accounts: Vec<_> = view.keys.values().filter(|key| key.is_counter()).collect();
    let mut activities: BTreeMap<usize, Activity> = BTreeMap::new();
    for access in accounts.iter().flat_map(|key| &key.accesses) {
        let activity = activities.entry(access.operation).or_default();
        (activity.begun, activity.ended) = (access.begun, access.ended);
        if matches!(access.effect, Effect::Wrote | Effect::MayWrite) {
            activity.deposited += added(access);
        }
        if let Some(balance) = number(access.content) {
            activity.accounts += 1;
            activity.total += balance;
        }
    }
    (accounts.len(), activities)
}

fn gcd(a: u64, b: u64) -> u64 {
    if b == 0 { a } else { gcd(b, a % b) }
}
