//! Executes a replica move on the group's leader.
//!
//! Each step is derived from the current membership, so a new leader can resume a move at any
//! point.

use quorate_raft::{
    ChangeError, MembershipChange, ProgressKind, Raft, Replica, ReplicaId, Term, Ticks,
};

/// The membership change for one move, taken from a map that was read during this leader's term.
#[derive(Clone, Copy, Debug)]
pub struct ChangeReplicas {
    /// The leader's term.
    pub term: Term,
    /// The epoch of that map.
    pub map_epoch: u64,
    /// The replica to add.
    pub add: Option<Replica>,
    /// Whether `add` is a read replica, which stays a learner.
    pub reader: bool,
    /// The replica to remove.
    pub remove: Option<ReplicaId>,
    /// Whether to roll the move back, unless the voters have already changed.
    pub cancelled: bool,
}

/// The status of a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeReplicasStatus {
    /// The request is stale: this replica does not lead in that term, or has seen a newer map.
    Stale,
    /// The learner has not caught up.
    Copying,
    /// A membership change or leadership transfer is in progress.
    Switching,
    /// The change is invalid, or the new voters would have no reachable majority.
    Blocked,
    /// The new members are committed.
    Done,
    /// The move was rolled back, provided that this replica is still the leader.
    RolledBack,
}

impl ChangeReplicas {
    /// Takes the next step. `newest` is the epoch of the newest map that this replica has acted on.
    pub fn step(&self, raft: &mut Raft, newest: &mut u64, now: Ticks) -> ChangeReplicasStatus {
        if !raft.is_leader() || raft.term() != self.term || self.map_epoch < *newest {
            return ChangeReplicasStatus::Stale;
        }
        *newest = self.map_epoch;
        let mut change = MembershipChange::default();
        // An empty change succeeds only if the current membership is committed.
        if raft.membership().is_joint() || raft.change_membership(now, &change).is_err() {
            return ChangeReplicasStatus::Switching;
        }
        let members = raft.membership();
        let is_added = |new: Replica| match self.reader {
            // A reader that has replaced another is not rolled back.
            true if self.cancelled => self.remove.is_some() && members.contains(new.id),
            true => members.contains(new.id) && raft.has_caught_up(new.id),
            false => members.is_voter(new.id),
        };
        if self.add.is_none_or(is_added) && self.remove.is_none_or(|old| !members.contains(old)) {
            return ChangeReplicasStatus::Done;
        }
        match (self.cancelled, self.add) {
            (true, Some(new)) if members.contains(new.id) => change.remove.push(new.id),
            (true, _) => return ChangeReplicasStatus::RolledBack,
            (false, Some(new)) if !members.contains(new.id) => change.add.push(new),
            (false, _) => return self.switch(raft, now),
        }
        begin(raft, &change, now)
    }

    /// Swaps the replicas, if the resulting voters have a healthy majority.
    fn switch(&self, raft: &mut Raft, now: Ticks) -> ChangeReplicasStatus {
        let (me, mut others) = (raft.me().id, raft.status().progress);
        others.retain(|it| it.active && it.state == ProgressKind::Replicate);
        let follows = |id: ReplicaId| id == me || others.iter().any(|it| it.replica == id);
        let new = self.add.map(|new| new.id);
        // Finish catching up before any transfer. Only this leader retains the log since the
        // snapshot, so another would have to send a new one.
        if !new.is_none_or(|new| follows(new) && raft.has_caught_up(new)) {
            return ChangeReplicasStatus::Copying;
        }
        let promoted = new.filter(|_| !self.reader);
        let old = raft.membership().incoming();
        let voters = || old.iter().copied().chain(promoted).filter(|id| Some(*id) != self.remove);
        if voters().filter(|id| follows(*id)).count() * 2 <= voters().count() {
            return ChangeReplicasStatus::Blocked;
        }
        // A leader that is being removed transfers first, so that it can redirect clients as a
        // follower.
        let transferees =
            others.iter().filter(|it| old.contains(&it.replica) && self.remove == Some(me));
        if let Some(transferee) = transferees.max_by_key(|it| it.matched)
            && raft.transfer_leader(now, transferee.replica).is_ok()
        {
            return ChangeReplicasStatus::Switching;
        }
        let (promote, remove) = (Vec::from_iter(promoted), Vec::from_iter(self.remove));
        begin(raft, &MembershipChange { promote, remove, ..MembershipChange::default() }, now)
    }
}

fn begin(raft: &mut Raft, change: &MembershipChange, now: Ticks) -> ChangeReplicasStatus {
    match raft.change_membership(now, change) {
        Err(ChangeError::Silent(_) | ChangeError::Behind { .. }) => ChangeReplicasStatus::Copying,
        Err(ChangeError::Misfit(_)) => ChangeReplicasStatus::Blocked,
        Ok(_) | Err(_) => ChangeReplicasStatus::Switching,
    }
}
