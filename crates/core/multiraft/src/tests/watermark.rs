//! What apply publishes about intents and deadlines, and whom it wakes.

use std::time::Duration;

use futures::FutureExt;
use quorate_proto::raft::v1::{
    Command, HistorySettings, KeyLock, LeaseChange, LeaseGrant, LockSet, Prepare, Resolution,
    Resolve, Tick, TxnAttempt,
};

use super::*;

const ID: Bytes = Bytes::from_static(&[1; 16]);

fn encode(mut command: Command) -> Bytes {
    command::encode(&mut command, GROUP.0, 1)
}

/// Takes a shared intent on one key.
fn prepare() -> Bytes {
    let attempt = TxnAttempt {
        id: ID,
        first_id: ID,
        anchor: "a".into(),
        coordinator_shard: 9,
        coordinator_term: 1,
        ..Default::default()
    };
    let keys = vec![KeyLock { key: "locked".into(), ..Default::default() }];
    let locks = LockSet { keys, ranges: Vec::new() };
    encode(command::prepare(Prepare { attempt: Some(attempt), locks: Some(locks) }))
}

fn abort() -> Bytes {
    let resolutions = vec![Resolution { id: ID, ..Default::default() }];
    encode(command::resolve(Resolve { resolutions }))
}

fn put_until(deadline_ms: u64) -> Bytes {
    let kind = Some(Kind::Put(Bytes::new()));
    let put = CommandOperation { key: "k".into(), kind, ttl_ms: 1_000, ..Default::default() };
    encode(Command { clock_ms: deadline_ms - 1_000, ..command::write(vec![put], None) })
}

/// Applies a command, and returns whether the sweeper was notified.
fn apply(node: &Node, shard: &ReplicaHandle, payload: Bytes) -> bool {
    let outcome = node.propose(GROUP, payload).blocking_recv();
    let Ok(ProposalOutcome::Applied { at, log_time, .. }) = outcome else { panic!("{outcome:?}") };
    let watermark = shard.watermark();
    assert_eq!((watermark.index, watermark.log_time.0), (at.index.0, log_time));
    node.engine.shards().changed().now_or_never().is_some_and(|groups| groups.contains(&GROUP))
}

#[test]
fn intents_and_earlier_deadlines_wake_the_sweeper_and_plain_puts_do_not() {
    let node = Node::start();
    let shard = node.lead(GROUP, 1);
    let notifies = |payload| apply(&node, &shard, payload);
    assert!(notifies(put(GROUP, "key", 1)), "it has become the leader");
    assert!(!notifies(put(GROUP, "key", 1)));

    assert!(notifies(prepare()) && shard.has_intents());
    let watermark = shard.watch_watermark();
    assert!(!notifies(put(GROUP, "key", 1)) && !watermark.has_changed().unwrap());
    assert!(notifies(abort()) && watermark.has_changed().unwrap() && !shard.has_intents());

    assert_eq!(shard.earliest_deadline.swap(u64::MAX, Ordering::AcqRel), 0);
    assert_eq!([5_000, 6_000, 4_000].map(put_until).map(notifies), [true, false, true]);
    assert_eq!(shard.earliest_deadline.load(Ordering::Acquire), 4_000);
    node.engine.stop();
}

#[test]
fn the_start_of_a_history_and_new_leases_wake_the_sweeper() {
    let node = Node::start();
    let shard = node.lead(GROUP, 1);
    let notifies = |payload| apply(&node, &shard, payload);
    let settings = Some(HistorySettings {
        recording: true,
        map_epoch: 1,
        backdate: true,
        ..Default::default()
    });
    assert!(notifies(encode(command::tick(Tick { settings, ..Tick::default() }, 0))));
    assert_eq!(shard.watermark().history.compacted.0, 0, "the shard was empty");
    assert_eq!([1, 2].map(|len| notifies(put(GROUP, "key", len))), [true, false]);

    assert!(shard.take_lease_hints().rescan);
    let grant = |ttl_ms| {
        let grant = vec![LeaseGrant { id: ttl_ms, ttl_ms, ..Default::default() }];
        encode(command::lease(LeaseChange { grant, ..Default::default() }, 1))
    };
    assert_eq!([5_000, 6_000, 4_000].map(grant).map(notifies), [true, false, false]);
    let deadlines = Vec::from_iter(shard.take_lease_hints().deadlines);
    assert_eq!(deadlines, [(4_001, 4_000), (5_001, 5_000), (6_001, 6_000)]);
    assert!(notifies(grant(7_000)));
    node.engine.stop();
}

#[test]
fn ack_leader_waits_for_the_quorum_while_the_shard_has_any_intent() {
    for has_intent in [false, true] {
        let node = Node::start();
        let shard = node.lead(GROUP, 3);
        apply(&node, &shard, prepare());
        apply(&node, &shard, if has_intent { put(GROUP, "key", 1) } else { abort() });
        node.silence(GROUP);
        let early = node.engine.early_acks().reserve(1, Duration::from_secs(60)).unwrap();
        let (reply, outcome) = oneshot::channel();
        node.engine.propose_exempt(Proposal {
            group: GROUP,
            payload: put(GROUP, "key", 1),
            write: None,
            ack: AckPolicy::Leader(early),
            after: Default::default(),
            reply,
            cancel: CancelFlag::default(),
        });
        let is_decided = || !outcome.is_empty() || !shard.leadership().is_leader;
        wait("it is answered, or the leader steps down", is_decided);
        node.engine.stop();
        let is_early = matches!(outcome.blocking_recv(), Ok(ProposalOutcome::Synced { .. }));
        assert_eq!(is_early, !has_intent);
    }
}
