//! When each acknowledgement policy responds.

use std::time::Duration;

use quorate_proto::v1::KeyspaceMode;
use quorate_raft::MembershipChange;
use quorate_state_machine::{ModeState, Seal, Watermark};
use tokio::sync::oneshot::error::TryRecvError;

use super::*;
use crate::EarlyAckBudget;

const MAX_LAG: Duration = Duration::from_secs(10);

/// The leader of three voters, whose followers respond only on request.
struct Leader {
    group: Group,
    now: Ticks,
    undelivered: Vec<Envelope>,
    budget: EarlyAckBudget,
    _dir: tempfile::TempDir,
}

impl Leader {
    /// A leader that has committed the start of its term, but not applied it.
    fn elected() -> Self {
        let (dir, now) = (tempfile::tempdir().unwrap(), Ticks(100));
        let (group, budget) = (group(dir.path()), EarlyAckBudget::new(4 << 20));
        let mut leader = Self { group, now, undelivered: Vec::new(), budget, _dir: dir };
        leader.group.raft.election_timeout(now);
        leader.replicate_to(&[2, 3]);
        leader
    }

    fn new() -> Self {
        let mut leader = Self::elected();
        leader.commit_and_apply();
        leader
    }

    /// Syncs the log, and exchanges messages with `nodes` until none is left.
    fn replicate_to(&mut self, nodes: &[u64]) {
        loop {
            self.undelivered.extend(end_iteration(&mut self.group, self.now));
            let next = self.undelivered.iter().position(|it| nodes.contains(&it.to.node.0));
            let Some(next) = next else { return };
            if let Some(reply) = agree(self.undelivered.remove(next), NOW_MS) {
                self.group.raft.step(self.now, reply);
            }
        }
    }

    fn commit_and_apply(&mut self) {
        self.replicate_to(&[2]);
        self.group.raft.on_applied(self.now, self.group.raft.commit());
        self.replicate_to(&[]);
    }

    /// Lets an election timeout pass, during which only `nodes` respond.
    fn time_out(&mut self, nodes: &[u64]) {
        for _ in 0..=Config::default().election_max.0 {
            self.now = self.now.after(Ticks(1));
            self.group.raft.advance(self.now);
            self.replicate_to(nodes);
        }
    }

    fn propose(&mut self, ack: AckPolicy) -> oneshot::Receiver<ProposalOutcome> {
        let (reply, outcome) = oneshot::channel();
        let (payload, cancel) = (Bytes::from_static(b"x"), CancelFlag::default());
        let proposal = Proposal {
            group: GROUP,
            payload,
            write: None,
            after: Default::default(),
            ack,
            reply,
            cancel,
        };
        self.group.propose(self.now, NOW_MS, proposal);
        outcome
    }

    fn propose_to_all(&mut self) -> oneshot::Receiver<u32> {
        let (confirm, confirmed) = oneshot::channel();
        self.propose(AckPolicy::All { confirm, is_replay: false });
        confirmed
    }

    /// Whether a write of `bytes` is acknowledged without any follower.
    fn answers_early(&mut self, bytes: usize) -> bool {
        let early = self.budget.reserve(bytes, MAX_LAG).unwrap();
        let mut outcome = self.propose(AckPolicy::Leader(early));
        self.group.send_acks();
        assert!(outcome.try_recv().is_err(), "the leader has not synced it");
        self.replicate_to(&[]);
        matches!(outcome.try_recv(), Ok(ProposalOutcome::Synced { voters: 3, .. }))
    }
}

#[test]
fn ack_all_keeps_waiting_for_a_voter_that_falls_silent() {
    let mut leader = Leader::new();
    let mut confirmed = leader.propose_to_all();
    leader.time_out(&[2]);
    assert_eq!(confirmed.try_recv(), Err(TryRecvError::Empty));

    let last = leader.group.raft.status().last;
    let ack = AckPolicy::All { confirm: oneshot::channel().0, is_replay: false };
    let outcome = leader.propose(ack).try_recv();
    let Ok(ProposalOutcome::Rejected(rejection)) = outcome else { panic!("{outcome:?}") };
    assert_eq!(rejection, ProposalRejection::VoterUnavailable(replica(3).node));
    assert_eq!(leader.group.raft.status().last, last);

    leader.replicate_to(&[3]);
    assert_eq!(confirmed.try_recv(), Ok(3));
}

