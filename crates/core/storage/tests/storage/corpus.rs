//! Replays the fuzzing corpus and mutations of it. See docs/internals/contributing.md#fuzzing.

use quorate_storage as storage;

#[path = "../../../../../tests/fuzz/src/bodies/storage.rs"]
mod bodies;
#[path = "../../../../../tests/fuzz/src/replay.rs"]
mod replay;

#[test]
fn no_chunk_of_a_snapshot_ends_the_node() {
    replay::replay("snapshot", bodies::snapshot);
}
