//! When to repeat a call to the leader of a shard.

use std::time::Duration;

use quorate_proto::v1::{Failure, Outcome, Reason};
use tokio::time::{Instant, timeout};

use crate::context::RequestContext;
use crate::outcome::retry_after;
use crate::routing::{LEADER_TIMEOUT, RETRY_DELAY};

/// The failed attempts of one call.
#[derive(Clone, Copy, Debug)]
pub struct Retry {
    is_idempotent: bool,
    failures: u32,
    /// After this, the client is better off trying another node.
    until: Option<Instant>,
    /// How long attempts continue after `until`.
    allowance: Duration,
    /// When the attempt after the last failure was due.
    due: Option<Instant>,
}

impl Retry {
    /// For a call that is safe to repeat. It may wait long, so its time counts from its first
    /// failure.
    #[must_use]
    pub fn idempotent() -> Self {
        Self { is_idempotent: true, failures: 0, until: None, allowance: Duration::ZERO, due: None }
    }

    /// For a write that is repeated only if it was certainly not applied, and not if it was shed.
    /// A leader may throttle it for long, so only the time between attempts counts.
    #[must_use]
    pub fn at_most_once() -> Self {
        Self { is_idempotent: false, ..Self::idempotent() }
    }

    /// Sets the current [`election_allowance`](crate::routing::election_allowance).
    pub fn set_allowance(&mut self, allowance: Duration) {
        self.allowance = allowance;
    }

    /// Whether no attempt has failed yet.
    #[must_use]
    pub fn is_first(&self) -> bool {
        self.failures == 0
    }

    /// Returns the delay before the next attempt.
    fn delay(&mut self, context: &RequestContext, failure: Failure) -> Result<Duration, Failure> {
        let is_shed = matches!(failure.reason(), Reason::Overloaded | Reason::NoQuorum);
        if !self.is_idempotent && (is_shed || failure.outcome() != Outcome::NotApplied) {
            return Err(failure);
        }
        let (failure, now) = (transient(failure)?, Instant::now());
        let until = self.until.get_or_insert(now + LEADER_TIMEOUT);
        if let Some(due) = self.due.filter(|_| !self.is_idempotent) {
            *until += now.saturating_duration_since(due);
        }
        if now + RETRY_DELAY >= context.deadline.min(*until + self.allowance) {
            let reason = if self.is_idempotent { failure.reason() } else { Reason::NoLeader };
            return Err(retry_after(Failure::of(reason, failure.message), 100));
        }
        self.failures += 1;
        // The first failure usually names the leader.
        let delay = if self.failures == 1 { Duration::ZERO } else { RETRY_DELAY };
        self.due = Some(now + delay);
        Ok(delay)
    }

    /// Waits for the next attempt.
    ///
    /// # Errors
    /// The failure to report, if another attempt is unsafe, cannot help or has no time.
    pub async fn pause(
        &mut self,
        context: &RequestContext,
        failure: Failure,
    ) -> Result<(), Failure> {
        self.pause_until(context, failure, std::future::pending()).await
    }

    /// Like [`Self::pause`], but the next attempt is due as soon as `changed` completes.
    ///
    /// # Errors
    /// Those of [`Self::pause`].
    pub async fn pause_until(
        &mut self,
        context: &RequestContext,
        failure: Failure,
        changed: impl Future<Output = ()>,
    ) -> Result<(), Failure> {
        let delay = self.delay(context, failure)?;
        if !delay.is_zero() {
            let _ = timeout(delay, changed).await;
        }
        Ok(())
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
