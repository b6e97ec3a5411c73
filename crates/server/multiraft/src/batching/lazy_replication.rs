//! Delays appends to the follower outside the fastest quorum, while the CPU is saturated.
//!
//! A leader of three needs only one follower to commit, yet each append to the other costs as much
//! CPU and a disk sync. The follower that last acknowledged first therefore gets entries
//! immediately, and the *spare* gets several batches at once ("thrifty" in Moraru et al.,
//! Egalitarian Paxos). If the fast follower stalls, the spare overtakes it and they swap roles.
//! Commit-only appends to either wait for the next entries.
//!
//! To Raft, this looks like a network delay of at most [`HOLD_TICKS`], with no loss or reordering
//! of appends.

use std::collections::BTreeMap;

use quorate_raft::{AppendResult, Entry, Envelope, Index, Message, NodeId, Term, Ticks};

/// The maximum delay of an append.
const HOLD_TICKS: Ticks = Ticks(2);

/// Held bytes at which waiting stops paying off. Far below the inflight window.
const HELD_BYTES: u64 = 256 << 10;

/// The appends held for one node.
#[derive(Debug, Default)]
struct FollowerQueue {
    held: Vec<Envelope>,
    held_bytes: u64,
    /// The value of `firsts` when this node last acknowledged an entry first.
    was_first: u64,
    /// Nothing is held before this time, because the node has reads waiting for the commit index.
    reads_until: Ticks,
}

impl FollowerQueue {
    fn release(&mut self, send: &mut Vec<(NodeId, Envelope)>) {
        self.held_bytes = 0;
        send.extend(self.held.drain(..).map(|envelope| (envelope.to.node, envelope)));
    }
}

/// The appends that one event loop is delaying.
#[derive(Debug, Default)]
pub(crate) struct LazyReplication {
    followers: BTreeMap<NodeId, FollowerQueue>,
    firsts: u64,
    /// When to release all appends; `None` while inactive.
    until: Option<Ticks>,
}

impl LazyReplication {
    /// Starts holding appends until [`Self::due`].
    pub(crate) fn begin(&mut self, now: Ticks) {
        self.until.get_or_insert(now.after(HOLD_TICKS));
    }

    /// Records which follower acknowledges first. `newest` is the highest position acknowledged so
    /// far in the message's group.
    pub(crate) fn record_ack(&mut self, envelope: &Envelope, newest: &mut (Term, Index)) {
        if let Message::AppendReply { result: AppendResult::Accepted { last }, .. } =
            envelope.message
            && (envelope.term, last) > *newest
            && let Some(follower) = self.followers.get_mut(&envelope.from.node)
        {
            *newest = (envelope.term, last);
            self.firsts += 1;
            follower.was_first = self.firsts;
        }
    }

    /// Holds a message, or adds it to `send` after any held ones that must precede it. `either`
    /// names two followers of which the leader needs only one.
    pub(crate) fn send_or_hold(
        &mut self,
        now: Ticks,
        envelope: Envelope,
        either: Option<[NodeId; 2]>,
        send: &mut Vec<(NodeId, Envelope)>,
    ) {
        let to = envelope.to.node;
        match &envelope.message {
            Message::Append { entries, .. } => {
                let both = either.filter(|both| self.until.is_some() && both.contains(&to));
                let waits = both.is_some_and(|both| entries.is_empty() || self.is_spare(to, both));
                let follower = self.followers.entry(to).or_default();
                follower.held_bytes += entries.iter().map(Entry::bytes).sum::<u64>();
                if waits && follower.held_bytes < HELD_BYTES && now >= follower.reads_until {
                    return follower.held.push(envelope);
                }
                follower.release(send);
            }
            Message::ReadIndexReply { .. } => {
                if let Some(follower) = self.followers.get_mut(&to) {
                    follower.reads_until = now.after(HOLD_TICKS);
                    follower.release(send);
                }
            }
            _ => {}
        }
        send.push((to, envelope));
    }

    /// Moves the held appends to `send` if they are due.
    pub(crate) fn release_due(&mut self, now: Ticks, send: &mut Vec<(NodeId, Envelope)>) {
        if self.until.take_if(|until| *until <= now).is_some() {
            self.followers.values_mut().for_each(|follower| follower.release(send));
        }
    }

    /// When the held appends must be released.
    pub(crate) fn due(&self) -> Option<Ticks> {
        self.until
    }

    fn is_spare(&self, node: NodeId, both: [NodeId; 2]) -> bool {
        let was_first = |node| self.followers.get(&node).map_or(0, |follower| follower.was_first);
        both.into_iter().any(|other| was_first(node) < was_first(other))
    }
}

#[cfg(test)]
mod tests {
    use quorate_raft::{EntryKind, LogId, ReadRequest, ReplicationSession, Timing};

    use super::*;
    use crate::testing::{GROUP, agree, replica};

    const TERM: Term = Term(1);
    const FIRST: u64 = 2;
    const SPARE: u64 = 3;

