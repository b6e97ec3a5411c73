//! Checks that the random faults expose the seeded bugs of the protocol. They are patches, so run
//! the test through `tests/bugs/hunt.sh`.

use quorate_bugs::{Bugs, select};

use super::chaos;
use super::world::Property;

/// A single test, because one bug is selected for the whole process.
#[test]
#[ignore = "full tier"]
fn seeded_bugs_are_caught() {
    // Each search starts at a seed that is known to end it soon.
    let bugs = [
        ("reuses-origin", Property::A1, 0),
        ("gossips-before-sync", Property::A1, 0),
        ("ignores-dependencies", Property::A2, 0),
        ("counts-settled-twice", Property::A3, 0),
        ("collects-unsettled", Property::A4, 0),
        ("settled-goes-back", Property::A5, 0),
        ("closes-before-handover", Property::A6, 10),
        ("writes-before-open", Property::A6, 0),
        ("skips-silent-writer", Property::Exact, 0),
        ("reports-before-freeze", Property::Final, 0),
        ("escrow-ignores-staged", Property::Bound, 0),
        ("retires-early", Property::A4, 94),
    ];
    let missed = bugs.into_iter().filter(|(name, property, first)| {
        select(Bugs::named(name).expect("the source is patched by tests/bugs/hunt.sh"));
        let seed = (*first..1_000).find(|seed| {
            let world = chaos::run(*seed);
            world.violation.get().is_some_and(|violation| violation.0 == *property)
        });
        println!("{name} violates {property:?} with seed {seed:?}");
        seed.is_none()
    });
    assert_eq!(missed.collect::<Vec<_>>(), []);
}
