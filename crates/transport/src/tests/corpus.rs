//! Replays the inputs that libFuzzer has found worth keeping: each reaches something that the
//! others do not. `tests/README.md` says how to look for more.

use crate::convert;

#[path = "../../../../tests/fuzz/src/bodies.rs"]
mod bodies;
#[path = "../../../raft/tests/core/steps.rs"]
mod steps;
#[path = "../../../raft/tests/core/support.rs"]
#[allow(unused, reason = "other tests use the rest")]
mod support;

/// Replays the inputs in a text, each a line of hexadecimal digits.
fn replay(text: &str, body: fn(&[u8])) {
    let byte = |pair: &[u8]| {
        let digits = std::str::from_utf8(pair).expect("digits");
        u8::from_str_radix(digits, 16).expect("digits")
    };
    assert!(text.lines().count() > 1_000, "inputs are missing");
    for line in text.lines() {
        let input: Vec<u8> = line.as_bytes().chunks(2).map(byte).collect();
        body(&input);
    }
}

#[test]
fn messages_of_the_corpus_are_refused_or_survive_another_journey() {
    replay(include_str!("../../../../tests/fuzz/corpus/message.txt"), bodies::message);
}

#[test]
fn steps_of_the_corpus_break_no_replica() {
    replay(include_str!("../../../../tests/fuzz/corpus/step.txt"), bodies::step);
}
