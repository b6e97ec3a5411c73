//! Replays the fuzzing corpus and mutations of it. See docs/internals/contributing.md#fuzzing.

use super::reader;

#[path = "../../../../../tests/fuzz/src/bodies/gateway.rs"]
mod bodies;
#[path = "../../../../../tests/fuzz/src/replay.rs"]
mod replay;

#[test]
fn a_json_body_has_one_meaning_however_it_arrives() {
    replay::replay("gateway", bodies::gateway);
}
