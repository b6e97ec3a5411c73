//! When to repeat a call to a shard.

use std::time::Duration;

use quorate_proto::v1::{Failure, Outcome, Reason};
use quorate_raft::GroupId;
use tokio::time::{Instant, timeout};

use crate::context::RequestContext;
use crate::node_context::NodeContext;
use crate::outcome::retry_after;
use crate::routing::{LEADER_TIMEOUT, RETRY_DELAY, election_allowance, route_changed};

/// The delay of a write while the local voter knows no leader. The election ends it, so it only has
/// to notice a cut link.
const ELECTION_DELAY: Duration = Duration::from_millis(500);

/// The failed attempts of one call.
#[derive(Clone, Copy, Debug)]
pub struct Retry {
    is_idempotent: bool,
    failures: u32,
    /// After this, the client is better off trying another node.
    until: Option<Instant>,
}

impl Retry {
    /// For a call that is safe to repeat. It may wait long, so its time counts from its first
    /// failure.
    #[must_use]
    pub fn idempotent() -> Self {
        Self { is_idempotent: true, failures: 0, until: None }
    }

    /// For a write that looks for a leader `until` then. It is repeated only if it was certainly
    /// not applied, and not if it was shed.
    #[must_use]
    pub fn at_most_once(until: Instant) -> Self {
        Self { is_idempotent: false, failures: 0, until: Some(until) }
    }

    /// Does not count the attempt that began at `started`, because a leader may have throttled it.
    pub fn discount(&mut self, started: Instant) {
        self.until = self.until.map(|until| until + started.elapsed());
    }

    /// Continues the attempts at least `until` then.
    pub(crate) fn extend(&mut self, until: Instant) {
        self.until = self.until.max(Some(until));
    }

    /// Whether no attempt has failed yet.
    #[must_use]
    pub fn is_first(&self) -> bool {
        self.failures == 0
    }

    /// Waits for the next attempt. A new map or a new leader of the failure's shard ends the wait.
    ///
    /// # Errors
    /// The failure to report, if another attempt is unsafe, cannot help or has no time.
    pub async fn pause(
        &mut self,
        node_ctx: &NodeContext,
        context: &RequestContext,
        failure: Failure,
    ) -> Result<(), Failure> {
        // Subscribed first, so that no election can end unnoticed after the check below.
        let changed = route_changed(node_ctx, GroupId(failure.shard));
        let voter = node_ctx.engine.shards().get(GroupId(failure.shard)).map(|it| it.leadership());
        let is_electing = voter.is_some_and(|it| !it.is_non_voter && it.leader.is_none());
        let delay = self.delay(context, failure, election_allowance(node_ctx), is_electing)?;
        if !delay.is_zero() {
            let _ = timeout(delay, changed).await;
        }
        Ok(())
    }

    /// Returns the longest delay before the next attempt.
    fn delay(
        &mut self,
        context: &RequestContext,
        failure: Failure,
        allowance: Duration,
        is_electing: bool,
    ) -> Result<Duration, Failure> {
        let is_shed = matches!(failure.reason(), Reason::Overloaded | Reason::NoQuorum);
        if !self.is_idempotent && (is_shed || failure.outcome() != Outcome::NotApplied) {
            return Err(failure);
        }
        let (shard, now) = (failure.shard, Instant::now());
        let failure = transient(failure)?;
        let until = context.deadline.min(*self.until.get_or_insert(now + LEADER_TIMEOUT));
        // The allowance leaves time to commit.
        let left = until.max(context.queue_deadline().min(until + allowance)) - now;
        if left <= RETRY_DELAY {
            let reason = if self.is_idempotent { failure.reason() } else { Reason::NoLeader };
            return Err(retry_after(
                Failure { shard, ..Failure::of(reason, failure.message) },
                100,
            ));
        }
        self.failures += 1;
        Ok(match self.failures {
            // The first failure usually names the leader.
            1 => Duration::ZERO,
            _ if is_electing && !self.is_idempotent => ELECTION_DELAY.min(left - RETRY_DELAY),
            _ => RETRY_DELAY,
        })
    }
}

/// Returns what to report if the failure of a call that is safe to repeat lasts.
///
/// # Errors
/// The failure itself, if no other attempt can help.
pub fn transient(failure: Failure) -> Result<Failure, Failure> {
    match failure.reason() {
        Reason::NoLeader | Reason::Overloaded | Reason::KeyLocked | Reason::NoQuorum => Ok(failure),
        // These describe another node or an inner request, not the client's.
        Reason::WrongShard
        | Reason::Starting
        | Reason::Draining
        | Reason::StorageFailed
        | Reason::ReplicaDamaged
        | Reason::ReadTimeout
        | Reason::OutcomeUnknown => Ok(Failure::of(Reason::NoLeader, failure.message)),
        _ => Err(failure),
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{advance, sleep};

    use super::*;
    use crate::routing::not_led;

    fn once() -> Retry {
        Retry::at_most_once(Instant::now() + LEADER_TIMEOUT)
    }

    /// Returns how long a failure is retried, and what is then reported.
    async fn give_up_after(
        mut retry: Retry,
        reason: Reason,
        allowance: Duration,
    ) -> (Duration, Reason, Outcome) {
        let context = RequestContext::internal();
        loop {
            match retry.delay(&context, Failure::of(reason, "why"), allowance, false) {
                Ok(delay) => sleep(delay).await,
                Err(it) => return (context.started.elapsed(), it.reason(), it.outcome()),
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_is_repeated_only_if_it_was_certainly_not_applied() {
        let give_up = |retry, reason| give_up_after(retry, reason, Duration::ZERO);
        let (never, long) = (Duration::ZERO, LEADER_TIMEOUT - RETRY_DELAY);
        let unavailable = (long, Reason::NoLeader, Outcome::NotApplied);
        for reason in [Reason::NoLeader, Reason::WrongShard, Reason::Draining] {
            assert_eq!(give_up(once(), reason).await, unavailable);
        }
        let unknown = (never, Reason::OutcomeUnknown, Outcome::Unknown);
        assert_eq!(give_up(once(), Reason::OutcomeUnknown).await, unknown);
        assert_eq!(give_up(Retry::idempotent(), Reason::OutcomeUnknown).await, unavailable);
        assert_eq!(give_up(once(), Reason::Overloaded).await.0, never);
        assert_eq!(give_up(Retry::idempotent(), Reason::Overloaded).await.0, long);
        assert_eq!(give_up(Retry::idempotent(), Reason::NoLease).await.0, never);
        let allowance = RETRY_DELAY * 10;
        assert_eq!(give_up_after(once(), Reason::NoLeader, allowance).await.0, long + allowance);
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_does_not_poll_during_an_election() {
        let (context, mut retry, mut attempts) = (RequestContext::internal(), once(), 0);
        while let Ok(delay) = retry.delay(&context, not_led(GroupId(1)), Duration::ZERO, true) {
            attempts += 1;
            sleep(delay).await;
        }
        assert_eq!((attempts, context.started.elapsed()), (6, LEADER_TIMEOUT - RETRY_DELAY));
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_that_leaders_have_throttled_still_waits_for_the_next_leader() {
        let (context, mut retry) = (RequestContext::untimed(), once());
        for _ in 0..3 {
            let started = Instant::now();
            advance(2 * LEADER_TIMEOUT).await;
            retry.discount(started);
            retry
                .delay(&context, not_led(GroupId(1)), Duration::ZERO, false)
                .expect("another attempt");
        }
    }
}
