//! Checks each key for linearizability, using revisions as the version order.
//!
//! In general this needs an exponential search (Gibbons and Korach, "Testing Shared Memories",
//! 1997). Revisions fix the order of writes, so it is enough to check in O(n log n) that:
//!
//! - each revision has one write, and all reads of it return that write's value;
//! - each condition held at the preceding revision;
//! - revisions respect real-time order.
//!
//! A read of an absent key has no revision. It gets the earliest position that real time allows,
//! which constrains later operations least. After an indeterminate delete that position is unknown,
//! so this check can miss a stale read that the linearizability search finds.

use std::collections::{HashMap, HashSet};

use crate::access::{Access, Effect};
use crate::indexed::{IndexedHistory, KeyHistory};
use crate::operation::NEVER;
use crate::report::Finding;
use crate::step::Expect;
use crate::value::Content;

pub(crate) fn check(view: &IndexedHistory) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (name, key) in &view.keys {
        let mut register = Register::new(view, name, key, &mut findings);
        register.check_revisions();
        register.check_conditions();
        register.check_time();
    }
    findings
}

struct Register<'a, 'h> {
    view: &'a IndexedHistory<'h>,
    name: &'a str,
    key: &'a KeyHistory<'h>,
    /// The revision of each write, including indeterminate ones whose value was observed.
    positions: HashMap<usize, u64>,
    findings: &'a mut Vec<Finding>,
}

impl<'a, 'h> Register<'a, 'h> {
    fn new(
        view: &'a IndexedHistory<'h>,
        name: &'a str,
        key: &'a KeyHistory<'h>,
        findings: &'a mut Vec<Finding>,
    ) -> Self {
        let versions = key.timeline.range(..);
        let positions =
            versions.filter_map(|(revision, version)| Some((version.writer?, revision)));
        Register { view, name, key, positions: positions.collect(), findings }
    }

    /// Reports a finding about one or two operations.
    fn report(&mut self, anomaly: &'static str, what: &str, access: &Access, other: Option<usize>) {
        let mut text = format!("{}: {what}: {}", self.name, self.view.describe(access.operation));
        let other = other.filter(|other| *other != access.operation);
        if let Some(other) = other {
            text += &format!("; {}", self.view.describe(other));
        }
        let operations = [access.operation].into_iter().chain(other).collect();
        self.findings.push(Finding::new(anomaly, text, operations));
    }

    /// Checks that each revision has one write and one value.
    fn check_revisions(&mut self) {
        for access in self.key.accesses.iter().filter(|access| access.is_answered()) {
            let Some(revision) = access.revision else { continue };
            let wrote = access.effect == Effect::Wrote;
            if revision == 0 || !wrote && *access.content == Content::Absent {
                if wrote {
                    self.report("bad revision", "written at revision 0", access, None);
                } else if revision > 0 || !access.content.agrees(&Content::Absent) {
                    let what = "absent keys have revision 0, and no others";
                    self.report("bad revision", what, access, None);
                }
                continue;
            }
            let Some(version) = self.key.timeline.get(revision) else { continue };
            if wrote && version.writer != Some(access.operation) {
                self.report("two writes", "two writes have one revision", access, version.writer);
            } else if !version.content.agrees(access.content) {
                let what = format!("revision {revision} has the value {}", version.content);
                self.report("wrong value", &what, access, version.writer);
            }
        }
    }

    /// Checks that conditions were evaluated correctly.
    fn check_conditions(&mut self) {
        let is_unplaced = |access: &&Access| {
            access.effect == Effect::MayWrite && !self.positions.contains_key(&access.operation)
        };
        let unplaced = self.key.accesses.iter().filter(is_unplaced);
        // Values that unobserved writes may have set. `None` stands for a delete or increment.
        let unseen: HashSet<Option<i64>> = unplaced.map(Access::writes).collect();
        for access in &self.key.accesses {
            let Some(expect) = access.expect else { continue };
            if access.effect == Effect::Observed
                && access.held == Some(false)
                && holds(expect, access)
            {
                self.report("wrong refusal", "the condition held", access, None);
            }
            let position = self.positions.get(&access.operation).copied();
            let Some(position) = position.filter(|_| access.effect != Effect::Observed) else {
                continue;
            };
            let before = self.key.timeline.range(..position).next_back();
            let content = before.map_or(&Content::Absent, |(_, version)| &version.content);
            let absent = *content == Content::Absent;
            let held = match expect {
                Expect::Absent | Expect::Revision(0) => absent || unseen.contains(&None),
                Expect::Revision(expected) => {
                    let since = |at| at > expected || at == expected && absent;
                    expected < position && !before.is_some_and(|(at, _)| since(at))
                }
                Expect::Value(value) => {
                    let expected = Content::Value(value.into());
                    let explain = [None, Some(value)];
                    content.agrees(&expected) || explain.iter().any(|one| unseen.contains(one))
                }
            };
            if !held {
                let writer = before.and_then(|(_, version)| version.writer);
                let what = match before {
                    None => "the condition was false, the key was absent".to_owned(),
                    Some((at, _)) => format!("the condition was false at revision {at}"),
                };
                self.report("lost update", &what, access, writer);
            }
        }
    }

    /// Checks that no operation is ordered before one that completed before it was invoked. An
    /// indeterminate write may take effect at any time after its invocation.
    fn check_time(&mut self) {
        let key = self.key;
        let accesses: Vec<&Access> = key.accesses.iter().filter(|access| access.strong).collect();
        let mut events: Vec<(u64, bool, usize)> = Vec::with_capacity(2 * accesses.len());
        for (number, access) in accesses.iter().enumerate() {
            events.push((access.begun, false, number));
            if access.is_answered() && access.ended != NEVER {
                events.push((access.ended, true, number));
            }
        }
        // On equal timestamps, invocations sort first, so the operations count as concurrent.
        events.sort_unstable();
        let mut positions = vec![0; accesses.len()];
        // The highest revision among the operations completed so far, and that operation.
        let mut floor = (0, None);
        for (_, is_end, number) in events {
            let access = accesses[number];
            if is_end {
                floor = floor.max((positions[number], Some(access.operation)));
                continue;
            }
            positions[number] = match (access.effect, access.revision) {
                (Effect::Observed, Some(0)) if key.timeline.may_be_deleted(access.ended) => floor.0,
                (Effect::Observed, Some(0)) => key.timeline.absent_from(floor.0).unwrap_or(0),
                (Effect::Observed, Some(revision)) => revision,
                (Effect::Observed, None) | (Effect::Failed, _) => continue,
                _ => match self.positions.get(&access.operation) {
                    Some(revision) => *revision,
                    None => continue,
                },
            };
            if access.effect == Effect::Observed && positions[number] < floor.0 {
                let what = format!("revision {} existed before the invocation", floor.0);
                self.report("stale read", &what, access, floor.1);
            } else if access.effect != Effect::Observed && positions[number] <= floor.0 {
                let what = format!("ordered before the existing revision {}", floor.0);
                self.report("write in the past", &what, access, floor.1);
            }
        }
    }
}

/// Whether the state reported with a failed condition actually satisfies it.
fn holds(expect: Expect, saw: &Access) -> bool {
    match expect {
        Expect::Absent => saw.revision == Some(0) || *saw.content == Content::Absent,
        Expect::Revision(revision) => saw.revision == Some(revision),
        Expect::Value(value) => *saw.content == Content::Value(value.into()),
    }
}
