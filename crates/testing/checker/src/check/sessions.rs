//! Checks the four session guarantees (Terry et al., "Session Guarantees for Weakly Consistent
//! Replicated Data", 1994). Each process is a session.
//!
//! | Earlier | Later | Guarantee |
//! |---|---|---|
//! | write | read | read your writes |
//! | read | read | monotonic reads |
//! | write | write | monotonic writes |
//! | read | write | writes follow reads |
//!
//! They are checked per key by revision, and per shard by index. Stale and bounded reads are
//! exempt. A session read must carry a token that covers everything else its process has seen.

use std::collections::HashMap;

use crate::access::{Access, Effect};
use crate::indexed::{IndexedHistory, KeyHistory};
use crate::level::Level;
use crate::operation::NEVER;
use crate::report::Finding;

/// A session's position: a revision or index, the operation that saw it, and whether that wrote.
type Position = (u64, usize, bool);

pub(crate) fn check(view: &IndexedHistory) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (name, key) in &view.keys {
        check_key(view, name, key, &mut findings);
    }
    let mut positions: HashMap<(u64, u64), Position> = HashMap::new();
    for (number, operation) in view.history.operations.iter().enumerate() {
        for part in operation.answer().into_iter().flat_map(|answer| &answer.parts) {
            let Some(receipt) = part.receipt.filter(|receipt| has_guarantees(receipt.level)) else {
                continue;
            };
            let now = (receipt.index, number, operation.writes());
            let before = positions.entry((operation.process, receipt.shard)).or_insert(now);
            if now.0 < before.0 && before.1 != number {
                let what =
                    format!("shard {} had been seen up to index {}", receipt.shard, before.0);
                findings.push(finding(view, &what, *before, now));
            }
            *before = (*before).max((part.seen(), now.1, now.2));
        }
    }
    findings
}

/// Whether this level provides the session guarantees.
fn has_guarantees(level: Level) -> bool {
    level.is_strong() || level == Level::Session
}

fn finding(view: &IndexedHistory, what: &str, before: Position, now: Position) -> Finding {
    let guarantee = match (before.2, now.2) {
        (true, false) => "read your writes",
        (false, false) => "monotonic reads",
        (true, true) => "monotonic writes",
        (false, true) => "writes follow reads",
    };
    let what = format!("{what}: {}; {}", view.describe(before.1), view.describe(now.1));
    Finding::new(guarantee, what, vec![before.1, now.1])
}

fn check_key(view: &IndexedHistory, name: &str, key: &KeyHistory, findings: &mut Vec<Finding>) {
    let mut positions: HashMap<u64, Position> = HashMap::new();
    // A write resolved from the log may have taken effect after the session's next operation.
    let in_time = |access: &&Access| access.is_answered() && access.ended != NEVER;
    for access in key.accesses.iter().filter(in_time) {
        let operation = &view.history.operations[access.operation];
        let level = access.receipt.map_or(operation.request.level, |receipt| receipt.level);
        let Some(revision) = access.revision.filter(|_| has_guarantees(level)) else { continue };
        let wrote = access.effect == Effect::Wrote;
        let before = positions.entry(operation.process).or_insert((0, access.operation, wrote));
        let fits = match (wrote, revision) {
            // The version-order check reports this.
            (true, 0) => true,
            (true, _) => revision > before.0,
            // The key must have been absent at some point since.
            (false, 0) => {
                key.timeline.may_be_deleted(access.ended)
                    || key.timeline.absent_from(before.0).is_some()
            }
            (false, _) => revision >= before.0,
        };
        let now = (revision, access.operation, wrote);
        if !fits {
            let what = format!("{name}: it was at revision {} before", before.0);
            findings.push(finding(view, &what, *before, now));
        } else if revision > 0 {
            *before = now;
        }
    }
}