    fn envelope(to: u64, message: Message) -> Envelope {
        Envelope { group: GROUP, from: replica(1), to: replica(to), term: TERM, message }
    }

    /// An append of one entry, or with 0 bytes of none.
    fn append(to: u64, index: u64, bytes: usize) -> Envelope {
        let prev = LogId { term: TERM, index: Index(index - 1) };
        let (kind, payload) = (EntryKind::Command, vec![0; bytes].into());
        let entry = Entry { term: TERM, index: Index(index), kind, stamp: index, payload };
        let entries = if bytes > 0 { vec![entry] } else { Vec::new() };
        let (session, timing) = (ReplicationSession { term: TERM, counter: 1 }, Timing::default());
        envelope(to, Message::Append { session, prev, commit: prev.index, entries, timing })
    }

    #[derive(Default)]
    struct Leader {
        lazy_replication: LazyReplication,
        newest: (Term, Index),
        either: Option<[NodeId; 2]>,
        now: Ticks,
    }

    impl Leader {
        /// One that holds entry 2 for the spare follower.
        fn holding() -> Self {
            let mut leader = Self { either: Some([FIRST, SPARE].map(NodeId)), ..Self::default() };
            leader.lazy_replication.begin(leader.now);
            assert_eq!(leader.replicate(1), [FIRST, SPARE], "neither was first so far");
            leader.acknowledged(1, [FIRST, SPARE]);
            assert_eq!(leader.replicate(2), [FIRST]);
            leader
        }

        fn send_or_hold(&mut self, envelope: Envelope) -> Vec<Envelope> {
            let mut send = Vec::new();
            self.lazy_replication.send_or_hold(self.now, envelope, self.either, &mut send);
            send.into_iter().map(|(_, envelope)| envelope).collect()
        }

        /// The receiver of each message that leaves with an entry.
        fn replicate(&mut self, index: u64) -> Vec<u64> {
            let sent = [FIRST, SPARE].map(|to| self.send_or_hold(append(to, index, 1)));
            sent.iter().flatten().map(|envelope| envelope.to.node.0).collect()
        }

        fn acknowledged(&mut self, index: u64, in_order: [u64; 2]) {
            for by in in_order {
                let reply = agree(append(by, index, 1), 0).expect("a reply");
                self.lazy_replication.record_ack(&reply, &mut self.newest);
            }
        }

        /// What leaves a tick later, under further load.
        fn tick(&mut self) -> Vec<Envelope> {
            let mut send = Vec::new();
            self.lazy_replication.begin(self.now);
            self.now = self.now.after(Ticks(1));
            self.lazy_replication.release_due(self.now, &mut send);
            send.into_iter().map(|(_, envelope)| envelope).collect()
        }
    }

    #[test]
    fn the_spare_follower_gets_all_in_order_two_ticks_later() {
        let mut leader = Leader::holding();
        assert_eq!(leader.tick(), []);
        assert_eq!(leader.replicate(3), [FIRST]);
        assert_eq!(leader.tick(), [append(SPARE, 2, 1), append(SPARE, 3, 1)]);
        assert_eq!(leader.lazy_replication.due(), None);
        assert_eq!(leader.replicate(4), [FIRST, SPARE], "it has not begun again");
    }

    #[test]
    fn a_follower_that_is_overtaken_becomes_the_spare_one() {
        let mut leader = Leader::holding();
        assert_eq!([leader.tick().len(), leader.tick().len()], [0, 1]);
        leader.acknowledged(2, [SPARE, FIRST]);
        leader.lazy_replication.begin(leader.now);
        assert_eq!(leader.replicate(3), [SPARE]);
    }

    #[test]
    fn the_news_of_a_commit_leaves_with_the_next_entries() {
        let mut leader = Leader::holding();
        assert_eq!(leader.send_or_hold(append(FIRST, 3, 0)), []);
        assert_eq!(
            leader.send_or_hold(append(FIRST, 3, 1)),
            [append(FIRST, 3, 0), append(FIRST, 3, 1)]
        );
    }

    #[test]
    fn a_follower_that_reads_waits_for_nothing() {
        let mut leader = Leader::holding();
        let (request, index) = (ReadRequest::default(), Some(Index(2)));
        let reply = envelope(SPARE, Message::ReadIndexReply { request, index });
        assert_eq!(leader.send_or_hold(reply.clone()), [append(SPARE, 2, 1), reply]);
        assert_eq!(leader.send_or_hold(append(SPARE, 3, 0)).len(), 1, "the commit of that index");
    }

    #[test]
    fn nothing_is_held_that_is_large_or_for_a_learner_or_needed() {
        assert_eq!(Leader::holding().send_or_hold(append(SPARE, 3, HELD_BYTES as usize)).len(), 2);
        assert_eq!(Leader::holding().send_or_hold(append(4, 2, 1)).len(), 1);
        let mut needs_both = Leader { either: None, ..Leader::holding() };
        assert_eq!(needs_both.replicate(3), [FIRST, SPARE, SPARE]);
    }
}
