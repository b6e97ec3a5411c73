//! The checks of a CRDT keyspace. They follow from the client contract, and know nothing of dots.

mod availability;
mod content;
mod finality;
mod key;
mod receipts;
#[cfg(test)]
mod tests;
mod visibility;

use crate::crdt::{CrdtAction, CrdtKind};
use crate::history::History;
use crate::report::{CrdtCounts, Report};
use key::{Key, Op};

pub(crate) fn check(history: &History, kind: CrdtKind) -> Report {
    let (mut findings, mut undecided) = (Vec::new(), history.header.asked.missing(history));
    let (mut counts, mut unread) = (CrdtCounts::default(), 0);
    for key in Key::all(history, kind) {
        if !key.has_valid_slots() {
            let name = &key.ops[0].request.key;
            undecided.push(format!("the slots of {name} repeat or are out of range"));
            continue;
        }
        findings.extend(visibility::check(&key));
        findings.extend(finality::check(&key));
        findings.extend(receipts::check(&key, &mut counts));
        let is_last = |op: &Op| op.request.action == CrdtAction::LastRead && op.response.is_some();
        unread += usize::from(!key.ops.iter().any(is_last));
    }
    findings.extend(availability::check(history, &mut counts));
    if unread > 0 {
        undecided.push(format!("{unread} keys were not read at the end"));
    }
    if counts.in_minority == 0 && history.connectivity.iter().any(|it| it.sides.len() > 2) {
        undecided.push("no update was acknowledged without a majority".to_owned());
    }
    Report { crdt: Some(counts), ..Report::new(history, findings, undecided) }
}
