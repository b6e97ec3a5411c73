//! Omits the heartbeats that a follower does not need.
//!
//! Every acknowledged message does the work of a heartbeat: it has restarted the follower's
//! election timer, and its response renews the lease and counts towards the leader's quorum. The
//! next message is needed only within [`crate::Config::heartbeat_gap_max`] of it. A message without
//! a response excuses nothing, so after a loss the heartbeats follow in every interval.

use crate::progress::ProgressState;
use crate::raft::Raft;
use crate::role::Role;
use crate::types::{ReplicaId, Ticks};

/// For how long a follower's heartbeats may be omitted in a row. Drivers sample wall clocks from
/// heartbeats, because the responses to appends wait for the disk.
const OMISSION_MAX: Ticks = Ticks(40);

impl Raft {
    /// Like [`Raft::advance`], but a leader omits the heartbeat to each follower that has recently
    /// acknowledged a message. Such a follower hears from it as often as from the node of a
    /// quiesced leader, and its [`Raft::freshness`] may be as old.
    pub fn advance_sparingly(&mut self, now: Ticks) {
        self.update_time(now);
        let is_due =
            matches!(&self.role, Role::Leader(leader) if self.now >= leader.next_heartbeat);
        if is_due && self.fault.is_none() {
            let omitted = self.omit_heartbeats();
            self.heartbeat(|member| !omitted.contains(&member));
        }
        self.advance(now);
    }

    /// Returns the members that can wait for the heartbeat after the one that is due.
    fn omit_heartbeats(&mut self) -> Vec<ReplicaId> {
        let (now, next) = (self.now, self.next_heartbeat_time());
        let (gap_max, can_quiesce) = (self.config.heartbeat_gap_max(), self.can_quiesce());
        let Role::Leader(leader) = &mut self.role else { return Vec::new() };
        // The heartbeat repeats a read round that may have been lost, or asks to quiesce.
        let is_needed = can_quiesce || leader.reads.len() > 0 || leader.transfer.is_some();
        let mut omitted = Vec::new();
        for progress in leader.progress.values_mut() {
            let since = progress.omitted_since.take().unwrap_or(now);
            let is_steady = matches!(progress.state, ProgressState::Replicate(_))
                && !(progress.installing || progress.quiesced)
                && progress.removal.is_none();
            let can_wait =
                next.since(progress.acked) <= gap_max && next.since(since) <= OMISSION_MAX;
            if is_steady && can_wait && !is_needed {
                progress.omitted_since = Some(since);
                omitted.push(progress.peer.id);
            }
        }
        omitted
    }
}
