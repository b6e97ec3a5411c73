//! Checks the acknowledgement level and the number of copies that writes claim.
//!
//! - The delivered level is at least the requested one.
//! - The copies suffice for that level, both of the voters that the response counts and of the
//!   configured replication factor. So `all` cannot shrink to the voters that respond. Only a
//!   recovered shard may have fewer, until it is rebuilt.
//! - A write has no more copies than there were nodes that it could reach. This bound comes from
//!   the nemesis, so it does not depend on anything that the nodes report.

use std::collections::BTreeMap;

use crate::ack::{Ack, Durability};
use crate::history::History;
use crate::operation::Operation;
use crate::report::{AckCounts, Finding};
use crate::response::Response;

pub(crate) fn check(history: &History, counts: &mut AckCounts) -> Vec<Finding> {
    let (mut findings, first_responses) = (Vec::new(), first_responses(history));
    for (number, operation) in history.operations.iter().enumerate() {
        let Some(answer) = operation.answer().filter(|_| operation.writes()) else { continue };
        let mut report = |anomaly, what: String| {
            findings.push(Finding::new(anomaly, format!("{what}: {operation}"), vec![number]));
        };
        let asked = operation.request.ack;
        if let Some(ack) = delivered(answer).filter(|ack| answer.applied && *ack < asked) {
            report("weaker than asked", format!("requested ack {asked}, delivered {ack}"));
        }
        let Some(Durability { ack, copies, replicas }) = answer.durability else { continue };
        counts.all += usize::from(ack == Ack::All);
        // A recovered shard has a new id. The history does not name the shards of a transaction.
        let is_recovered = history.recovery_during(operation).is_some_and(|since| {
            shards(operation).map(|it| first_responses[&it]).max().is_none_or(|at| at >= since)
        });
        let configured = history.header.replicas.filter(|_| !is_recovered);
        let voters = replicas.max(configured.unwrap_or_default());
        let needed = match ack {
            Ack::Leader => 1,
            Ack::Quorum => voters / 2 + 1,
            Ack::All => voters,
        };
        if copies < needed {
            report("too few copies", format!("ack {ack} with {copies} copies of {voters}"));
        }
        let reachable = reachable_nodes(history, operation);
        counts.with_voter_unreachable += usize::from(reachable.is_some_and(|it| it < voters));
        let possible = reachable.unwrap_or(replicas).min(replicas);
        if copies > possible {
            let what = format!("{copies} copies, but at most {possible} voters could have one");
            report("copies overstated", what);
        }
    }
    findings
}

fn shards(operation: &Operation) -> impl Iterator<Item = u64> {
    operation.receipts().map(|receipt| receipt.shard)
}

/// Returns when each shard first responded.
fn first_responses(history: &History) -> BTreeMap<u64, u64> {
    let mut first = BTreeMap::new();
    for operation in &history.operations {
        for shard in shards(operation) {
            let at = first.entry(shard).or_insert(operation.ended);
            *at = operation.ended.min(*at);
        }
    }
    first
}

/// Returns the delivered level. A response that was recovered by cancelling the write has none.
fn delivered(answer: &Response) -> Option<Ack> {
    match answer.durability {
        Some(durability) => Some(durability.ack),
        None => (!answer.replayed).then_some(Ack::Quorum),
    }
}

/// Returns how many nodes a write could reach, if that is known for its whole duration.
fn reachable_nodes(history: &History, write: &Operation) -> Option<u32> {
    let known = history.separation_during(write)?;
    let leader = match write.early() {
        Some(entry) => entry.node,
        None => write.receipts().next()?.node,
    };
    Some(known.side_of(leader).len() as u32)
}
