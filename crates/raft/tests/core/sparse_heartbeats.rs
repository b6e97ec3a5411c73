//! Which heartbeats a leader omits in [`quorate_raft::Raft::advance_sparingly`].

use quorate_raft::{AppendResult, Config, Envelope, Message, ReadId, Ticks, Timing};

use crate::support::{Bench, plain};

/// Replica 1, whose followers 2 and 3 have just acknowledged its first entry.
fn leader(config: Config) -> Bench {
    let mut bench = Bench::with(config, 1, 3, 0, &[]);
    bench.elect();
    (2..=3).for_each(|follower| acknowledge(&mut bench, follower));
    bench
}

/// Acknowledges the whole log, in response to a message of this tick.
fn acknowledge(bench: &mut Bench, from: u64) {
    let result = AppendResult::Accepted { last: bench.raft.status().last.index };
    let timing = Timing { echo_time: Ticks(bench.now), ..Timing::default() };
    let session = bench.session(from);
    bench.step(from, 1, Message::AppendReply { session, result, timing });
}

/// Lets a heartbeat interval pass, and returns the receivers of heartbeats.
fn interval(bench: &mut Bench) -> Vec<u64> {
    bench.now += 10;
    bench.raft.advance_sparingly(Ticks(bench.now));
    let is_heartbeat = |envelope: &Envelope| matches!(envelope.message, Message::Heartbeat { .. });
    bench.drain().into_iter().filter(is_heartbeat).map(|envelope| envelope.to.id.0).collect()
}

#[test]
fn only_an_acknowledged_message_replaces_a_heartbeat() {
    let mut bench = leader(plain());
    assert!(interval(&mut bench).is_empty());
    bench.propose("a");
    acknowledge(&mut bench, 2);
    assert_eq!(interval(&mut bench), [3]);
    assert_eq!(interval(&mut bench), [2, 3]);
    assert_eq!(interval(&mut bench), [2, 3], "they were not answered");
}

#[test]
fn a_busy_follower_gets_two_heartbeats_a_second() {
    let mut bench = leader(plain());
    let mut sent = Vec::new();
    for number in 1..=10 {
        if interval(&mut bench).contains(&2) {
            sent.push(number);
        }
        acknowledge(&mut bench, 2);
    }
    assert_eq!(sent, [5, 10]);
}

#[test]
fn no_heartbeat_is_omitted_where_the_election_timeout_is_short() {
    let mut bench = leader(Config { election_min: Ticks(59), ..plain() });
    assert_eq!(interval(&mut bench), [2, 3]);
}

#[test]
fn the_next_heartbeat_repeats_a_lost_read_round() {
    let mut bench = leader(plain());
    bench.raft.read_index(Ticks(bench.now), ReadId(1)).expect("it leads");
    bench.drain();
    assert_eq!(interval(&mut bench), [2, 3]);
}

#[test]
fn a_request_to_quiesce_is_not_omitted() {
    let mut bench = leader(Config { rest_after: Some(Ticks(10)), ..plain() });
    assert_eq!(interval(&mut bench), [2, 3]);
}
