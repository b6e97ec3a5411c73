//! Replays the fuzzing corpus and mutations of it. See docs/internals/contributing.md#fuzzing.

use crate::records;

#[path = "../../../../../tests/fuzz/src/bodies/records.rs"]
mod bodies;
#[path = "../../../../../tests/fuzz/src/replay.rs"]
mod replay;

#[test]
fn each_record_survives_a_dump_and_a_load() {
    replay::replay("load_file", bodies::load_file);
}
