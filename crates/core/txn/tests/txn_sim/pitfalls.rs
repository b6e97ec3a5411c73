//! Each test removes one rule with a seeded bug, and expects the random scenario to notice.

use quorate_bugs::Bugs;

use crate::chaos;
use crate::oracle::Property;

/// Searches for a seed that violates `property` with the bug, and nothing without it.
fn assert_detected(bug: &str, property: Property) {
    let bugs = Bugs::named(bug).expect("a seeded bug");
    let found = (0..1_000)
        .find_map(|seed| Some((seed, chaos::run(seed, bugs).violations.0.remove(&property)?)));
    let (seed, violation) = found.unwrap_or_else(|| panic!("{bug} never violates {property:?}"));
    println!("{bug}, seed {seed}: {violation}");
    let violations = chaos::run(seed, Bugs::default()).violations;
    assert!(violations.0.is_empty(), "seed {seed} also fails without the bug: {violations:#?}");
}

#[test]
fn a_sealed_shard_closes_no_later_time() {
    assert_detected("sealed-closes-time", Property::Final);
}

#[test]
fn an_intent_holds_back_the_resolved_time() {
    assert_detected("intent-holds-no-time", Property::Final);
}

#[test]
fn resolved_writes_have_the_commit_time() {
    assert_detected("resolves-at-own-time", Property::Atomic);
}

#[test]
fn a_shard_that_was_only_read_passes_the_commit_time() {
    assert_detected("reader-skips-commit-time", Property::TimeOrder);
}

#[test]
fn a_token_orders_writes_under_skew() {
    assert_detected("ignores-after", Property::Causal);
}

#[test]
fn a_decide_of_another_term_is_refused() {
    assert_detected("decides-in-any-term", Property::Atomic);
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
fn a_get_waits_for_an_intent() {
    assert_detected("read-ignores-intent", Property::Serializable);
}

#[test]
fn a_range_intent_prevents_phantoms() {
    assert_detected("ignores-range-intents", Property::Serializable);
}

#[test]
fn a_retry_after_commit_gets_the_first_branch() {
    assert_detected("decides-duplicate", Property::ExactlyOnce);
}

#[test]
fn a_younger_transaction_gives_way() {
    assert_detected("younger-waits", Property::Progress);
}
