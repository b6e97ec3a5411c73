//! A move at the leader of its group: the next step follows from the members alone, so any leader
//! continues where any other has stopped.

use quorate_raft::{
    ChangeError, MembershipChange, ProgressKind, Raft, Replica, ReplicaId, Term, Ticks,
};

/// A move, as the map had it when this replica led already.
#[derive(Clone, Copy, Debug)]
pub struct Reshape {
    /// The term of that leadership.
    pub term: Term,
    /// The epoch of that map.
    pub map_epoch: u64,
    /// The replica that is to vote.
    pub add: Option<Replica>,
    /// The replica that is to go.
    pub remove: Option<ReplicaId>,
    /// Take it back, unless the voters have changed already.
    pub cancelled: bool,
}

/// Where a move stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reshaped {
    /// This replica does not lead in that term, or has seen a newer map.
    Late,
    /// The learner has not caught up.
    Copying,
    /// A change of the members, or of the leader, is not complete.
    Switching,
    /// No majority of the new voters answers: the group would stop.
    Blocked,
    /// The new voters are committed.
    Done,
    /// The old voters are committed without the learner, if this replica still leads.
    Undone,
}

impl Reshape {
    /// Takes the next step. `newest` is the epoch of the newest map that this replica has acted on.
    pub(super) fn step(&self, raft: &mut Raft, newest: &mut u64, now: Ticks) -> Reshaped {
        if !raft.is_leader() || raft.term() != self.term || self.map_epoch < *newest {
            return Reshaped::Late;
        }
        *newest = self.map_epoch;
        let mut change = MembershipChange::default();
        // The core takes a change of nothing only while its members are committed.
        if raft.membership().is_joint() || raft.change_membership(now, &change).is_err() {
            return Reshaped::Switching;
        }
        let members = raft.membership();
        if self.add.is_none_or(|new| members.is_voter(new.id))
            && self.remove.is_none_or(|old| !members.contains(old))
        {
            return Reshaped::Done;
        }
        match (self.cancelled, self.add) {
            (true, Some(new)) if members.contains(new.id) => change.remove.push(new.id),
            (true, _) => return Reshaped::Undone,
            (false, Some(new)) if !members.contains(new.id) => change.add.push(new),
            (false, _) => return self.switch(raft, now),
        }
        begin(raft, &change, now)
    }

    /// Exchanges the voters, if the new ones can serve.
    fn switch(&self, raft: &mut Raft, now: Ticks) -> Reshaped {
        let (me, mut others) = (raft.me().id, raft.status().progress);
        others.retain(|it| it.active && it.state == ProgressKind::Replicate);
        let follows = |id: ReplicaId| id == me || others.iter().any(|it| it.replica == id);
        let new = self.add.map(|new| new.id);
        // Only this leader has kept the log since the snapshot: another one would send a second.
        if !new.is_none_or(|new| follows(new) && raft.has_caught_up(new)) {
            return Reshaped::Copying;
        }
        let old = raft.membership().incoming();
        let voters = || old.iter().copied().chain(new).filter(|id| Some(*id) != self.remove);
        if voters().filter(|id| follows(*id)).count() * 2 <= voters().count() {
            return Reshaped::Blocked;
        }
        // A leader that goes hands over first: as a follower it can tell callers who leads.
        let heirs = others.iter().filter(|it| old.contains(&it.replica) && self.remove == Some(me));
        if let Some(heir) = heirs.max_by_key(|it| it.matched)
            && raft.transfer_leader(now, heir.replica).is_ok()
        {
            return Reshaped::Switching;
        }
        let (promote, remove) = (Vec::from_iter(new), Vec::from_iter(self.remove));
        begin(raft, &MembershipChange { promote, remove, ..MembershipChange::default() }, now)
    }
}

fn begin(raft: &mut Raft, change: &MembershipChange, now: Ticks) -> Reshaped {
    match raft.change_membership(now, change) {
        Err(ChangeError::Silent(_) | ChangeError::Behind { .. }) => Reshaped::Copying,
        Err(ChangeError::Misfit(_)) => Reshaped::Blocked,
        Ok(_) | Err(_) => Reshaped::Switching,
    }
}
