//! Checks the claims of receipts and errors against the requests and the faults.

use super::key::{Key, Op};
use crate::crdt::{CrdtAction, CrdtResponse, Demand, Shown, TOO_FEW_WRITERS};
use crate::report::{CrdtCounts, Finding};

pub(super) fn check(key: &Key, counts: &mut CrdtCounts) -> Vec<Finding> {
    let mut findings = Vec::new();
    for op in &key.ops {
        if is_wrongly_rejected(key, op) {
            findings.push(key.finding("wrong error", "its reason cannot be true", &[op]));
        }
        let Some(response) = op.response else { continue };
        counts.updates += usize::from(op.itself() != 0);
        counts.in_session += usize::from(op.request.session.is_some());
        if op.request.action != CrdtAction::LastRead {
            counts.exact += usize::from(response.exact);
            counts.finals += usize::from(response.is_final);
        }
        if !meets_demand(key, op, response) {
            findings.push(key.finding("weaker than asked", "the receipt falls short", &[op]));
        }
        let claim = overstatement(key, op, response);
        findings.extend(claim.map(|what| key.finding("receipt overstated", what, &[op])));
    }
    findings
}

fn may_be_sealed(key: &Key, op: &Op) -> bool {
    // A seal that fails may still continue.
    key.ops.iter().any(|it| it.request.action == CrdtAction::Seal && it.begun < op.ended)
}

fn is_in_recovery(key: &Key, op: &Op) -> bool {
    key.history.recovery_during(&key.history.operations[op.number]).is_some()
}

fn is_wrongly_rejected(key: &Key, op: &Op) -> bool {
    match op.failure {
        Some("SEALED") => !may_be_sealed(key, op),
        Some(TOO_FEW_WRITERS) => !is_in_recovery(key, op),
        Some("BELOW_BOUND") => {
            let (added, _) = key.sums(key.updates(|it| it.precedes(op)) & !key.excused(op));
            added >= key.sums(key.possible(op) | op.itself()).1
        }
        _ => false,
    }
}

fn meets_demand(key: &Key, op: &Op, response: &CrdtResponse) -> bool {
    // `all` must not shrink to the writers that respond.
    let writers = response.writers.max(key.history.header.replicas.unwrap_or_default());
    match op.request.demand {
        Demand::One => response.is_final || response.shown != Shown::Reached(true),
        Demand::Settled => response.settled,
        Demand::Exact => response.exact || response.is_final,
        // One replica has everything of a sealed key.
        _ if response.is_final && op.request.action == CrdtAction::Read => true,
        Demand::Two => response.involved >= 2,
        Demand::Majority => response.involved > writers / 2,
        Demand::All => response.involved >= writers,
    }
}

fn overstatement(key: &Key, op: &Op, response: &CrdtResponse) -> Option<&'static str> {
    if response.is_final {
        let is_justified = response.shown == Shown::Reached(true) || may_be_sealed(key, op);
        return (!is_justified).then_some("it is final, but the key is not sealed");
    }
    let reachable = op.side().map_or(u32::MAX, |side| side.len() as u32);
    let voters = match is_in_recovery(key, op) {
        // The survivor votes alone, even before the lost writers are closed.
        true => 1,
        false => key.history.header.replicas.unwrap_or(response.writers.min(3)),
    };
    if response.involved > reachable.min(response.writers) {
        Some("it counts more writers than could take part")
    } else if response.exact && reachable < response.writers {
        Some("it is exact, but a writer was unreachable")
    } else if response.settled && op.itself() != 0 && reachable <= voters / 2 {
        Some("it is settled, but no majority was reachable")
    } else {
        None
    }
}
