//! Engine tests: replicas that cannot apply, corruption and a full disk.

mod watermark;

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Bytes;
use quorate_proto::raft::v1::DeleteKey;
use quorate_raft::{
    Entry, EntryKind, Envelope, GroupId, Index, Liveness, LogId, Message, ReplicaId,
    ReplicationSession, Term, Timing,
};
use quorate_state_machine::command::{self, CommandOperation, Kind};
use quorate_storage::{DatabaseOptions, DiskLevel, Space};
use tokio::sync::oneshot;

use super::clock::TICK;
use super::testing::{GROUP, Node, SMALL, checkpoint, damage, put, replica, small, wait};
use super::*;

#[test]
fn the_applied_state_of_a_stopped_replica_does_not_stay_in_memory() {
    let node = small();
    let shard = node.lead(GROUP, 1);
    let (written, poison) = (200 << 10, Bytes::from_static(b"\xff"));
    let written = node.propose(GROUP, put(GROUP, "key", written));
    let stopped = node.propose(GROUP, poison);
    assert_matches!(written.blocking_recv(), Ok(ProposalOutcome::Applied { .. }));
    assert!(stopped.blocking_recv().is_err(), "its outcome is unknown");
    wait("it is damaged", || shard.is_damaged());
    wait("the budget is free again", || node.budget.used() < node.budget.limit() / 2);
    assert_eq!(shard.reader.header().applied().index, shard.reader.applied());
    node.engine.stop();
}

#[test]
fn a_group_without_work_rests_until_it_is_used_or_a_node_is_silent() {
    let node = Node::start();
    let shard = node.lead(GROUP, 3);
    let pulses = || node.sent(|envelope| envelope.group == Liveness::GROUP);
    let heartbeats = || {
        let is_one = |message: &Message| matches!(message, Message::Heartbeat { .. });
        node.sent(|envelope| envelope.group == GROUP && is_one(&envelope.message))
    };
    let rests = || {
        let before = (pulses(), heartbeats());
        wait("nodes exchange pulses", || pulses() > before.0 + 4);
        heartbeats() == before.1
    };
    wait("it rests", rests);
    wait("its age is known", || shard.age().is_some_and(|(age, _)| age < TICK * 50));
    let written = node.propose(GROUP, put(GROUP, "key", 1));
    assert_matches!(written.blocking_recv(), Ok(ProposalOutcome::Applied { .. }));
    wait("it rests again", rests);
    let before = heartbeats();
    node.silence(Liveness::GROUP);
    wait("it is woken", || heartbeats() > before);
    node.engine.stop();
}

#[test]
fn idle_groups_omit_heartbeats_only_while_many_are_awake() {
    let node = Node::start();
    // It keeps the groups awake, and gets every heartbeat.
    node.peers.slow.set(ReplicaId(3)).unwrap();
    node.lead(GROUP, 3);
    let heartbeats = |to| {
        let is_one = |message: &Message| matches!(message, Message::Heartbeat { .. });
        node.sent(|it| it.group == GROUP && it.to == replica(to) && is_one(&it.message))
    };
    let omitted = || heartbeats(3).saturating_sub(heartbeats(2));
    wait("it sends heartbeats", || heartbeats(3) > 3);
    assert_eq!(omitted(), 0);
    for n in 1..=event_loop::MANY_AWAKE_GROUPS as u64 {
        // With one to four event loops, these groups are on the same one.
        node.add(GroupId(GROUP.0 + 12 * n), 3, None, false);
    }
    wait("it omits some", || omitted() > 1);
    node.engine.stop();
}

#[test]
fn messages_are_gathered_only_while_records_have_several_entries() {
    let node = Node::start();
    let is_batching = || node.engine.log_progress().is_batching();
    node.lead(GROUP, 1);
    assert!(!is_batching());
    wait("writes share a record", || {
        let writes: Vec<_> = (0..50).map(|_| node.propose(GROUP, put(GROUP, "key", 1))).collect();
        writes.into_iter().any(|write| write.blocking_recv().is_ok() && is_batching())
    });
    wait("an idle writer forgets it", || !is_batching());
    node.engine.stop();
}

