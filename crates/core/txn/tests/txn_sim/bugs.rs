//! Checks that the random scenario notices the seeded bugs of the state machine. They are patches,
//! so run the test through `tests/bugs/hunt.sh`.

use crate::oracle::Property;
use crate::pitfalls::assert_detected;

/// A single test, because a patched state machine has one selected bug for the whole process.
#[test]
#[ignore = "full tier"]
fn seeded_bugs_are_caught() {
    assert_detected("sealed-closes-time", Property::Final);
    assert_detected("intent-holds-no-time", Property::Final);
    assert_detected("resolves-at-own-time", Property::Atomic);
    assert_detected("ignores-after", Property::Causal);
    assert_detected("decides-in-any-term", Property::Atomic);
    assert_detected("read-ignores-intent", Property::Serializable);
    assert_detected("ignores-range-intents", Property::Serializable);
    assert_detected("decides-duplicate", Property::ExactlyOnce);
}
