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

use crate::level::Level;
use crate::operation::NEVER;
use crate::report::Finding;
use crate::touch::{Effect, Touch};
use crate::view::{Key, View};

/// A session's position: a revision or index, the operation that saw it, and whether that wrote.
type Place = (u64, usize, bool);

pub(crate) fn check(view: &View) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (name, key) in &view.keys {
        check_key(view, name, key, &mut findings);
    }
    let mut places: HashMap<(u64, u64), Place> = HashMap::new();
    for (number, operation) in view.history.operations.iter().enumerate() {
        for part in operation.answer().into_iter().flat_map(|answer| &answer.parts) {
            let Some(receipt) = part.receipt.filter(|receipt| keeps(receipt.level)) else {
                continue;
            };
            let now = (receipt.index, number, operation.writes());
            let before = places.entry((operation.process, receipt.shard)).or_insert(now);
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
fn keeps(level: Level) -> bool {
    level.is_strong() || level == Level::Session
}

fn finding(view: &View, what: &str, before: Place, now: Place) -> Finding {
    let guarantee = match (before.2, now.2) {
        (true, false) => "read your writes",
        (false, false) => "monotonic reads",
        (true, true) => "monotonic writes",
        (false, true) => "writes follow reads",
    };
    let what = format!("{what}: {}; {}", view.tell(before.1), view.tell(now.1));
    Finding::new(guarantee, what, vec![before.1, now.1])
}

fn check_key(view: &View, name: &str, key: &Key, findings: &mut Vec<Finding>) {
    let mut places: HashMap<u64, Place> = HashMap::new();
    // A write resolved from the log may have taken effect after the session's next operation.
    let in_time = |touch: &&Touch| touch.is_answered() && touch.ended != NEVER;
    for touch in key.touches.iter().filter(in_time) {
        let operation = &view.history.operations[touch.operation];
        let level = touch.receipt.map_or(operation.request.level, |receipt| receipt.level);
        let Some(revision) = touch.revision.filter(|_| keeps(level)) else { continue };
        let wrote = touch.effect == Effect::Wrote;
        let before = places.entry(operation.process).or_insert((0, touch.operation, wrote));
        let fits = match (wrote, revision) {
            // The version-order check reports this.
            (true, 0) => true,
            (true, _) => revision > before.0,
            // The key must have been absent at some point since.
            (false, 0) => {
                key.timeline.may_be_removed(touch.ended)
                    || key.timeline.absent_from(before.0).is_some()
            }
            (false, _) => revision >= before.0,
        };
        let now = (revision, touch.operation, wrote);
        if !fits {
            let what = format!("{name}: it was at revision {} before", before.0);
            findings.push(finding(view, &what, *before, now));
        } else if revision > 0 {
            *before = now;
        }
    }
}