#[test]
fn log_retention_counts_new_groups_without_a_restart() {
    let node = Node::with(testing::TEST_LIMITS, 256 << 10);
    node.peers.slow.set(ReplicaId(3)).unwrap();
    let shard = node.lead(GROUP, 3);
    (0..8).for_each(|_| checkpoint(&node, &shard));
    wait("all is kept for the slow follower", || shard.log_bytes() > 1600 << 10);
    // With one to four event loops, these groups are on the same one.
    (1..8).for_each(|n| drop(node.add(GroupId(GROUP.0 + 12 * n), 1, None, false)));
    checkpoint(&node, &shard);
    wait("the log fits its smaller share", || shard.log_bytes() <= 1 << 20);
    node.engine.stop();
}

#[test]
fn a_stopped_engine_refuses_proposals_and_reads() {
    let node = Node::start();
    node.lead(GROUP, 1);
    node.engine.stop();
    let (answer, _) = oneshot::channel();
    let payload = put(GROUP, "key", 1);
    let refused = node.engine.propose(Proposal {
        group: GROUP,
        payload,
        write: None,
        after: Default::default(),
        ack: AckPolicy::Quorum,
        reply: answer,
        cancel: CancelFlag::default(),
    });
    assert!(refused.is_err(), "its answer would never come");
    let (grant, _) = oneshot::channel();
    assert!(!node.engine.read(ReadIndexRequest { group: GROUP, by_lease: false, grant }));
}

#[test]
fn a_shard_that_refuses_its_checkpoint_does_not_keep_the_others_from_theirs() {
    let node = small();
    // It waits for its scrub, and reports the largest delta the whole time.
    let (refuses, second) = (node.add(GROUP, 1, None, true), node.lead(GroupId(2), 1));
    let checkpointed = || {
        refuses.stats.delta_bytes.store(u64::MAX, Ordering::Relaxed);
        second.reader.header().applied().index > Index(1)
    };
    assert!(!checkpointed());
    drop(node.propose(GroupId(2), put(GroupId(2), "key", 200 << 10)));
    wait("the other one is checkpointed", checkpointed);
    node.engine.stop();
}

#[test]
fn a_checkpoint_that_finds_damage_marks_only_its_replica() {
    let node = small();
    let (damaged, sound) = (node.lead(GROUP, 1), node.lead(GroupId(2), 1));
    checkpoint(&node, &damaged);
    // The pin keeps a version of the first checkpoint from being cleaned after the second.
    let pin = damaged.reader.pin_internal();
    checkpoint(&node, &damaged);
    damage(&node, GROUP);
    drop(pin);
    // The checkpoint of this write cleans up after the last one. That one's own clean-up may be
    // late and find the damage first. The write is then refused, or held until a repair.
    let _response = node.propose(GROUP, put(GROUP, "other", 200 << 10));
    wait("it is damaged", || damaged.has_damage());
    checkpoint(&node, &sound);
    assert!(sound.is_serving() && !sound.has_damage());
    node.engine.stop();
}

