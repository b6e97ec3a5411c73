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

use crate::operation::NEVER;
use crate::report::Finding;
use crate::request::Expect;
use crate::touch::{Effect, Touch};
use crate::value::Content;
use crate::view::{Key, View};

pub(crate) fn check(view: &View) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (name, key) in &view.keys {
        let mut register = Register::new(view, name, key, &mut findings);
        register.check_places();
        register.check_conditions();
        register.check_time();
    }
    findings
}

struct Register<'a, 'h> {
    view: &'a View<'h>,
    name: &'a str,
    key: &'a Key<'h>,
    /// The revision of each write, including indeterminate ones whose value was observed.
    places: HashMap<usize, u64>,
    findings: &'a mut Vec<Finding>,
}

impl<'a, 'h> Register<'a, 'h> {
    fn new(
        view: &'a View<'h>,
        name: &'a str,
        key: &'a Key<'h>,
        findings: &'a mut Vec<Finding>,
    ) -> Self {
        let versions = key.timeline.range(..);
        let places = versions.filter_map(|(revision, version)| Some((version.writer?, revision)));
        Register { view, name, key, places: places.collect(), findings }
    }

    /// Reports a finding about one or two operations.
    fn wrong(&mut self, anomaly: &'static str, what: &str, touch: &Touch, other: Option<usize>) {
        let mut text = format!("{}: {what}: {}", self.name, self.view.tell(touch.operation));
        let other = other.filter(|other| *other != touch.operation);
        if let Some(other) = other {
            text += &format!("; {}", self.view.tell(other));
        }
        let operations = [touch.operation].into_iter().chain(other).collect();
        self.findings.push(Finding::new(anomaly, text, operations));
    }

    /// Checks that each revision has one write and one value.
    fn check_places(&mut self) {
        for touch in self.key.touches.iter().filter(|touch| touch.is_answered()) {
            let Some(revision) = touch.revision else { continue };
            let wrote = touch.effect == Effect::Wrote;
            if revision == 0 || !wrote && *touch.content == Content::Absent {
                if wrote {
                    self.wrong("bad revision", "written at revision 0", touch, None);
                } else if revision > 0 || !touch.content.agrees(&Content::Absent) {
                    let what = "absent keys have revision 0, and no others";
                    self.wrong("bad revision", what, touch, None);
                }
                continue;
            }
            let Some(version) = self.key.timeline.get(revision) else { continue };
            if wrote && version.writer != Some(touch.operation) {
                self.wrong("two writes", "two writes have one revision", touch, version.writer);
            } else if !version.content.agrees(touch.content) {
                let what = format!("revision {revision} has the value {}", version.content);
                self.wrong("wrong value", &what, touch, version.writer);
            }
        }
    }

    /// Checks that conditions were evaluated correctly.
    fn check_conditions(&mut self) {
        let is_unplaced = |touch: &&Touch| {
            touch.effect == Effect::MayWrite && !self.places.contains_key(&touch.operation)
        };
        let unplaced = self.key.touches.iter().filter(is_unplaced);
        // Values that unobserved writes may have set. `None` stands for a delete or increment.
        let unseen: HashSet<Option<i64>> = unplaced.map(Touch::writes).collect();
        for touch in &self.key.touches {
            let Some(expect) = touch.expect else { continue };
            if touch.effect == Effect::Saw && touch.held == Some(false) && holds(expect, touch) {
                self.wrong("wrong refusal", "the condition held", touch, None);
            }
            let place = self.places.get(&touch.operation).copied();
            let Some(place) = place.filter(|_| touch.effect != Effect::Saw) else { continue };
            let before = self.key.timeline.range(..place).next_back();
            let content = before.map_or(&Content::Absent, |(_, version)| &version.content);
            let absent = *content == Content::Absent;
            let held = match expect {
                Expect::Absent | Expect::Revision(0) => absent || unseen.contains(&None),
                Expect::Revision(expected) => {
                    let since = |at| at > expected || at == expected && absent;
                    expected < place && !before.is_some_and(|(at, _)| since(at))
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
                self.wrong("lost update", &what, touch, writer);
            }
        }
    }

    /// Checks that no operation is ordered before one that completed before it was invoked. An
    /// indeterminate write may take effect at any time after its invocation.
    fn check_time(&mut self) {
        let key = self.key;
        let touches: Vec<&Touch> = key.touches.iter().filter(|touch| touch.strong).collect();
        let mut moments: Vec<(u64, bool, usize)> = Vec::with_capacity(2 * touches.len());
        for (number, touch) in touches.iter().enumerate() {
            moments.push((touch.begun, false, number));
            if touch.is_answered() && touch.ended != NEVER {
                moments.push((touch.ended, true, number));
            }
        }
        // On equal timestamps, invocations sort first, so the operations count as concurrent.
        moments.sort_unstable();
        let mut places = vec![0; touches.len()];
        // The highest revision among the operations completed so far, and that operation.
        let mut floor = (0, None);
        for (_, is_end, number) in moments {
            let touch = touches[number];
            if is_end {
                floor = floor.max((places[number], Some(touch.operation)));
                continue;
            }
            places[number] = match (touch.effect, touch.revision) {
                (Effect::Saw, Some(0)) if key.timeline.may_be_removed(touch.ended) => floor.0,
                (Effect::Saw, Some(0)) => key.timeline.absent_from(floor.0).unwrap_or(0),
                (Effect::Saw, Some(revision)) => revision,
                (Effect::Saw, None) | (Effect::Failed, _) => continue,
                _ => match self.places.get(&touch.operation) {
                    Some(revision) => *revision,
                    None => continue,
                },
            };
            if touch.effect == Effect::Saw && places[number] < floor.0 {
                let what = format!("revision {} existed before the invocation", floor.0);
                self.wrong("stale read", &what, touch, floor.1);
            } else if touch.effect != Effect::Saw && places[number] <= floor.0 {
                let what = format!("ordered before the existing revision {}", floor.0);
                self.wrong("write in the past", &what, touch, floor.1);
            }
        }
    }
}

/// Whether the state reported with a failed condition actually satisfies it.
fn holds(expect: Expect, saw: &Touch) -> bool {
    match expect {
        Expect::Absent => saw.revision == Some(0) || *saw.content == Content::Absent,
        Expect::Revision(revision) => saw.revision == Some(revision),
        Expect::Value(value) => *saw.content == Content::Value(value.into()),
    }
}
