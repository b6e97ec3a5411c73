//! Checks that final answers stay true, that seals hold, and that the replicas end up equal.

use super::key::{Key, Op};
use crate::crdt::{CrdtAction, Shown};
use crate::report::Finding;

pub(super) fn check(key: &Key) -> Vec<Finding> {
    let contradiction = |first: &Op| {
        key.ops.iter().filter(|other| other.is_acknowledged).find_map(|other| {
            let anomaly = anomaly(key, first, other)?;
            Some(key.finding(anomaly, "the second contradicts the first", &[first, other]))
        })
    };
    key.ops.iter().find_map(contradiction).into_iter().collect()
}

/// Returns the anomaly if `other` contradicts what `first` promised.
fn anomaly(key: &Key, first: &Op, other: &Op) -> Option<&'static str> {
    let is_final = first.response?.is_final;
    let is_last = other.request.action == CrdtAction::LastRead;
    let differs = is_last && first.shown() != other.shown();
    let is_retracted = match (first.request.action, other.shown()) {
        (CrdtAction::LastRead, _) => return differs.then_some("replicas differ"),
        (CrdtAction::Seal, _) => {
            return (first.precedes(other) && other.itself() != 0).then_some("update after seal");
        }
        (CrdtAction::Read, _) => differs,
        (CrdtAction::AtLeast(least), Shown::Counter { increments, .. }) => match first.shown() {
            Shown::Reached(true) => {
                let follows = first.precedes(other) && (is_last || first.shares_session(other));
                follows && *increments < least.saturating_sub(key.sums(key.excused(other)).0)
            }
            _ => is_last && *increments >= least,
        },
        _ => false,
    };
    (is_final && is_retracted).then_some("final answer retracted")
}