#[test]
fn ack_all_needs_both_halves_of_a_joint_configuration_and_no_learner() {
    let mut leader = Leader::new();
    let add = MembershipChange { add: vec![replica(4), replica(5)], ..Default::default() };
    leader.group.raft.change_membership(leader.now, &add).unwrap();
    let mut confirmed = leader.propose_to_all();
    leader.replicate_to(&[2, 4]);
    let (promote, remove) = (vec![replica(4).id], vec![replica(3).id]);
    let swap = MembershipChange { promote, remove, ..Default::default() };
    leader.group.raft.change_membership(leader.now, &swap).unwrap();
    leader.replicate_to(&[]);
    assert_eq!(confirmed.try_recv(), Err(TryRecvError::Empty), "the outgoing voter lacks it");
    leader.replicate_to(&[3]);
    assert_eq!(confirmed.try_recv(), Ok(4));
}

#[test]
fn abandoned_and_deposed_waiters_are_dropped() {
    let mut leader = Leader::new();
    drop(leader.propose_to_all());
    leader.replicate_to(&[2]);
    assert!(leader.group.acks.is_empty());

    let mut confirmed = leader.propose_to_all();
    assert!(leader.answers_early(1));
    leader.time_out(&[]);
    assert_eq!(confirmed.try_recv(), Err(TryRecvError::Closed));
    assert!(!leader.budget.is_in_use());
}

#[test]
fn no_early_answer_follows_a_proposed_seal() {
    let mut leader = Leader::new();
    assert!(leader.answers_early(1));
    leader.propose(AckPolicy::Barrier);
    let at = leader.group.raft.status().last;
    assert!(!leader.answers_early(1), "proposed");
    leader.replicate_to(&[2]);
    assert!(!leader.answers_early(1), "committed");
    leader.group.shard.set_seal(Some(Seal { at, log_time: 0 }));
    leader.commit_and_apply();
    assert!(!leader.answers_early(1), "applied");
}

#[test]
fn only_an_active_shard_answers_early() {
    let mut leader = Leader::new();
    for (epoch, mode) in [(1, KeyspaceMode::ReadOnly), (2, KeyspaceMode::Active)] {
        let state = ModeState { mode, epoch, round: 0 };
        leader.group.shard.set_watermark(Watermark { mode: state, ..Watermark::default() });
        assert_eq!(leader.answers_early(1), mode == KeyspaceMode::Active);
    }
}

#[test]
fn a_new_leader_answers_early_only_after_applying_its_predecessors_log() {
    let mut leader = Leader::elected();
    assert!(!leader.answers_early(1));
    leader.commit_and_apply();
    assert!(leader.answers_early(1));
}

#[test]
fn early_answers_stop_when_the_oldest_uncommitted_write_reaches_the_lag() {
    let mut leader = Leader::new();
    assert!(leader.answers_early(1));
    leader.group.waiting.values_mut().for_each(|waiting| waiting.proposed -= MAX_LAG);
    assert!(!leader.answers_early(1));
    leader.replicate_to(&[2]);
    assert!(leader.answers_early(1));
}

#[test]
fn early_writes_hold_memory_until_they_are_applied() {
    let mut leader = Leader::new();
    assert_eq!([1 << 20; 3].map(|bytes| leader.answers_early(bytes)), [true, true, false]);
    leader.replicate_to(&[2]);
    assert!(leader.budget.reserve(2 << 20, MAX_LAG).is_none());
    leader.commit_and_apply();
    assert!(!leader.budget.is_in_use());
    assert!(leader.answers_early(1 << 20));
}
