//! Checks that the scenarios notice the seeded bugs of the protocol and the state machine.
//! They are patches, so run the test through `tests/bugs/hunt.sh`.

use quorate_bugs::{Bugs, select};

use crate::oracle::Property;
use crate::{chaos, scenarios};

/// Searches for a seed that violates `property` with the bug, and nothing without it.
fn assert_detected(bug: &str, property: Property) {
    select(Bugs::named(bug).expect("the source is patched by tests/bugs/hunt.sh"));
    let found =
        (0..1_000).find_map(|seed| Some((seed, chaos::run(seed).violations.0.remove(&property)?)));
    let (seed, violation) = found.unwrap_or_else(|| panic!("{bug} never violates {property:?}"));
    println!("{bug}, seed {seed}: {violation}");
    select(Bugs::default());
    let violations = chaos::run(seed).violations;
    assert!(violations.0.is_empty(), "seed {seed} also fails without the bug: {violations:#?}");
}

/// A single test, because one bug is selected for the whole process.
#[test]
#[ignore = "full tier"]
fn seeded_bugs_are_caught() {
    assert_detected("reader-skips-commit-time", Property::TimeOrder);
    assert_detected("timeout-ends-attempt", Property::Atomic);
    assert_detected("parent-answers-abort", Property::Atomic);
    assert_detected("forgets-after-seal", Property::Atomic);
    assert_detected("younger-waits", Property::Progress);
    assert_detected("sealed-closes-time", Property::Final);
    assert_detected("intent-holds-no-time", Property::Final);
    assert_detected("resolves-at-own-time", Property::Atomic);
    assert_detected("ignores-after", Property::Causal);
    assert_detected("decides-in-any-term", Property::Atomic);
    assert_detected("read-ignores-intent", Property::Serializable);
    assert_detected("ignores-range-intents", Property::Serializable);
    assert_detected("decides-duplicate", Property::ExactlyOnce);
    assert_detected("combined-in-any-term", Property::Atomic);
    assert_detected("combined-repeats", Property::ExactlyOnce);
    assert_detected("combined-precedes-prepares", Property::Atomic);
    assert_detected("shared-entry-skips-commit-time", Property::TimeOrder);

    select(Bugs::named("combined-ignores-intents").expect("the source is patched"));
    let report = scenarios::reserve_a_locked_key();
    select(Bugs::default());
    assert!(report.violations.0.contains_key(&Property::Serializable), "{report:#?}");
}
