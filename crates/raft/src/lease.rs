//! Leader leases (Raft thesis §6.4.1).
//!
//! Each follower promises not to vote for a while, and no other leader can be elected until a
//! quorum's promises expire. The follower counts from when it receives the leader's message, and
//! the leader from when it sent it. The lease therefore expires first, unless clock drift exceeds
//! [`crate::Config::lease_drift`].

use crate::message::Timing;
use crate::quorum;
use crate::raft::Raft;
use crate::role::Role;
use crate::types::Ticks;

/// The maximum error, in ticks, from rounding two clocks to whole ticks.
const ROUNDING: u64 = 2;

/// Returns how much of a promise the leader may rely on, given a clock drift of up to `drift`
/// thousandths.
pub(crate) fn lease_duration(promise: Ticks, drift: u64) -> Ticks {
    let kept = 1_000_u64.saturating_sub(drift);
    Ticks((promise.0.saturating_mul(kept) / 1_000).saturating_sub(ROUNDING))
}

impl Raft {
    /// Builds the timing of a response to the leader, with a promise if leases are enabled.
    pub(crate) fn reply_with_promise(&mut self, request: &Timing) -> Timing {
        let timing = self.reply_timing(request);
        if self.config.lease_drift.is_none() {
            return timing;
        }
        let promise = self.config.election_min;
        self.promised = self.promised.max(self.now.after(promise));
        Timing { promise, ..timing }
    }

    /// Whether a promise not to vote is in effect. Only a leadership transfer overrides it, after
    /// which the old leader serves no lease reads.
    pub(crate) fn has_promised(&self) -> bool {
        self.now < self.promised
    }

    /// Whether this leader holds a lease and its commit index is up to date.
    pub(crate) fn holds_lease(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        if self.config.lease_drift.is_none()
            || leader.lease_revoked
            || self.commit < leader.term_start
        {
            return false;
        }
        let until = quorum::reached(self.members.current(), |voter| {
            // A leader steps down before it votes for another replica.
            if voter == self.me.id {
                return u64::MAX;
            }
            leader.progress.get(&voter).map_or(0, |progress| progress.promised.0)
        });
        self.now < Ticks(until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_ends_before_its_promises() {
        assert_eq!(lease_duration(Ticks(60), 10), Ticks(57));
        assert_eq!(lease_duration(Ticks(60), 0), Ticks(58));
        assert_eq!(lease_duration(Ticks(60), 5_000), Ticks(0), "no clock is that bad");
        assert_eq!(lease_duration(Ticks(1), 0), Ticks(0));
    }
}
