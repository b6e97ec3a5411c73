//! Fuzzes a replica in every role with invalid messages, which must never cause a panic.

use crate::steps::{Step, play};
use crate::support::replica;
use bytes::Bytes;
use proptest::prelude::*;
use quorate_raft::{
    AppendResult, Entry, EntryKind, Index, LogId, Membership, Message, ReadRequest,
    ReplicationSession, SnapshotMeta, SnapshotResult, Term, Ticks, Timing,
};
use quorate_testkit::tier::sample;

/// Small numbers, which match existing ones, and numbers at the end of the range.
fn number() -> impl Strategy<Value = u64> {
    prop_oneof![8 => 0_u64..8, 1 => Just(u64::MAX), 1 => Just(u64::MAX - 1), 1 => any::<u64>()]
}

fn position() -> impl Strategy<Value = LogId> {
    (number(), number()).prop_map(|(term, index)| LogId::new(Term(term), Index(index)))
}

fn session() -> impl Strategy<Value = ReplicationSession> {
    (number(), number())
        .prop_map(|(term, counter)| ReplicationSession { term: Term(term), counter })
}

fn timing() -> impl Strategy<Value = Timing> {
    (number(), number(), number(), number()).prop_map(|(probe, echo, commit, round)| Timing {
        probe_time: Ticks(probe),
        echo_time: Ticks(echo),
        echo_commit: Index(commit),
        boot: round,
        round,
        clock: round,
        promise: Ticks(echo),
        rest: probe.is_multiple_of(2),
    })
}

fn entries() -> impl Strategy<Value = Vec<Entry>> {
    let entry = (position(), 0_u8..3, number()).prop_map(|(id, kind, stamp)| {
        let (kind, payload) = match kind {
            0 => (EntryKind::Command, Bytes::from_static(b"x")),
            1 => (EntryKind::Membership, Bytes::from_static(b"not one")),
            _ => {
                let voters = Membership::of_voters([replica(1), replica(2)]);
                (EntryKind::Membership, voters.encode())
            }
        };
        Entry { term: id.term, index: id.index, kind, stamp, payload }
    });
    prop::collection::vec(entry, 0..4)
}

/// Consecutive entries after a position, which pass the first check.
fn run() -> impl Strategy<Value = (LogId, Vec<Entry>)> {
    (position(), prop::collection::vec(0_u64..3, 0..4)).prop_map(|(prev, steps)| {
        let mut before = prev;
        let entries = steps.into_iter().map(|step| {
            let term = Term(before.term.0.saturating_add(step));
            before = LogId::new(term, before.index.next());
            let (kind, payload) = (EntryKind::Command, Bytes::from_static(b"x"));
            Entry { term, index: before.index, kind, stamp: before.index.0, payload }
        });
        (prev, entries.collect())
    })
}

/// Boxed, because an unoptimised build would overflow the stack with the nested value trees.
fn message() -> BoxedStrategy<Message> {
    let request = || (number(), number()).prop_map(|(boot, counter)| ReadRequest { boot, counter });
    let replies = prop_oneof![
        (number(), any::<bool>()).prop_map(|(proposed, granted)| Message::PreVoteReply {
            proposed: Term(proposed),
            granted
        }),
        (number(), any::<bool>())
            .prop_map(|(asked, granted)| Message::VoteReply { asked: Term(asked), granted }),
        (session(), number(), timing()).prop_map(|(session, last, timing)| Message::AppendReply {
            session,
            result: AppendResult::Accepted { last: Index(last) },
            timing
        }),
        (session(), number(), position(), timing()).prop_map(|(session, prev, hint, timing)| {
            let result = AppendResult::Rejected { prev: Index(prev), hint };
            Message::AppendReply { session, result, timing }
        }),
        (session(), any::<bool>(), prop::option::of(position()), timing()).prop_map(
            |(session, installing, last, timing)| Message::HeartbeatReply {
                session,
                installing,
                last,
                timing
            }
        ),
        (session(), number()).prop_map(|(session, last)| Message::SnapshotReply {
            session,
            result: SnapshotResult::Installed { last: Index(last) }
        }),
        session()
            .prop_map(|session| Message::SnapshotReply { session, result: SnapshotResult::Failed }),
        (request(), prop::option::of(number())).prop_map(|(request, index)| {
            Message::ReadIndexReply { request, index: index.map(Index) }
        }),
        Just(Message::ReplicaGone),
    ];
    let requests = prop_oneof![
        position().prop_map(|last| Message::PreVote { last }),
        (position(), any::<bool>()).prop_map(|(last, transfer)| Message::Vote { last, transfer }),
        (session(), position(), number(), entries(), timing()).prop_map(
            |(session, prev, commit, entries, timing)| Message::Append {
                session,
                prev,
                commit: Index(commit),
                entries,
                timing
            }
        ),
        (session(), run(), number(), timing()).prop_map(
            |(session, (prev, entries), commit, timing)| Message::Append {
                session,
                prev,
                commit: Index(commit),
                entries,
                timing
            }
        ),
        (session(), number(), timing()).prop_map(|(session, commit, timing)| {
            Message::Heartbeat { session, commit: Index(commit), timing }
        }),
        (session(), position(), number()).prop_map(|(session, last, stamp)| {
            let membership = Membership::of_voters([replica(1), replica(2), replica(3)]);
            Message::InstallSnapshot { session, meta: SnapshotMeta { last, stamp, membership } }
        }),
        (request(), any::<bool>())
            .prop_map(|(request, lease)| Message::ReadIndex { request, lease }),
        position().prop_map(|last| Message::TimeoutNow { last }),
    ];
    prop_oneof![replies.boxed(), requests.boxed()].boxed()
}

fn step() -> impl Strategy<Value = Step> {
    let message = (2_u64..5, number(), any::<bool>(), message());
    prop_oneof![
        12 => message.prop_map(|(from, term, current, message)| {
            Step::Message { from, term, current, message }
        }),
        1 => Just(Step::Timeout),
        2 => Just(Step::Elect),
        1 => Just(Step::Propose),
        1 => Just(Step::Read),
        1 => (0_u64..200).prop_map(Step::Tick),
        1 => (1_u64..5).prop_map(Step::Transfer),
        1 => any::<bool>().prop_map(Step::Installed),
        1 => Just(Step::Compact),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: sample(60, 300),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn no_message_breaks_a_replica(
        pre_vote in any::<bool>(),
        steps in prop::collection::vec(step(), 1..60),
    ) {
        play(pre_vote, steps);
    }
}
