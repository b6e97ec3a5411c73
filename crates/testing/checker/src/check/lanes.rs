//! Checks appends to a round-robin keyspace. Their values must be unique.
//!
//! The other checks see an append as a put of the key that it created, so they find one that is
//! lost, or present although it failed. In addition:
//!
//! - A value has one key.
//! - A key is a lane, `-`, and its revision in 16 hexadecimal digits.
//! - The keys of a lane respect real-time order.
//! - A scan at any level that returns a key also returns the earlier keys of the lane, so a
//!   consumer that resumes after its last key misses nothing.

use std::collections::{BTreeMap, HashMap};

use crate::access::Access;
use crate::indexed::{IndexedHistory, KeyHistory};
use crate::report::Finding;
use crate::step::Action;

use super::scan_page::{KnownKeys, pages};

pub(crate) fn check(view: &IndexedHistory) -> Vec<Finding> {
    if view.history.operations.iter().all(|operation| operation.request.append.is_none()) {
        return Vec::new();
    }
    [check_keys(view), check_order(view), check_gaps(view)].concat()
}

fn lane(key: &str) -> &str {
    key.split_once('-').map_or(key, |(lane, _)| lane)
}

fn check_keys(view: &IndexedHistory) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut owners: HashMap<i64, (&str, usize)> = HashMap::new();
    for (name, key) in &view.keys {
        let Some((revision, version)) = key.timeline.range(..).next() else { continue };
        let witness = version.writer.unwrap_or(key.accesses[0].operation);
        if *name != format!("{}-{revision:016x}", lane(name)) {
            let what = format!("{name} was created at revision {revision}");
            findings.push(view.finding("wrong key", &what, &[witness]));
        }
        for value in version.content.elements() {
            if let Some((other, earlier)) = owners.insert(*value, (name, witness)) {
                let what = format!("{value} is under both {other} and {name}");
                findings.push(view.finding("applied twice", &what, &[earlier, witness]));
            }
        }
    }
    findings
}

fn check_order(view: &IndexedHistory) -> Vec<Finding> {
    let mut findings = Vec::new();
    // Of the appends with lower keys in each lane, the one that was invoked last.
    let mut latest: HashMap<&str, &Access> = HashMap::new();
    for (name, key) in &view.keys {
        let Some(append) = key.accesses.iter().find(|it| it.writes().is_some()) else { continue };
        let lower = latest.entry(lane(name)).or_insert(append);
        if append.ended < lower.begun {
            let what = format!("a later append sorts before {name}");
            let operations = [append.operation, lower.operation];
            findings.push(view.finding("lane out of order", &what, &operations));
        } else if append.begun > lower.begun {
            *lower = append;
        }
    }
    findings
}

fn check_gaps(view: &IndexedHistory) -> Vec<Finding> {
    let mut findings = Vec::new();
    let known = KnownKeys::of(view, KeyHistory::first_revision);
    for page in pages(view) {
        let mut last: BTreeMap<&str, &str> = BTreeMap::new();
        for key in &page.keys {
            let highest = last.entry(lane(key)).or_default();
            *highest = (*highest).max(*key);
        }
        // A lane is sorted by revision, which `check_keys` verifies.
        let revision = |name: &&str| view.keys.get(name).and_then(KeyHistory::first_revision);
        let highest = last.values().map(|name| revision(name).unwrap_or(u64::MAX)).max();
        let skipped = known.missing_from(&page, highest.unwrap_or(0)).find(|name| {
            last.get(lane(name)).is_some_and(|last| name < last)
                && view.keys[name].accesses.iter().all(|access| access.action != Action::Delete)
        });
        findings.extend(skipped.map(|name| {
            view.finding("gap in lane", &format!("a scan skipped {name}"), &[page.number])
        }));
    }
    findings
}
