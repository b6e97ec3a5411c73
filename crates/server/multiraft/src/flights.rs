//! Proposals that wait until those before them are committed.
//!
//! Each batch of proposals costs messages, barriers and wake-ups on every node, however many are in
//! it, and where processors are short that limits the rate. So a loop then has one batch in flight
//! at a time, and the next one leaves when that has landed, together with the news of its commit.

use quorate_raft::{GroupId, Ticks};

use super::request::Proposal;

/// How long others wait for a batch at most: that of a group without a majority does not land.
const FLIGHT_TICKS: u64 = 2;

/// A batch of this size gains nothing by waiting.
const BATCH_BYTES: usize = 1 << 20;

/// The batches of a loop.
#[derive(Debug, Default)]
pub(super) struct Flights {
    waiting: Vec<Proposal>,
    waiting_bytes: usize,
    /// The groups of the last batch while it is waited for. The last of them has not landed.
    flying: Vec<GroupId>,
    /// When the last batch is no longer waited for.
    until: Ticks,
}

impl Flights {
    pub(super) fn add(&mut self, proposal: Proposal) {
        self.waiting_bytes += proposal.payload.len();
        self.waiting.push(proposal);
    }

    /// The proposals that leave now: all that wait, or none. While processors are `short`, others
    /// wait for them. `flies` says whether a group has not committed all that was proposed to it.
    pub(super) fn leave(
        &mut self,
        now: Ticks,
        short: bool,
        flies: impl Fn(GroupId) -> bool,
    ) -> Vec<Proposal> {
        while self.flying.pop_if(|group| now >= self.until || !flies(*group)).is_some() {}
        if self.waiting.is_empty() || (self.are_up() && self.waiting_bytes < BATCH_BYTES) {
            return Vec::new();
        }
        self.waiting_bytes = 0;
        if short {
            self.until = now.after(Ticks(FLIGHT_TICKS));
            self.flying.extend(self.waiting.iter().map(|proposal| proposal.group));
            self.flying.sort_unstable();
            self.flying.dedup();
        }
        std::mem::take(&mut self.waiting)
    }

    /// Whether proposals wait.
    pub(super) fn are_up(&self) -> bool {
        !self.flying.is_empty()
    }

    /// When proposals leave though the last batch has not landed.
    pub(super) fn due(&self) -> Option<Ticks> {
        self.are_up().then_some(self.until)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use tokio::sync::oneshot;

    use super::*;
    use crate::Claim;

    const ONE: GroupId = GroupId(1);
    const OTHER: GroupId = GroupId(2);

    fn add(flights: &mut Flights, group: GroupId, bytes: usize) {
        let (payload, answer) = (Bytes::from(vec![0; bytes]), oneshot::channel().0);
        flights.add(Proposal { group, payload, write: None, answer, claim: Claim::default() });
    }

    /// The groups of what leaves while processors are short.
    fn leave(flights: &mut Flights, now: u64, flying: &[GroupId]) -> Vec<GroupId> {
        let left = flights.leave(Ticks(now), true, |group| flying.contains(&group));
        left.iter().map(|proposal| proposal.group).collect()
    }

    #[test]
    fn a_batch_leaves_when_the_one_before_it_has_landed_in_all_groups() {
        let mut flights = Flights::default();
        assert_eq!((leave(&mut flights, 5, &[]), flights.due()), (vec![], None));
        add(&mut flights, ONE, 1);
        add(&mut flights, OTHER, 1);
        assert_eq!(leave(&mut flights, 5, &[]), [ONE, OTHER]);
        add(&mut flights, ONE, 1);
        add(&mut flights, ONE, 1);
        assert!(leave(&mut flights, 5, &[ONE, OTHER]).is_empty());
        assert!(leave(&mut flights, 6, &[OTHER]).is_empty());
        assert!(flights.are_up());
        assert_eq!(leave(&mut flights, 6, &[]), [ONE, ONE]);
        assert!(leave(&mut flights, 6, &[]).is_empty());
        assert_eq!(flights.due(), None, "nothing is in flight");
    }

    #[test]
    fn a_batch_that_does_not_land_keeps_others_waiting_for_two_ticks() {
        let mut flights = Flights::default();
        add(&mut flights, ONE, 1);
        assert_eq!(leave(&mut flights, 5, &[]), [ONE]);
        assert_eq!(flights.due(), Some(Ticks(7)));
        add(&mut flights, OTHER, 1);
        assert!(leave(&mut flights, 6, &[ONE]).is_empty());
        assert_eq!(leave(&mut flights, 7, &[ONE]), [OTHER]);
        assert_eq!(flights.due(), Some(Ticks(9)));
        assert!(leave(&mut flights, 8, &[ONE]).is_empty());
        assert!(!flights.are_up(), "only the last batch is waited for");
    }

    #[test]
    fn a_large_batch_does_not_wait() {
        let mut flights = Flights::default();
        add(&mut flights, ONE, 1);
        assert_eq!(leave(&mut flights, 5, &[]), [ONE]);
        add(&mut flights, OTHER, BATCH_BYTES - 1);
        assert!(leave(&mut flights, 5, &[ONE]).is_empty());
        add(&mut flights, ONE, 1);
        assert_eq!(leave(&mut flights, 5, &[ONE]), [OTHER, ONE]);
        add(&mut flights, ONE, 1);
        assert!(leave(&mut flights, 5, &[ONE]).is_empty(), "its size is counted anew");
    }

    #[test]
    fn nothing_waits_while_there_are_processors() {
        let mut flights = Flights::default();
        for _ in 0..2 {
            add(&mut flights, ONE, 1);
            assert_eq!(flights.leave(Ticks(5), false, |_| true).len(), 1);
            assert!(!flights.are_up());
        }
    }
}
