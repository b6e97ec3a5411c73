//! Holds proposals until the previous batch commits, while the CPU is saturated.
//!
//! Every batch costs messages, disk syncs and wake-ups on each node regardless of its size, which
//! limits throughput on a busy CPU. An event loop then keeps one batch in flight, and sends the
//! next together with the new commit index.

use quorate_raft::{GroupId, Ticks};

use crate::request::Proposal;

/// The maximum wait for the previous batch, which never commits if a group has no quorum.
const MAX_DELAY_TICKS: u64 = 2;

/// A batch of this size gains nothing by waiting.
const BATCH_BYTES: usize = 1 << 20;

/// Batches the proposals of one event loop.
#[derive(Debug, Default)]
pub(crate) struct ProposalBatcher {
    waiting: Vec<Proposal>,
    waiting_bytes: usize,
    /// Whether a waiting proposal is acknowledged early, and so must not wait for any commit.
    has_early: bool,
    /// Groups of the batch in flight. They are popped from the end as they commit.
    inflight: Vec<GroupId>,
    /// When to stop waiting for the batch in flight.
    until: Ticks,
}

impl ProposalBatcher {
    pub(crate) fn add(&mut self, proposal: Proposal) {
        self.waiting_bytes += proposal.payload.len();
        self.has_early |= proposal.is_early();
        self.waiting.push(proposal);
    }

    /// Takes all waiting proposals, or none if they must keep waiting. If the CPU is `saturated`,
    /// later proposals wait for these. `has_uncommitted` tells whether a group has pending
    /// proposals.
    pub(crate) fn take_batch(
        &mut self,
        now: Ticks,
        saturated: bool,
        has_uncommitted: impl Fn(GroupId) -> bool,
    ) -> Vec<Proposal> {
        while self.inflight.pop_if(|group| now >= self.until || !has_uncommitted(*group)).is_some()
        {
        }
        let may_wait = self.waiting_bytes < BATCH_BYTES && !self.has_early;
        if self.waiting.is_empty() || (self.has_inflight() && may_wait) {
            return Vec::new();
        }
        (self.waiting_bytes, self.has_early) = (0, false);
        if saturated {
            self.until = now.after(Ticks(MAX_DELAY_TICKS));
            self.inflight.extend(self.waiting.iter().map(|proposal| proposal.group));
            self.inflight.sort_unstable();
            self.inflight.dedup();
        }
        std::mem::take(&mut self.waiting)
    }

    /// Whether a batch is in flight, so that new proposals wait.
    pub(crate) fn has_inflight(&self) -> bool {
        !self.inflight.is_empty()
    }

    /// When the wait for the batch in flight times out.
    pub(crate) fn due(&self) -> Option<Ticks> {
        self.has_inflight().then_some(self.until)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use tokio::sync::oneshot;

    use super::*;
    use crate::{AckPolicy, CancelFlag, EarlyAckBudget};

    const ONE: GroupId = GroupId(1);
    const OTHER: GroupId = GroupId(2);

    fn add(batcher: &mut ProposalBatcher, group: GroupId, bytes: usize) {
        add_with(batcher, group, bytes, AckPolicy::Quorum);
    }

    fn add_with(batcher: &mut ProposalBatcher, group: GroupId, bytes: usize, ack: AckPolicy) {
        let (payload, answer) = (Bytes::from(vec![0; bytes]), oneshot::channel().0);
        batcher.add(Proposal {
            group,
            payload,
            write: None,
            after: Default::default(),
            ack,
            reply: answer,
            cancel: CancelFlag::default(),
        });
    }

    /// Returns the groups of the next batch on a saturated CPU.
    fn take_batch(batcher: &mut ProposalBatcher, now: u64, inflight: &[GroupId]) -> Vec<GroupId> {
        let left = batcher.take_batch(Ticks(now), true, |group| inflight.contains(&group));
        left.iter().map(|proposal| proposal.group).collect()
    }

    #[test]
    fn a_batch_leaves_when_the_one_before_it_has_landed_in_all_groups() {
        let mut batcher = ProposalBatcher::default();
        assert_eq!((take_batch(&mut batcher, 5, &[]), batcher.due()), (vec![], None));
        add(&mut batcher, ONE, 1);
        add(&mut batcher, OTHER, 1);
        assert_eq!(take_batch(&mut batcher, 5, &[]), [ONE, OTHER]);
        add(&mut batcher, ONE, 1);
        add(&mut batcher, ONE, 1);
        assert!(take_batch(&mut batcher, 5, &[ONE, OTHER]).is_empty());
        assert!(take_batch(&mut batcher, 6, &[OTHER]).is_empty());
        assert!(batcher.has_inflight());
        assert_eq!(take_batch(&mut batcher, 6, &[]), [ONE, ONE]);
        assert!(take_batch(&mut batcher, 6, &[]).is_empty());
        assert_eq!(batcher.due(), None, "nothing is in flight");
    }

    #[test]
    fn a_batch_that_does_not_land_keeps_others_waiting_for_two_ticks() {
        let mut batcher = ProposalBatcher::default();
        add(&mut batcher, ONE, 1);
        assert_eq!(take_batch(&mut batcher, 5, &[]), [ONE]);
        assert_eq!(batcher.due(), Some(Ticks(7)));
        add(&mut batcher, OTHER, 1);
        assert!(take_batch(&mut batcher, 6, &[ONE]).is_empty());
        assert_eq!(take_batch(&mut batcher, 7, &[ONE]), [OTHER]);
        assert_eq!(batcher.due(), Some(Ticks(9)));
        assert!(take_batch(&mut batcher, 8, &[ONE]).is_empty());
        assert!(!batcher.has_inflight(), "only the last batch is waited for");
    }

    #[test]
    fn a_large_batch_does_not_wait() {
        let mut batcher = ProposalBatcher::default();
        add(&mut batcher, ONE, 1);
        assert_eq!(take_batch(&mut batcher, 5, &[]), [ONE]);
        add(&mut batcher, OTHER, BATCH_BYTES - 1);
        assert!(take_batch(&mut batcher, 5, &[ONE]).is_empty());
        add(&mut batcher, ONE, 1);
        assert_eq!(take_batch(&mut batcher, 5, &[ONE]), [OTHER, ONE]);
        add(&mut batcher, ONE, 1);
        assert!(take_batch(&mut batcher, 5, &[ONE]).is_empty(), "its size is counted anew");
    }

    #[test]
    fn an_early_write_does_not_wait() {
        let mut batcher = ProposalBatcher::default();
        add(&mut batcher, ONE, 1);
        assert_eq!(take_batch(&mut batcher, 5, &[]), [ONE]);
        let early = EarlyAckBudget::new(1 << 20).reserve(1, std::time::Duration::MAX).unwrap();
        add_with(&mut batcher, ONE, 1, AckPolicy::Leader(early));
        assert_eq!(take_batch(&mut batcher, 5, &[ONE]), [ONE]);
        add(&mut batcher, ONE, 1);
        assert!(take_batch(&mut batcher, 5, &[ONE]).is_empty());
    }

    #[test]
    fn nothing_waits_while_there_are_processors() {
        let mut batcher = ProposalBatcher::default();
        for _ in 0..2 {
            add(&mut batcher, ONE, 1);
            assert_eq!(batcher.take_batch(Ticks(5), false, |_| true).len(), 1);
            assert!(!batcher.has_inflight());
        }
    }
}