#[test]
fn a_survivor_asks_for_votes_again_when_one_that_is_behind_does() {
    /// Far more than timers cause.
    const TIMES: usize = 100;
    let node = small();
    node.silence(GROUP);
    node.add(GROUP, 3, None, false);
    let (term, index, to) = (Term(1), Index(1), replica(1));
    let from = |id, message| Envelope { group: GROUP, from: replica(id), to, term, message };
    let asked = || node.sent(|it| matches!(it.message, Message::PreVote { .. }));
    let answered = || node.sent(|it| matches!(it.message, Message::PreVoteReply { .. }));
    let asks_again = |last| {
        let (kind, payload) = (EntryKind::Command, put(GROUP, "key", 1));
        let entries = vec![Entry { term, index, kind, stamp: 1, payload }];
        let (session, timing) = (ReplicationSession { term, counter: 1 }, Timing::default());
        let (prev, commit) = (LogId::default(), Index(0));
        let append = Message::Append { session, prev, commit, entries, timing };
        let before = (asked(), answered());
        node.engine.deliver(vec![from(2, append)]);
        node.engine.peer_refused(replica(2).node);
        wait("it asks", || asked() > before.0);
        node.engine.deliver(vec![from(3, Message::PreVote { last }); TIMES]);
        wait("it answers", || answered() >= before.1 + TIMES);
        asked() >= before.0 + TIMES
    };
    assert!(!asks_again(LogId { term, index }), "equals would split the vote");
    // On a busy machine the early election may be over too soon.
    wait("it asks again", || asks_again(LogId::default()));
    node.engine.stop();
}

#[test]
fn the_log_of_a_replica_that_does_not_apply_is_bounded() {
    let node = small();
    let shard = node.add(GROUP, 3, None, true);
    let limit = 64 << 10;
    let term = Term(1);
    let deliver = |first: u64, stamp: u64| {
        let prev = Index(first - 1);
        let entry = Entry {
            term,
            index: Index(first),
            kind: EntryKind::Command,
            stamp,
            payload: put(GROUP, "key", 10 << 10),
        };
        let prev = LogId { term: if prev.0 == 0 { Term(0) } else { term }, index: prev };
        let (session, timing) = (ReplicationSession { term, counter: 1 }, Timing::default());
        let message =
            Message::Append { session, prev, commit: prev.index, entries: vec![entry], timing };
        let (from, to) = (replica(2), replica(1));
        node.engine.deliver(vec![Envelope { group: GROUP, from, to, term, message }]);
    };
    for index in 1..=20 {
        deliver(index, index);
    }
    wait("it is full", || shard.log_bytes() >= limit);
    deliver(1, 1);
    // The second reply comes after the turn of the loop that handled the messages above.
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
    for _ in 0..2 {
        runtime.block_on(node.engine.status());
    }
    assert!(shard.log_bytes() < limit + (11 << 10), "{}", shard.log_bytes());

    node.engine.finish_scrub(GROUP, Ok(()));
    wait("the scrub is over", || shard.is_serving());
    for index in 1..=20 {
        deliver(index, index);
    }
    wait("it continues", || shard.reader.applied() >= Index(19));
    node.engine.stop();
}

/// A follower comes back with an older copy of its disk, and no client writes.
#[test]
fn a_follower_whose_disk_went_back_is_sent_what_it_lost_without_a_write() {
    let node = Node::start();
    node.lead(GROUP, 3);
    let written = node.propose(GROUP, put(GROUP, "key", 10));
    let Ok(ProposalOutcome::Applied { .. }) = written.blocking_recv() else {
        panic!("it is applied")
    };
    let again = |envelope: &Envelope| match &envelope.message {
        Message::Append { session, prev, entries, .. } => {
            // Followers have the sessions 1 and 2, so this one began since.
            envelope.to == replica(3)
                && session.counter == 3
                && prev.index == Index(0)
                && entries.len() == 2
        }
        _ => false,
    };
    node.end_log_of(ReplicaId(3), LogId::ZERO);
    node.wait_sent(again);
    node.engine.stop();
}

/// Delivers an append of a leader to the node's replica of the group, one of three.
fn deliver(node: &Node, leader: u64, term: u64, commit: u64, entries: Vec<Entry>) {
    let (session, timing) =
        (ReplicationSession { term: Term(term), counter: 1 }, Timing::default());
    let (prev, commit) = (LogId::ZERO, Index(commit));
    let message = Message::Append { session, prev, commit, entries, timing };
    let (from, to) = (replica(leader), replica(1));
    node.engine.deliver(vec![Envelope { group: GROUP, from, to, term: Term(term), message }]);
}

