//! Replays the fuzzing corpus and mutations of it. See docs/internals/contributing.md#fuzzing.

use crate as archive;

#[path = "../../../../../tests/fuzz/src/bodies/archive.rs"]
mod bodies;
#[path = "../../../../../tests/fuzz/src/replay.rs"]
mod replay;

#[test]
fn a_backup_that_verifies_can_be_read() {
    replay::replay("backup", bodies::backup);
}

#[test]
fn the_target_gets_past_the_checksums() {
    let rows: Vec<_> = replay::corpus("backup").iter().map(|it| bodies::restore(it)).collect();
    // The third adds users and compression to the second, and the fourth also encryption.
    assert_eq!(rows[..4], [2, 4, 5, 5]);
}
