//! A listener's page `/metrics`: those series of etcd's standard alerts and dashboard that have an
//! equivalent here, under etcd's names and labels.

mod call;
mod current;

use std::fmt;
use std::time::Duration;

use quorate_auth::AccessRule;
use quorate_metrics::prometheus_client::encoding::text::{encode, encode_registry};
use quorate_metrics::prometheus_client::metrics::counter::Counter;
use quorate_metrics::prometheus_client::metrics::family::Family;
use quorate_metrics::prometheus_client::registry::Registry;
use quorate_metrics::{Histogram, process, registered};
use quorate_proto::method::Method;

use crate::keyspace::Keyspace;
use crate::methods::{self, is_long_lived, is_streaming};

pub use call::CountedCall;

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
        let (current, mut text) = (current::series(keyspace).await, String::new());
        encode_registry(&mut text, &current)?;
        encode(&mut text, &self.registry)?;
        Ok(text)
    }
}

fn labels(method: Method) -> [Label; 3] {
    let path = AccessRule::of(method).path.trim_start_matches('/');
    let (service, name) = path.split_once('/').unwrap_or_default();
    let kind = match method {
        Method::EtcdRangeStream | Method::EtcdSnapshot | Method::EtcdObserve => "server_stream",
        _ if is_streaming(method) => "bidi_stream",
        _ => "unary",
    };
    [("grpc_method", name), ("grpc_service", service), ("grpc_type", kind)]
}

fn counter(r: &mut Registry, name: &str, help: &str) -> Counter {
    registered(r, name, help, Counter::default())
}
