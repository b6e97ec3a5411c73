//! The requests of the current interval: their number, their latency and the slow ones.

use std::collections::VecDeque;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_metrics::Histogram;
use quorate_multiraft::clock::Clock;
use quorate_proto::code::code_name;
use quorate_proto::duration::std_duration;
use quorate_proto::method::{Method, MethodClass};
use quorate_proto::v1::{ActivityPoint, RequestStage, SlowCall};
use tonic::Code;

use crate::context::RequestContext;

const SLOW_THRESHOLD: Duration = Duration::from_millis(100);
const SLOW_MAX: usize = 64;

/// A request that has ended.
#[derive(Clone, Copy)]
pub struct FinishedRequest<'a> {
    /// Its method.
    pub method: Method,
    /// Its status code.
    pub code: Code,
    /// Its context.
    pub context: &'a RequestContext,
    /// Its keyspace, as the request names it.
    pub keyspace: &'a str,
    /// The user that this node has authenticated; empty = none.
    pub user: &'a str,
}

/// Records the requests for keys. A forwarded one counts at the node that its client called.
pub struct RecentRequests {
    reads: AtomicU64,
    writes: AtomicU64,
    errors: AtomicU64,
    latency: Histogram,
    slow: Mutex<VecDeque<SlowCall>>,
}

impl Default for RecentRequests {
    fn default() -> Self {
        let (reads, writes, errors, slow) = Default::default();
        Self { reads, writes, errors, latency: Histogram::latency(), slow }
    }
}

impl RecentRequests {
    /// Records a finished request.
    pub fn observe(&self, request: FinishedRequest<'_>, took: Duration) {
        let FinishedRequest { method, code, context, .. } = request;
        let count = match (method.class(), method) {
            (MethodClass::KeyWrite, _) => &self.writes,
            (MethodClass::KeyRead, _) | (_, Method::Scan) => &self.reads,
            _ => return,
        };
        if context.caller.is_some() {
            count.fetch_add(1, Relaxed);
            self.latency.observe_duration(took);
            if is_server_error(code) {
                self.errors.fetch_add(1, Relaxed);
            }
        }
        if took >= SLOW_THRESHOLD {
            self.record_slow(request, took);
        }
    }

    /// Keeps the slowest request of each second, so that one stall does not displace all others.
    #[cold]
    fn record_slow(&self, request: FinishedRequest<'_>, took: Duration) {
        let FinishedRequest { method, code, context, keyspace, user } = request;
        let (clock_ms, mut slow) = (Clock.unix_millis(), self.slow.lock());
        if let Some(last) = slow.front().filter(|it| it.clock_ms / 1000 == clock_ms / 1000) {
            if last.took.as_ref().map(std_duration) >= Some(took) {
                return;
            }
            slow.pop_front();
        }
        let stage = |&(name, after): &(&str, Duration)| RequestStage {
            name: name.to_owned(),
            after: after.try_into().ok(),
        };
        slow.truncate(SLOW_MAX - 1);
        slow.push_front(SlowCall {
            clock_ms,
            node_id: 0,
            method: method.name().to_owned(),
            code: code_name(code).to_owned(),
            request_id: context.request_id.clone(),
            took: took.try_into().ok(),
            stages: context.stages.lock().iter().map(stage).collect(),
            keyspace: keyspace.to_owned(),
            user: user.to_owned(),
            trace_id: context.trace_id().unwrap_or_default().to_owned(),
        });
    }

    /// Returns the slow requests, newest first.
    pub fn slow(&self) -> Vec<SlowCall> {
        self.slow.lock().clone().into()
    }

    /// Ends an interval of this length, and returns its rates.
    pub fn take(&self, seconds: f32) -> ActivityPoint {
        let [reads, writes, errors] = [&self.reads, &self.writes, &self.errors]
            .map(|count| count.swap(0, Relaxed) as f32 / seconds);
        let latency_counts = self.latency.take_counts();
        ActivityPoint { reads, writes, errors, latency_counts, nodes: 1, ..Default::default() }
    }
}

fn is_server_error(code: Code) -> bool {
    matches!(
        code,
        Code::Unavailable
            | Code::DeadlineExceeded
            | Code::ResourceExhausted
            | Code::Unknown
            | Code::Internal
            | Code::DataLoss
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_forwarded_request_is_not_counted_again_but_shows_its_stages() {
        let (recent, own) = (RecentRequests::default(), RequestContext::internal());
        let forwarded = RequestContext { caller: None, ..RequestContext::internal() };
        forwarded.record_stage("admitted");
        for (method, code, context, took) in [
            (Method::Put, Code::Unavailable, &forwarded, SLOW_THRESHOLD),
            (Method::Put, Code::Unavailable, &own, Duration::ZERO),
            (Method::Get, Code::PermissionDenied, &own, Duration::ZERO),
        ] {
            let request = FinishedRequest { method, code, context, keyspace: "shop", user: "" };
            recent.observe(request, took);
        }
        let point = recent.take(1.0);
        assert_eq!([point.reads, point.writes, point.errors], [1.0; 3]);
        let [slow] = &recent.slow()[..] else { panic!("{:?}", recent.slow()) };
        assert_eq!(slow.stages[0].name, "admitted");
        assert_eq!(slow.keyspace, "shop");
    }
}
