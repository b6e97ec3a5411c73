//! The inputs of the fuzzer, and others like them. `tests/README.md` says how to look for more.

use quorate_storage as storage;

#[path = "../../../../tests/fuzz/src/bodies/storage.rs"]
mod bodies;
#[path = "../../../../tests/fuzz/src/replay.rs"]
mod replay;

#[test]
fn no_chunk_of_a_snapshot_ends_the_node() {
    replay::replay("snapshot", bodies::snapshot);
}
