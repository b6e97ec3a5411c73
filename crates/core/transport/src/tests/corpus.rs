//! Replays the fuzzing corpus and mutations of it. See docs/internals/contributing.md#fuzzing.

use crate as transport;
use crate::{convert, peer_auth};

#[path = "../../../../../tests/fuzz/src/bodies/transport.rs"]
mod bodies;
#[path = "../../../../../tests/fuzz/src/replay.rs"]
mod replay;
#[path = "../../../../raft/tests/core/steps.rs"]
mod steps;
#[path = "../../../../raft/tests/core/support.rs"]
#[allow(unused, reason = "other tests use the rest")]
mod support;

#[test]
fn corpus_messages_are_rejected_or_round_trip() {
    replay::replay("message", bodies::message);
}

#[test]
fn steps_of_the_corpus_break_no_replica() {
    replay::replay("step", bodies::step);
}

#[test]
fn no_link_is_heard_without_the_secret() {
    replay::replay("link", bodies::link);
}
