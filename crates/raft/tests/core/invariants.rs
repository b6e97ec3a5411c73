//! Checks that the transition invariants detect violations.

use quorate_raft::Index;
use quorate_raft::invariants::Mark;

use crate::support::{Bench, log_id};

/// A single voter that has committed 1@2.
fn leader() -> Bench {
    let mut bench = Bench::new(1, 1, 1, &[]);
    bench.elect();
    bench
}

#[test]
#[should_panic(expected = "a committed entry changed")]
fn another_term_at_the_end_of_the_purged_log_is_found() {
    let mut raft = leader().raft;
    assert_eq!(raft.compact(Index(1)), log_id(1, 2));
    Mark { commit: log_id(1, 1), ..Mark::of(&raft) }.check_next(&raft);
}

#[test]
#[should_panic(expected = "a leader's log changed")]
fn a_leader_that_drops_an_entry_is_found() {
    let raft = leader().raft;
    Mark { last: log_id(2, 2), ..Mark::of(&raft) }.check_next(&raft);
}
