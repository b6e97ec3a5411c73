//! How long a lease is known to last.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_proto::v1::Reason;
use tokio::sync::Notify;

use crate::attempt::AttemptError;
use crate::error::Error;

/// A lease counts as lost 1/N of its TTL early, which allows for clock error.
const MARGIN_DIVISOR: u32 = 10;

/// The local view of a lease. Readers check the clock themselves, so they notice a loss even if the
/// renewing task is starved.
#[derive(Debug)]
pub(crate) struct Validity {
    pub id: u64,
    pub ttl: Duration,
    state: Mutex<State>,
    ended: Notify,
}

#[derive(Debug)]
struct State {
    /// When the last confirmed renewal was sent. The cluster counts from a later instant.
    renewed: Instant,
    has_ended: bool,
    last_failure: Option<String>,
}

impl Validity {
    pub fn new(id: u64, ttl: Duration, sent: Instant) -> Validity {
        let state = State { renewed: sent, has_ended: false, last_failure: None };
        Validity { id, ttl, state: Mutex::new(state), ended: Notify::new() }
    }

    /// Returns the time until the lease is lost. Once it is zero, it stays zero.
    pub fn remaining(&self) -> Duration {
        self.remaining_in(&self.state.lock())
    }

    /// Returns whether the lease was revoked or reported as ended.
    pub fn has_ended(&self) -> bool {
        self.state.lock().has_ended
    }

    pub fn confirm(&self, sent: Instant) {
        let mut state = self.state.lock();
        if !self.remaining_in(&state).is_zero() {
            state.renewed = state.renewed.max(sent);
            state.last_failure = None;
        }
    }

    pub fn record_failure(&self, message: &str) {
        self.state.lock().last_failure = Some(message.to_owned());
    }

    pub fn end(&self) {
        self.state.lock().has_ended = true;
        self.ended.notify_waiters();
    }

    /// Waits until the lease is lost, and returns the cause.
    pub async fn lost(&self) -> Error {
        loop {
            let ended = self.ended.notified();
            match self.remaining() {
                Duration::ZERO => break,
                remaining => _ = tokio::time::timeout(remaining, ended).await,
            }
        }
        let state = self.state.lock();
        if state.has_ended {
            return ended_error(self.id);
        }
        unconfirmed_error(self.id, state.last_failure.as_deref().unwrap_or("no response arrived"))
    }

    fn remaining_in(&self, state: &State) -> Duration {
        match state.has_ended {
            true => Duration::ZERO,
            false => (self.ttl - self.ttl / MARGIN_DIVISOR).saturating_sub(state.renewed.elapsed()),
        }
    }
}

pub(crate) fn ended_error(id: u64) -> Error {
    let message = format!("lease {id} has ended or never existed");
    AttemptError::local(Reason::NoLease, message).into_error("")
}

pub(crate) fn unconfirmed_error(id: u64, cause: &str) -> Error {
    AttemptError::unreachable(format!("lease {id} was not renewed in time: {cause}")).into_error("")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_is_lost_before_its_ttl_and_a_late_renewal_does_not_revive_it() {
        let now = Instant::now();
        let validity = Validity::new(1, Duration::from_secs(10), now - Duration::from_secs(9));
        validity.confirm(now);
        assert_eq!(validity.remaining(), Duration::ZERO);
    }
}
