//! A listener's page `/metrics`: those series of etcd's standard alerts and dashboard that have an
//! equivalent here, under etcd's names and labels.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use quorate_auth::AccessRule;
use quorate_metrics::prometheus_client::encoding::text::{encode, encode_registry};
use quorate_metrics::prometheus_client::metrics::counter::Counter;
use quorate_metrics::prometheus_client::metrics::family::Family;
use quorate_metrics::prometheus_client::metrics::gauge::Gauge;
use quorate_metrics::prometheus_client::registry::Registry;
use quorate_metrics::{Histogram, process, registered};
use quorate_proto::method::{Method, MethodClass};
use quorate_router::context::RequestContext;
use tokio::time::Instant;
use tonic::Code;

use crate::keyspace::{Keyspace, Messages};
use crate::methods::{self, is_long_lived, is_streaming};
use crate::shards::EtcdShards;

/// Go's names of the status codes, by number.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// How long a scrape of a node without a replica waits for one to name the leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);

type Label = (&'static str, &'static str);
type Latencies<L> = Family<L, Histogram, fn() -> Histogram>;

/// The series that all listeners of a node share.
#[derive(Clone)]
pub struct NodeSeries {
    fsync_seconds: Histogram,
    round_trips: Latencies<[(&'static str, String); 1]>,
}

impl NodeSeries {
    /// Creates the series, given the time of the log's syncs.
    #[must_use]
    pub fn new(fsync_seconds: Histogram) -> Self {
        Self { fsync_seconds, round_trips: Latencies::new_with_constructor(Histogram::latency) }
    }

    /// Records the round-trip time of a probe.
    pub fn observe_round_trip(&self, peer: u64, took: Duration) {
        self.round_trips.get_or_create(&to(peer)).observe_duration(took);
    }

    /// Removes the series of a node that has left the cluster.
    pub fn forget_peer(&self, peer: u64) {
        self.round_trips.remove(&to(peer));
    }
}

/// etcd writes the ids of members in hexadecimal.
fn to(peer: u64) -> [(&'static str, String); 1] {
    [("To", format!("{peer:x}"))]
}

/// The series of one method.
struct MethodSeries {
    started: Counter,
    handled: [Counter; CODES.len()],
    /// Absent if the method waits for other clients, or reads the whole keyspace.
    seconds: Option<Histogram>,
}

/// The series of one listener.
pub(crate) struct Exporter {
    registry: Registry,
    /// In the order of [`methods::all`].
    methods: Vec<MethodSeries>,
    failed_proposals: Counter,
    received_bytes: Counter,
    sent_bytes: Counter,
}

impl Exporter {
    pub fn new(node: NodeSeries) -> Self {
        let mut registry = Registry::default();
        let r = &mut registry;
        process::register(r);
        let help = "Time of one sync of the log, which all keyspaces of the node share";
        r.register("etcd_disk_wal_fsync_duration_seconds", help, node.fsync_seconds);
        let help = "Round-trip time of the probes to another node";
        r.register("etcd_network_peer_round_trip_time_seconds", help, node.round_trips);
        let started: Family<[Label; 3], Counter> =
            registered(r, "grpc_server_started", "Calls that have begun", Family::default());
        let handled: Family<[Label; 4], Counter> =
            registered(r, "grpc_server_handled", "Calls that have ended", Family::default());
        let seconds = Latencies::<[Label; 3]>::new_with_constructor(Histogram::latency);
        r.register("grpc_server_handling_seconds", "Time of a short call", seconds.clone());
        // Zeros are exported, or `rate()` would miss the first increment of a series.
        let series = |method: &Method| {
            let [a, b, c] = labels(*method);
            let is_short = !is_streaming(*method) && !is_long_lived(*method);
            MethodSeries {
                started: started.get_or_create_owned(&[a, b, c]),
                handled: CODES
                    .map(|code| handled.get_or_create_owned(&[("grpc_code", code), a, b, c])),
                seconds: is_short.then(|| seconds.get_or_create_owned(&[a, b, c])),
            }
        };
        let failed = "Writes that timed out, found no leader or were abandoned";
        let (received, sent) = ("Bytes of the requests of clients", "Bytes of the responses");
        Self {
            methods: methods::all().iter().map(series).collect(),
            failed_proposals: counter(r, "etcd_server_proposals_failed", failed),
            received_bytes: counter(r, "etcd_network_client_grpc_received_bytes", received),
            sent_bytes: counter(r, "etcd_network_client_grpc_sent_bytes", sent),
            registry,
        }
    }

    fn of(&self, method: Method) -> &MethodSeries {
        &self.methods[method as usize - Method::EtcdRange as usize]
    }

    /// Encodes all series in the OpenMetrics text format.
    pub async fn encode(&self, keyspace: &Keyspace) -> Result<String, fmt::Error> {
        let (mut current, mut text) = (Registry::default(), String::new());
        let has_leader = describe(keyspace, &mut current).await.unwrap_or(false);
        let help = "1 if the node knows a leader of the keyspace";
        gauge(&mut current, "etcd_server_has_leader", help, has_leader.into());
        encode_registry(&mut text, &current)?;
        encode(&mut text, &self.registry)?;
        Ok(text)
    }
}

fn labels(method: Method) -> [Label; 3] {
    let path = AccessRule::of(method).path.trim_start_matches('/');
    let (service, name) = path.split_once('/').unwrap_or_default();
    let kind = match method {
        Method::EtcdSnapshot | Method::EtcdObserve => "server_stream",
        _ if is_streaming(method) => "bidi_stream",
        _ => "unary",
    };
    [("grpc_method", name), ("grpc_service", service), ("grpc_type", kind)]
}

fn counter(r: &mut Registry, name: &str, help: &str) -> Counter {
    registered(r, name, help, Counter::default())
}

fn gauge(r: &mut Registry, name: &str, help: &str, value: u64) {
    let gauge: Gauge = registered(r, name, help, Gauge::default());
    gauge.set(value.try_into().unwrap_or(i64::MAX));
}

/// Adds the series of the keyspace, and returns whether it has a leader.
async fn describe(keyspace: &Keyspace, r: &mut Registry) -> Option<bool> {
    let deadline = Instant::now() + LEADER_TIMEOUT;
    let context = RequestContext { deadline, ..RequestContext::internal() };
    let call = keyspace.begin(keyspace.shards.node_ctx().ok()?, context).await.ok()?;
    let quota = call.node_ctx.map.get()?.proto().keyspace(call.id)?.settings().max_bytes;
    // etcd's alerts divide by it.
    if quota > 0 {
        gauge(r, "etcd_server_quota_backend_bytes", "The quota of the keyspace", quota);
    }
    let local = EtcdShards::local(&call.node_ctx, call.id);
    let Some(shard) = local.filter(|it| it.is_serving() && !it.leadership().is_outside_group())
    else {
        return Some(call.state(true).await.ok()?.leader != 0);
    };
    let bytes = shard.reader.status().counts.bytes;
    for name in ["etcd_mvcc_db_total_size_in_bytes", "etcd_mvcc_db_total_size_in_use_in_bytes"] {
        gauge(r, name, "Bytes that count towards the quota", bytes);
    }
    let (help, changes) =
        ("Times the replica learnt of another leader", &shard.stats.leader_changes);
    counter(r, "etcd_server_leader_changes_seen", help).inc_by(changes.load(Ordering::Relaxed));
    let leadership = shard.leadership();
    gauge(
        r,
        "etcd_server_is_leader",
        "1 if the node leads the keyspace",
        leadership.is_leader.into(),
    );
    Some(leadership.leader.is_some())
}

/// A call in progress. It counts as cancelled if it is dropped before its end.
pub struct CountedCall {
    exporter: Arc<Exporter>,
    method: Method,
    /// `None` once the call has been counted.
    started: Option<Instant>,
}

impl CountedCall {
    pub(crate) fn begin(exporter: Arc<Exporter>, method: Method) -> Self {
        exporter.of(method).started.inc();
        Self { exporter, method, started: Some(Instant::now()) }
    }

    /// Counts the bytes of a request.
    pub fn received(&self, bytes: usize) {
        self.exporter.received_bytes.inc_by(bytes as u64);
    }

    /// Counts the bytes of a response.
    pub fn sent(&self, bytes: usize) {
        self.exporter.sent_bytes.inc_by(bytes as u64);
    }

    /// Counts the bytes of a stream of requests.
    #[must_use]
    pub fn receiving(&self, requests: Messages) -> Messages {
        let counter = self.exporter.received_bytes.clone();
        requests.inspect_ok(move |request| _ = counter.inc_by(request.len() as u64)).boxed()
    }

    /// Counts the bytes of the responses, and makes the call end with them.
    #[must_use]
    pub fn sending(&mut self, frames: Messages) -> Messages {
        let (exporter, method, started) = (self.exporter.clone(), self.method, self.started.take());
        let next = |(mut frames, mut call): (Messages, Self)| async move {
            let frame = frames.next().await;
            match &frame {
                Some(Ok(bytes)) => call.sent(bytes.len()),
                Some(Err(status)) => call.end(status.code()),
                None => call.end(Code::Ok),
            }
            frame.map(|frame| (frame, (frames, call)))
        };
        stream::unfold((frames, Self { exporter, method, started }), next).fuse().boxed()
    }

    /// Counts the call, unless it has ended already.
    pub fn end(&mut self, code: Code) {
        let Some(started) = self.started.take() else { return };
        let series = self.exporter.of(self.method);
        series.handled[code as usize].inc();
        if let Some(seconds) = &series.seconds {
            seconds.observe_duration(started.elapsed());
        }
        if matches!(code, Code::Unknown | Code::Unavailable | Code::Cancelled)
            && self.method.class() == MethodClass::KeyWrite
        {
            self.exporter.failed_proposals.inc();
        }
    }
}

impl Drop for CountedCall {
    fn drop(&mut self) {
        self.end(Code::Cancelled);
    }
}
