//! Per-principal limits on one node: requests per second, bytes per second and requests in flight.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_proto::escape;
use quorate_proto::v1::{Failure, PrincipalLimits, Reason};
use quorate_util::token_bucket::TokenBucket;

/// The retry delay suggested at the in-flight limit.
const IN_FLIGHT_WAIT: Duration = Duration::from_millis(10);

/// A principal's limits and current usage.
#[derive(Debug)]
pub(crate) struct PrincipalQuota {
    limits: PrincipalLimits,
    used: Mutex<QuotaUsage>,
}

#[derive(Debug)]
struct QuotaUsage {
    requests: Option<TokenBucket>,
    bytes: Option<TokenBucket>,
    /// By [`Lifetime`].
    in_flight: [u64; 3],
}

/// The kinds of request to which the in-flight limit applies separately. Otherwise the waiters for
/// a lock could keep its holder from releasing it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lifetime {
    Short,
    Long,
    /// Exempt from the request and byte limits, so that a holder's traffic cannot end its leases.
    Renewal,
}

/// Counts a request as in flight until dropped.
#[derive(Debug)]
pub(crate) struct QuotaPermit(Arc<PrincipalQuota>, Lifetime);

impl PrincipalQuota {
    /// Admits a request, or fails with OVERLOADED and a retry delay.
    pub fn take(
        self: &Arc<Self>,
        who: &str,
        lifetime: Lifetime,
        now: Instant,
    ) -> Result<QuotaPermit, Failure> {
        let mut used = self.used.lock();
        let PrincipalLimits { requests_per_second, bytes_per_second, in_flight } = self.limits;
        let is_metered = lifetime != Lifetime::Renewal;
        let wait = |bucket: &mut Option<TokenBucket>| {
            bucket.as_mut().filter(|_| is_metered)?.time_until(1.0, now)
        };
        let is_full = in_flight > 0 && used.in_flight[lifetime as usize] >= in_flight;
        let counted = match lifetime {
            Lifetime::Short => "requests in flight",
            Lifetime::Long => "watches and waits",
            Lifetime::Renewal => "keep-alives in flight",
        };
        let waits = [
            (wait(&mut used.requests), requests_per_second, "requests a second"),
            (wait(&mut used.bytes), bytes_per_second, "bytes a second"),
            (is_full.then_some(IN_FLIGHT_WAIT), in_flight, counted),
        ];
        if let Some((Some(wait), limit, unit)) = waits.into_iter().max().filter(|it| it.0.is_some())
        {
            drop(used);
            let who = escape::controls(who);
            let message = format!("{who} is at its limit of {limit} {unit} (kvctl user limit)");
            let retry_after = wait.try_into().ok();
            return Err(Failure { limit, retry_after, ..Failure::of(Reason::Overloaded, message) });
        }
        if is_metered {
            used.requests.iter_mut().for_each(|bucket| bucket.take(1.0, now));
        }
        used.in_flight[lifetime as usize] += 1;
        Ok(QuotaPermit(self.clone(), lifetime))
    }

    /// Charges a streamed message, and returns how long the stream must pause. It pauses until the
    /// bucket is half full, so that it does not starve the principal's other requests.
    pub fn pace(&self, bytes: u64, now: Instant) -> Option<Duration> {
        let mut used = self.used.lock();
        let bucket = used.bytes.as_mut()?;
        bucket.take(bytes as f64, now);
        bucket.time_until(self.limits.bytes_per_second as f64 / 2.0, now)
    }
}

impl QuotaPermit {
    /// Charges bytes to the quota. Any excess becomes a debt that delays later requests.
    pub fn charge(&self, bytes: u64, now: Instant) {
        if self.1 == Lifetime::Renewal {
            return;
        }
        self.0.used.lock().bytes.iter_mut().for_each(|bucket| bucket.take(bytes as f64, now));
    }
}

impl Drop for QuotaPermit {
    fn drop(&mut self) {
        self.0.used.lock().in_flight[self.1 as usize] -= 1;
    }
}

/// The quotas of all principals. They are keyed by name, so that neither a new token nor a change
/// to the auth state resets them.
#[derive(Debug, Default)]
pub(crate) struct Quotas(Mutex<HashMap<String, Arc<PrincipalQuota>>>);

