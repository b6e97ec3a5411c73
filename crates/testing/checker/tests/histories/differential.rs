//! Differential tests on small random histories, most of them invalid. The linearizability search
//! must agree with an independent implementation and with the version-order check.

use quorate_checker::{
    Action, Event, Expect, Header, History, Options, Outcome, Response, Row, Step, check,
};
use quorate_testkit::tier::sample;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use todc_utils::Action::{Call, Response as Return};
use todc_utils::{Specification, WGLChecker};

use crate::HISTORIES;
use crate::model::{self, SMALL, Workload};
use crate::mutants;

/// A register; 0 is absent.
struct Register;

#[derive(Clone, Copy, Debug)]
enum Done {
    Read(i64),
    Write(i64),
    /// The old value, the new one, and whether it was swapped.
    Swap(i64, i64, bool),
}

impl Specification for Register {
    type State = i64;
    type Operation = Done;

    fn init() -> i64 {
        0
    }

    fn apply(done: &Done, state: &i64) -> (bool, i64) {
        match *done {
            Done::Read(value) => (value == *state, *state),
            Done::Write(value) => (true, value),
            Done::Swap(old, new, true) => (old == *state, new),
            Done::Swap(old, _, false) => (old != *state, *state),
        }
    }
}

/// One operation of a random history.
#[derive(Clone, Copy, Debug)]
struct Random {
    done: Done,
    begun: u64,
    ended: u64,
    unknown: bool,
}

fn random(random: &mut SmallRng) -> Vec<Random> {
    let count = random.random_range(2..=6);
    let mut moments: Vec<u64> = (0..2 * count).collect();
    moments.shuffle(random);
    let operations = moments.chunks(2).map(|pair| {
        let done = match random.random_range(0..4) {
            0 | 1 => Done::Read(random.random_range(0..=2)),
            2 => Done::Write(random.random_range(1..=2)),
            _ => {
                let (old, new) = (random.random_range(0..=2), random.random_range(1..=2));
                Done::Swap(old, new, random.random())
            }
        };
        let unknown = !matches!(done, Done::Read(_)) && random.random_ratio(1, 4);
        Random { done, begun: pair[0].min(pair[1]), ended: pair[0].max(pair[1]), unknown }
    });
    operations.collect()
}

/// The other implementation knows no unknown outcomes: some of them happened, at any time until the
/// end, and the others did not.
fn is_linearizable(operations: &[Random]) -> bool {
    let unknown: Vec<&Random> = operations.iter().filter(|one| one.unknown).collect();
    (0..1_u32 << unknown.len()).any(|happened| {
        let mut actions = Vec::new();
        let mut add = |process, done, begun, ended| {
            actions.push((begun, process, Call(done)));
            actions.push((ended, process, Return(done)));
        };
        for (process, one) in operations.iter().enumerate().filter(|(_, one)| !one.unknown) {
            add(process, one.done, one.begun, one.ended);
        }
        for (bit, one) in unknown.iter().enumerate().filter(|(bit, _)| happened >> bit & 1 == 1) {
            let done = match one.done {
                Done::Swap(old, new, _) => Done::Swap(old, new, true),
                other => other,
            };
            add(operations.len() + bit, done, one.begun, 1000 + bit as u64);
        }
        actions.sort_by_key(|(at, ..)| *at);
        let actions: Vec<_> =
            actions.into_iter().map(|(_, process, action)| (process, action)).collect();
        actions.is_empty()
            || WGLChecker::<Register>::is_linearizable(todc_utils::History::from_actions(actions))
    })
}

fn history(operations: &[Random]) -> History {
    let row = |value| match value {
        0 => Row::absent("k"),
        value => Row { revision: None, ..Row::value("k", 1, value) },
    };
    let mut events = Vec::new();
    for (process, one) in (0..).zip(operations) {
        let (step, answer) = match one.done {
            Done::Read(value) => (Step::get("k"), Response::new(None, vec![row(value)])),
            Done::Write(value) => (Step::put("k", value), Response::default()),
            Done::Swap(old, new, swapped) => {
                let expect = if old == 0 { Expect::Absent } else { Expect::Value(old) };
                let answer = Response { applied: swapped, ..Response::default() };
                (Step::new("k", Action::Put(new)).on(expect), answer)
            }
        };
        events.push(Event::Invoke { at: one.begun, process, request: step.into() });
        let (at, write) = (one.ended, None);
        events.push(if one.unknown {
            Event::Info { at, process, reason: String::new(), write }
        } else {
            Event::Ok { at, process, answer, write }
        });
    }
    events.sort_by_key(Event::at);
    History::of(Header::new("random"), events).expect("events in order")
}

#[test]
fn another_implementation_finds_the_same() {
    let mut linearizable = 0;
    for seed in 0..HISTORIES {
        let operations = random(&mut SmallRng::seed_from_u64(seed));
        let expected = is_linearizable(&operations);
        let report = check(&history(&operations), &Options::default());
        let found = report.findings.iter().any(|finding| finding.anomaly == "not linearizable");
        assert_eq!(!found, expected, "seed {seed}: {operations:?}: {report}");
        linearizable += u64::from(expected);
    }
    assert!((HISTORIES / 5..HISTORIES * 4 / 5).contains(&linearizable), "{linearizable}");
}

/// The anomalies of the order of versions.
const VERSIONS: [&str; 7] = [
    "bad revision",
    "two writes",
    "wrong value",
    "wrong refusal",
    "lost update",
    "stale read",
    "write in the past",
];

/// Histories with one answer changed, on which the two ways to judge must agree.
const MUTATED: u64 = sample(200, 2_000);

#[test]
fn the_order_of_versions_agrees_with_the_search() {
    let mut wrong = 0;
    for seed in 0..MUTATED {
        let mut random = SmallRng::seed_from_u64(seed);
        let history = model::history(&mut random, Workload::Register, SMALL);
        // Where a removal has no answer, versions leave room that the search does not.
        let unsure = history.operations.iter().any(|operation| {
            matches!(operation.outcome, Outcome::Info(_))
                && operation.request.steps[0].action == Action::Delete
        });
        let mutant = mutants::another_version(&history, &mut random).filter(|_| !unsure);
        let Some(history) = mutant else { continue };
        let report = check(&history, &Options::default());
        let found = |names: &[&str]| report.findings.iter().any(|f| names.contains(&f.anomaly));
        let (versions, search) = (found(&VERSIONS), found(&["not linearizable"]));
        assert_eq!(versions, search, "seed {seed}: {report}");
        wrong += u64::from(search);
    }
    assert!((MUTATED / 5..MUTATED * 4 / 5).contains(&wrong), "{wrong}");
}
