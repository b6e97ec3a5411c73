//! Checks that nodes acknowledge updates however few other nodes they can reach.

use std::collections::BTreeMap;

use super::key::Op;
use crate::crdt::{CrdtRequest, Demand, UNAVAILABLE_NS};
use crate::history::History;
use crate::report::{CrdtCounts, Finding};

pub(super) fn check(history: &History, counts: &mut CrdtCounts) -> Vec<Finding> {
    // The updates that need no other node, by separation and node.
    let mut attempts: BTreeMap<(u64, u64), Vec<Op>> = BTreeMap::new();
    for op in Op::all(history).filter(|op| op.request.update().is_some()) {
        if let Some((side, response)) = op.side().zip(op.response) {
            counts.in_minority += usize::from(side.len() as u32 <= response.writers / 2);
        }
        if let CrdtRequest { node: Some(node), demand: Demand::One, session: None, .. } =
            *op.request
            && let Some(separation) = op.separation.filter(|it| !it.side_of(node).is_empty())
        {
            attempts.entry((separation.at, node)).or_default().push(op);
        }
    }
    let unavailable = attempts.into_iter().filter_map(|((_, node), ops)| {
        let (first, last) = (ops.first()?, ops.last()?);
        let time = last.begun - first.begun;
        (time >= UNAVAILABLE_NS && !ops.iter().any(|op| op.is_acknowledged)).then(|| {
            let (count, seconds) = (ops.len(), time / 1_000_000_000);
            let example = &history.operations[last.number];
            let what = format!("n{node} failed all {count} updates for {seconds} s: {example}");
            Finding::new("unavailable", what, vec![first.number, last.number])
        })
    });
    unavailable.collect()
}
