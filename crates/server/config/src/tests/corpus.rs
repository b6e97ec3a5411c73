//! Replays the fuzzing corpus and mutations of it. See docs/internals/contributing.md#fuzzing.

use crate as config;

#[path = "../../../../../tests/fuzz/src/bodies/config.rs"]
mod bodies;
#[path = "../../../../../tests/fuzz/src/replay.rs"]
mod replay;

#[test]
fn any_file_is_shown_or_refused() {
    replay::replay("config", bodies::config);
}