fn noop(index: u64, term: u64) -> Entry {
    let (kind, payload) = (EntryKind::Noop, Bytes::new());
    Entry { term: Term(term), index: Index(index), kind, stamp: index, payload }
}

/// Checks that `poison` stops only that replica, and that its node still knows the leader.
fn stops_only_its_replica(node: &Node, shard: &ReplicaHandle, poison: Vec<Entry>) {
    let other = node.lead(GroupId(2), 1);
    deliver(node, 3, 2, 2, poison);
    wait("it is damaged", || shard.is_damaged());
    wait("its leader is known", || shard.leadership().leader == Some(replica(3).node));
    let written = node.propose(GroupId(2), put(GroupId(2), "key", 1));
    assert_matches!(written.blocking_recv(), Ok(ProposalOutcome::Applied { .. }));
    assert!(other.is_serving() && !shard.is_serving());
    // The other two elect one of themselves without it.
    deliver(node, 2, 3, 0, Vec::new());
    wait("its new leader is known", || shard.leadership().leader == Some(replica(2).node));
    assert_eq!(shard.leadership().term, Term(2), "it takes part in no later term");
    node.engine.stop();
}

#[test]
fn another_history_below_the_commit_index_stops_the_replica() {
    let node = Node::start();
    let shard = node.add(GROUP, 3, None, false);
    deliver(&node, 2, 1, 2, vec![noop(1, 1), noop(2, 1)]);
    wait("both are applied", || shard.reader.applied() >= Index(2));
    stops_only_its_replica(&node, &shard, vec![noop(1, 1), noop(2, 2)]);
}

#[test]
fn a_membership_of_an_unknown_format_stops_the_replica() {
    let node = Node::start();
    let shard = node.add(GROUP, 3, None, false);
    let payload = Bytes::from_static(&[2, 0, 0, 0, 0, 0]);
    let unknown = Entry { kind: EntryKind::Membership, payload, ..noop(1, 2) };
    stops_only_its_replica(&node, &shard, vec![unknown]);
}

fn delete(group: GroupId, key: &str) -> Bytes {
    let operation = CommandOperation {
        key: key.to_owned().into(),
        kind: Some(Kind::Delete(DeleteKey {})),
        ..CommandOperation::default()
    };
    command::encode(&mut command::write(vec![operation], None), group.0, 1)
}

#[test]
fn a_log_whose_entries_leave_no_row_is_shortened() {
    let node = small();
    let shard = node.lead(GROUP, 1);
    let absent = "k".repeat(4_000);
    let answers = (0..20).map(|_| node.propose(GROUP, delete(GROUP, &absent)).blocking_recv());
    assert_eq!(
        answers.filter(|answer| matches!(answer, Ok(ProposalOutcome::Applied { .. }))).count(),
        20
    );
    wait("a checkpoint covers them", || shard.reader.header().applied().index > Index(1));
    node.engine.stop();
}

/// A disk of 1 GiB with only the database's files on it, which has `bytes` free above the reserve.
fn disk_with(bytes: u64) -> DatabaseOptions {
    let space = move |dir: &std::path::Path| {
        let values = std::fs::read_dir(dir.join("values")).into_iter().flatten().flatten();
        let files = values.map(|file| file.path()).chain([dir.join("db")]);
        let used = files.flat_map(std::fs::metadata).map(|metadata| metadata.len()).sum();
        Ok(Space { total: 1 << 30, free: ((256 << 20) + bytes).saturating_sub(used) })
    };
    DatabaseOptions { space: Arc::new(space), ..DatabaseOptions::default() }
}

