//! Limits on *streams*: watches and other requests that may stay open indefinitely.
//!
//! Streams may use all of a configured limit. Short requests have a reserve on top of it, both of
//! connections and within each connection, so streams cannot lock them out.

use std::sync::atomic::Ordering;

use quorate_config::Key;
use quorate_proto::method::{Method, MethodClass};
use quorate_proto::v1::Failure;

use super::{ConnectionLimiter, ConnectionSlot, PENDING_MAX, RequestGuard, over_limit};

/// The most clients beyond a listener's limit. They use the open files of pending connections.
pub(super) const RESERVE_MAX: usize = PENDING_MAX / 2;

/// The only stream that is not in the method tables.
pub(crate) const HEALTH_WATCH: &str = "/grpc.health.v1.Health/Watch";

/// Returns whether a method is a stream. A Pipeline is not, because it carries short requests.
pub(crate) fn is_stream(method: Method) -> bool {
    method.class() == MethodClass::LongPoll
        || matches!(method, Method::Watch | Method::AwaitThreshold)
        || quorate_etcd::is_streaming(method)
        || quorate_etcd::is_long_lived(method)
}

/// Returns the HTTP/2 limit of a connection that may have `calls_max` streams.
pub(crate) fn with_reserve(calls_max: u32) -> u32 {
    calls_max + calls_max.div_ceil(4)
}

impl ConnectionLimiter {
    /// Returns the current number of client slots.
    pub(super) fn clients_max(&self) -> usize {
        self.limits.clients + self.streaming.load(Ordering::Relaxed).min(RESERVE_MAX)
    }

    /// Returns the current limit on pending connections.
    pub(crate) fn pending_max(&self) -> usize {
        PENDING_MAX - self.clients.lock().len().saturating_sub(self.limits.clients)
    }
}

impl ConnectionSlot {
    /// Returns the number of requests in flight that are not streams.
    pub(crate) fn short_calls(&self) -> usize {
        let activity = self.activity.lock();
        activity.calls - activity.streams
    }
}

impl RequestGuard {
    /// Counts the request as one of at most `streams_max` streams of its connection.
    ///
    /// # Errors
    /// `OVERLOADED` if the connection or the listener has reached its limit.
    pub(crate) fn count_as_stream(&mut self, streams_max: usize) -> Result<(), Failure> {
        let (limiter, mut activity) = (&self.slot.limiter, self.slot.activity.lock());
        if activity.streams >= streams_max {
            let key = Key::MaxCallsPerConnection;
            let message = format!(
                "this connection already has {streams_max} watches and waits; open another, or \
                 raise --{key}"
            );
            return Err(over_limit(message, streams_max, key));
        }
        let (limit, key) = (limiter.limits.clients, limiter.limits.setting);
        let one_more = |count| (count < limit).then_some(count + 1);
        if activity.streams == 0
            && limiter
                .streaming
                .fetch_update(Ordering::Relaxed, Ordering::Relaxed, one_more)
                .is_err()
        {
            let message = format!(
                "this port already has {limit} connections with watches or waits; use another \
                 node, or raise --{key}"
            );
            limiter.refused(&message);
            return Err(over_limit(message, limit, key));
        }
        activity.streams += 1;
        self.is_stream = true;
        Ok(())
    }
}
