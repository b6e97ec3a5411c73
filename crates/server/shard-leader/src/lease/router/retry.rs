//! When to repeat a call to a shard. Every call is safe to repeat.

use quorate_proto::v1::{Failure, Reason};
use quorate_router::context::RequestContext;
use quorate_router::outcome::retry_after;
use quorate_router::routing::{LEADER_TIMEOUT, RETRY_DELAY};
use tokio::time::{Instant, sleep};

/// The failed attempts of one call.
#[derive(Clone, Copy, Default)]
pub(super) struct Retry {
    pub count: u32,
    /// After this, the client is better off trying another node.
    until: Option<Instant>,
}

impl Retry {
    /// Waits for the next attempt, or returns the failure to report.
    pub async fn pause(
        &mut self,
        context: &RequestContext,
        failure: Failure,
    ) -> Result<(), Failure> {
        let reason = match failure.reason() {
            reason @ (Reason::Overloaded | Reason::KeyLocked | Reason::NoQuorum) => reason,
            // These describe another node or an inner request, not the client's.
            Reason::NoLeader
            | Reason::WrongShard
            | Reason::Starting
            | Reason::Draining
            | Reason::StorageFailed
            | Reason::ReplicaDamaged
            | Reason::ReadTimeout
            | Reason::OutcomeUnknown => Reason::NoLeader,
            _ => return Err(failure),
        };
        let now = Instant::now();
        if now + RETRY_DELAY
            >= context.deadline.min(*self.until.get_or_insert(now + LEADER_TIMEOUT))
        {
            return Err(retry_after(Failure::of(reason, failure.message), 100));
        }
        // The first failure usually names the leader.
        if self.count > 0 {
            sleep(RETRY_DELAY).await;
        }
        self.count += 1;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1::Outcome;

    use super::*;

    async fn give_up(reason: Reason) -> (u32, Failure) {
        let (mut retry, context) = (Retry::default(), RequestContext::internal());
        loop {
            if let Err(failure) = retry.pause(&context, Failure::of(reason, "why")).await {
                return (retry.count, failure);
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_unanswered_check_leaves_the_write_not_applied() {
        let (retries, failure) = give_up(Reason::ReadTimeout).await;
        assert!(retries > 10);
        assert_eq!((failure.reason(), failure.outcome()), (Reason::NoLeader, Outcome::NotApplied));
        assert_eq!(give_up(Reason::NoLease).await, (0, Failure::of(Reason::NoLease, "why")));
    }
}