impl Quotas {
    /// Returns a principal's quota, or `None` if it is unlimited.
    pub fn of(
        &self,
        principal: &str,
        limits: Option<PrincipalLimits>,
    ) -> Option<Arc<PrincipalQuota>> {
        let limits = limits.filter(|limits| *limits != PrincipalLimits::default())?;
        let mut all = self.0.lock();
        if let Some(known) = all.get(principal).filter(|known| known.limits == limits) {
            return Some(known.clone());
        }
        if all.len() == all.capacity() {
            all.retain(|_, quota| Arc::strong_count(quota) > 1);
        }
        let bucket =
            |rate| (rate > 0).then(|| TokenBucket::full(rate as f64, rate as f64, Instant::now()));
        let (requests, bytes) =
            (bucket(limits.requests_per_second), bucket(limits.bytes_per_second));
        let used = Mutex::new(QuotaUsage { requests, bytes, in_flight: [0; 3] });
        let quota = Arc::new(PrincipalQuota { limits, used });
        all.insert(principal.to_owned(), quota.clone());
        Some(quota)
    }
}

#[cfg(test)]
mod tests {
    use super::Lifetime::{Long, Renewal, Short};
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn quota(
        requests_per_second: u64,
        bytes_per_second: u64,
        in_flight: u64,
    ) -> Arc<PrincipalQuota> {
        let limits = PrincipalLimits { requests_per_second, bytes_per_second, in_flight };
        Quotas::default().of("ada", Some(limits)).unwrap()
    }

    #[test]
    fn ten_times_the_share_gets_the_share() {
        let (quota, start) = (quota(100, 0, 0), Instant::now());
        let at = |tick| start + Duration::from_millis(tick);
        let taken = (0..10_000).filter(|tick| quota.take("ada", Short, at(*tick)).is_ok()).count();
        assert!((1_095..=1_100).contains(&taken), "ten seconds and one burst: {taken}");
    }

    #[test]
    fn a_large_answer_is_paid_by_waiting() {
        let (quota, now) = (quota(0, 1_000, 0), Instant::now());
        quota.take("ada", Short, now).unwrap().charge(3_999, now);
        let refused = quota.take("ada", Short, now).unwrap_err();
        assert_eq!(refused.retry_after, (3 * SECOND).try_into().ok());
        assert!(refused.message.contains("1000 bytes a second"), "{refused:?}");
        assert!(quota.take("ada", Short, now + 3 * SECOND).is_ok());
    }

    #[test]
    fn a_call_that_ends_leaves_its_place() {
        let (quota, now) = (quota(0, 0, 1), Instant::now());
        let first = quota.take("ada", Short, now).unwrap();
        assert_eq!(quota.take("ada", Short, now).unwrap_err().reason(), Reason::Overloaded);
        drop(first);
        assert!(quota.take("ada", Short, now).is_ok());
    }

    #[test]
    fn long_lived_requests_have_their_own_places() {
        let (quota, now) = (quota(0, 0, 1), Instant::now());
        let _watch = quota.take("ada", Long, now).unwrap();
        let refused = quota.take("ada", Long, now).unwrap_err();
        assert!(refused.message.contains("1 watches and waits"), "{refused:?}");
        assert!(quota.take("ada", Short, now).is_ok());
    }

    #[test]
    fn renewals_are_limited_only_by_their_own_places() {
        let (quota, now) = (quota(1, 1_000, 1), Instant::now());
        quota.take("ada", Renewal, now).unwrap().charge(5_000, now);
        let request = quota.take("ada", Short, now).unwrap();
        request.charge(5_000, now);
        let _renewal = quota.take("ada", Renewal, now).unwrap();
        let refused = quota.take("ada", Renewal, now).unwrap_err();
        assert!(refused.message.contains("1 keep-alives in flight"), "{refused:?}");
    }

    #[test]
    fn a_stream_keeps_to_the_byte_limit_and_leaves_room_for_requests() {
        let (quota, start) = (quota(0, 1_000, 0), Instant::now());
        let mut now = start;
        for _ in 0..42 {
            let pause = quota.pace(250, now).unwrap_or_default();
            assert!(quota.take("ada", Short, now).is_ok());
            now += pause;
        }
        assert_eq!(now - start, 10 * SECOND);
    }
}
