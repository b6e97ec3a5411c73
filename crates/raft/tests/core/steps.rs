//! The input sequences that the fuzzers apply to a replica.

use bytes::Bytes;
use quorate_raft::{Config, Message, ReadId, Term, Ticks};

use super::support::{Bench, replica};

/// One step of a run: a message or another input.
#[derive(Clone, Debug)]
pub enum Step {
    /// With `current`, its term and session are the current ones, so that it passes the first
    /// checks.
    Message {
        from: u64,
        term: u64,
        current: bool,
        message: Message,
    },
    Timeout,
    Elect,
    Propose,
    Read,
    Tick(u64),
    Transfer(u64),
    Installed(bool),
    Compact,
}

/// Carries the steps out at one of three voters, with pre-votes or without. Panics if it does.
pub fn play(pre_vote: bool, steps: Vec<Step>) {
    let config = Config { pre_vote, check_quorum: pre_vote, ..Config::default() };
    let mut bench = Bench::with(config.clone(), 1, 3, 2, &[1, 2]);
    let mut stopped_for = 0;
    for step in steps {
        stopped_for += u32::from(bench.raft.fault().is_some());
        if stopped_for == 5 {
            // A fault stopped the replica. Start it again for the remaining steps.
            bench = Bench::with(config.clone(), 1, 3, 2, &[1, 2]);
            stopped_for = 0;
        }
        let now = Ticks(bench.now);
        match step {
            Step::Message { from, term, current: false, message } => {
                bench.step(from, term, message);
            }
            Step::Message { from, current: true, mut message, .. } => {
                if let Message::AppendReply { session, .. }
                | Message::HeartbeatReply { session, .. }
                | Message::SnapshotReply { session, .. } = &mut message
                {
                    // The group has three replicas, so 4 stays a stranger.
                    *session = bench.session(from);
                }
                bench.step(from, bench.raft.term().0, message);
            }
            Step::Timeout => {
                bench.timeout();
            }
            Step::Elect => {
                bench.timeout();
                let term = bench.raft.term();
                let granted = Message::PreVoteReply { proposed: term.next(), granted: true };
                bench.step(2, term.0, granted);
                let term = bench.raft.term().0;
                let asked = Term(term);
                bench.step(2, term, Message::VoteReply { asked, granted: true });
            }
            Step::Propose => {
                let _ = bench.raft.propose(now, Bytes::from_static(b"x"), 0);
                bench.drain();
            }
            Step::Read => {
                let _ = bench.raft.read_index(now, ReadId(1));
                bench.drain();
            }
            Step::Tick(ticks) => {
                bench.tick(ticks);
            }
            Step::Transfer(to) => {
                let _ = bench.raft.transfer_leader(now, replica(to).id);
                bench.drain();
            }
            Step::Installed(ok) => {
                bench.end_install(ok);
            }
            Step::Compact => {
                let applied = bench.raft.applied();
                bench.raft.compact(applied);
            }
        }
    }
}
