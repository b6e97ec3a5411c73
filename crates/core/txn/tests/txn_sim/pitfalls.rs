//! Each test removes one rule with a seeded bug, and expects the random scenario to notice.
//! The rules of the state machine are in `bugs`.

use quorate_bugs::Bugs;

use crate::chaos;
use crate::oracle::Property;

/// Searches for a seed that violates `property` with the bug, and nothing without it.
pub fn assert_detected(bug: &str, property: Property) {
    let bugs = Bugs::named(bug).expect("a seeded bug");
    let found = (0..1_000)
        .find_map(|seed| Some((seed, chaos::run(seed, bugs).violations.0.remove(&property)?)));
    let (seed, violation) = found.unwrap_or_else(|| panic!("{bug} never violates {property:?}"));
    println!("{bug}, seed {seed}: {violation}");
    let violations = chaos::run(seed, Bugs::default()).violations;
    assert!(violations.0.is_empty(), "seed {seed} also fails without the bug: {violations:#?}");
}

#[test]
fn a_shard_that_was_only_read_passes_the_commit_time() {
    assert_detected("reader-skips-commit-time", Property::TimeOrder);
}

#[test]
fn a_dropped_call_stays_running() {
    assert_detected("timeout-ends-attempt", Property::Atomic);
}

#[test]
fn a_parent_never_answers_abort() {
    assert_detected("parent-answers-abort", Property::Atomic);
}

#[test]
fn a_decision_outlives_a_sealed_participant() {
    assert_detected("forgets-after-seal", Property::Atomic);
}

#[test]
fn a_younger_transaction_gives_way() {
    assert_detected("younger-waits", Property::Progress);
}
