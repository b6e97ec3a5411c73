//! Replays the fuzzing corpus and mutations of it. See docs/internals/contributing.md#fuzzing.

use crate as watch;

#[path = "../../../../../tests/fuzz/src/bodies/watch.rs"]
mod bodies;
#[path = "../../../../../tests/fuzz/src/replay.rs"]
mod replay;

#[test]
fn a_resume_token_keeps_its_positions() {
    replay::replay("resume_token", bodies::resume_token);
}