#[test]
#[ignore = "full tier"]
fn deleting_frees_a_full_disk() {
    let node = Node::with_options(SMALL, 256 << 10, disk_with(128 << 20));
    let shard = node.lead(GROUP, 1);
    let disk = node.sled.disk();
    let apply = |payload| {
        let answer = node.propose(GROUP, payload).blocking_recv();
        assert_matches!(answer, Ok(ProposalOutcome::Applied { .. }));
    };
    let mut keys = 0;
    while disk.level() == DiskLevel::Ok {
        apply(put(GROUP, &format!("key{keys}"), 200 << 10));
        keys += 1;
    }
    assert!((20..2_000).contains(&keys), "{keys} keys fit, {disk:?}");
    for key in 0..keys {
        apply(delete(GROUP, &format!("key{key}")));
    }
    assert_eq!(shard.reader.status().counts.keys, 0);
    wait("there is room", || disk.level() == DiskLevel::Ok);
    // Repeatedly: deletes make room for further writes, and the reserve is not used up.
    for round in 1..3 {
        for key in 0..keys / 3 {
            wait("there is room again", || disk.level() == DiskLevel::Ok);
            apply(put(GROUP, &format!("round{round}/key{key}"), 200 << 10));
        }
        for key in 0..keys / 3 {
            apply(delete(GROUP, &format!("round{round}/key{key}")));
        }
    }
    let free = disk.space().unwrap().free;
    assert!(free > 128 << 20, "{free} bytes are free");
    node.engine.stop();
}

#[test]
fn a_withdrawn_proposal_is_not_proposed() {
    let node = Node::start();
    let shard = node.lead(GROUP, 1);
    let propose = |claim: CancelFlag| {
        let (answer, answered) = oneshot::channel();
        let payload = put(GROUP, "key", 1);
        node.engine
            .propose(Proposal {
                group: GROUP,
                payload,
                write: None,
                after: Default::default(),
                ack: AckPolicy::Quorum,
                reply: answer,
                cancel: claim,
            })
            .unwrap();
        answered.blocking_recv()
    };
    let applied = || match propose(CancelFlag::default()) {
        Ok(ProposalOutcome::Applied { at, .. }) => at.index,
        other => panic!("not applied: {other:?}"),
    };
    let before = applied();
    let withdrawn = CancelFlag::default();
    assert!(withdrawn.try_claim(), "it is withdrawn before it is proposed");
    assert!(propose(withdrawn).is_err(), "it has no answer");
    assert_eq!(applied(), Index(before.0 + 1), "it took no place in the log");
    assert!(shard.is_serving());
    let taken = CancelFlag::default();
    assert_matches!(propose(taken.clone()), Ok(ProposalOutcome::Applied { .. }));
    assert!(!taken.try_claim(), "what was proposed cannot be withdrawn");
    node.engine.stop();
}

#[test]
fn writes_wait_for_those_before_them_where_processors_are_short_and_not_for_ever() {
    let node = Node::start();
    let (stuck, other) = (GROUP, GroupId(2));
    node.lead(stuck, 3);
    node.lead(other, 1);
    let write = |group| node.propose(group, put(group, "key", 1));
    let written = |group| {
        let answer = write(group).blocking_recv();
        assert_matches!(answer, Ok(ProposalOutcome::Applied { .. }));
    };
    written(stuck);
    node.silence(stuck);
    // As if each thread that gives way were away for a second.
    (0..100).for_each(|_| node.engine.cpu_pressure.observe(1_000_000));
    // The delay counts from this write, however late the next one is proposed.
    let began = Instant::now();
    let stays = write(stuck);
    let is_third = |envelope: &Envelope| match &envelope.message {
        Message::Append { entries, .. } => entries.iter().any(|entry| entry.index == Index(3)),
        _ => false,
    };
    while !node.has_sent(|envelope| envelope.group == stuck && is_third(envelope)) {
        std::thread::yield_now();
    }
    written(other);
    assert!(began.elapsed() >= TICK / 2, "it did not wait");
    drop(stays);
    node.engine.stop();
}
