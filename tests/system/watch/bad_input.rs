//! Requests for history, leases and locks that a node must reject.

#![cfg(feature = "full")]

use std::time::Duration;

use prost::Message;
use quorate_proto::limits::{KEEP_ALIVE_IDS_MAX, KEY_BYTES_MAX, VALUE_BYTES_MAX};
use quorate_proto::method::MethodRequest;
use quorate_proto::v1::Reason::*;
use quorate_proto::v1::{self, ReadLevel, ReadOptions, Reason};
use quorate_proto::version::AUTH_LEVEL;
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::raw::{RawCodec, at, failure};
use quorate_tests::{Cluster, ClusterOptions, Exit};
use tonic::client::Grpc;

use super::long_lived::HOUR;
use crate::cluster::membership::kvctl;

/// Sends a request to node 1, and returns why it fails.
async fn rejection<R: MethodRequest>(cluster: &Cluster, request: R) -> Option<Reason> {
    let path = format!("/quorate.v1.{}/{}", R::METHOD.service(), R::METHOD.name());
    let mut grpc = Grpc::new(cluster.channel(1));
    grpc.ready().await.expect("a connection");
    let request = tonic::Request::new(Message::encode_to_vec(&request).into());
    let call = grpc.unary(request, path.parse().expect("a path"), RawCodec);
    let status = tokio::time::timeout(TIMEOUT, call).await.ok()?.err()?;
    Some(failure(&status).reason())
}

/// Asserts that each request, with defaults for its other fields, fails for the reason.
macro_rules! assert_rejected {
    ($cluster:expr, $reason:expr => $($request:ident { $($field:ident: $value:expr),* },)+) => {$(
        let request = v1::$request { $($field: $value,)* ..Default::default() };
        let shown = stringify!($request $($field: $value),*);
        assert_eq!(rejection($cluster, request).await, Some($reason), "{shown}");
    )+};
}

fn seconds(seconds: i64) -> Option<prost_types::Duration> {
    Some(prost_types::Duration { seconds, nanos: 0 })
}

/// Asserts that well-formed requests for a keyspace all fail for one reason.
async fn assert_all_rejected(cluster: &Cluster, name: &str, reason: Reason) {
    assert_rejected! { cluster, reason =>
        CutRequest { keyspace: name.into() },
        CutRequest { keyspace: name.into(), strict: true },
        WatchRequest { keyspace: name.into() },
        GetRequest { keyspace: name.into(), key: "k".into(), read: at(ReadLevel::Snapshot) },
        ScanRequest { keyspace: name.into(), read: at(ReadLevel::Snapshot) },
        GrantLeaseRequest { keyspace: name.into(), ttl: seconds(10) },
        KeepAliveRequest { keyspace: name.into(), ids: vec![1] },
        RevokeLeaseRequest { keyspace: name.into(), id: 1 },
        GetLeaseRequest { keyspace: name.into(), id: 1 },
        ListLeasesRequest { keyspace: name.into() },
        AcquireLockRequest { keyspace: name.into(), key: "k".into(), lease_id: 1 },
        ReleaseLockRequest { keyspace: name.into(), key: "k".into(), fence: 1 },
        ObserveLockRequest { keyspace: name.into(), key: "k".into() },
        PutRequest { keyspace: name.into(), key: "k".into(), lease_id: 1 },
        DeleteRequest { keyspace: name.into(), key: "k".into(), lock: "k".into(), fence: 1 },
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_offered_before_the_last_node_is_upgraded() {
    let mut cluster = Cluster::prepare(ClusterOptions::of(3, 1, &[]));
    cluster.start_node_with(3, &["--feature-level", &AUTH_LEVEL.to_string()]);
    cluster.start_all().await;
    assert_all_rejected(&cluster, "", NotOffered).await;
    let refused = cluster.client().set_retention(HOUR).await.unwrap_err();
    assert_eq!(refused.reason(), Some(NotOffered));
    // The old node would stop a replica at an entry of a newer level.
    cluster.client().put("k", "v").await.unwrap();
    cluster.wait_converged().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_requests_are_rejected_with_their_reason() {
    let mut cluster = Cluster::start(ClusterOptions::of(1, 2, &[])).await;
    kvctl(&cluster, "keyspace create votes --shards 1 --type counter", 0);
    assert_all_rejected(&cluster, "votes", WrongKind).await;
    assert_all_rejected(&cluster, "absent", BadKeyspace).await;
    kvctl(&cluster, "keyspace alter default --retention 0", 0);
    check_history(&cluster).await;
    check_leases(&cluster).await;
    assert!(!cluster.client().get("k").await.unwrap().found);
    assert_eq!(cluster.stop(1), Exit::Code(0));
}

async fn check_history(cluster: &Cluster) {
    let read =
        |level: ReadLevel, at| Some(ReadOptions { level: level.into(), at, ..Default::default() });
    assert_rejected! { cluster, NotRecording =>
        CutRequest {},
        WatchRequest {},
        GetRequest { key: "k".into(), read: at(ReadLevel::Snapshot) },
    }
    cluster.client().set_retention(HOUR).await.expect("a retention");
    assert_rejected! { cluster, Compacted =>
        WatchRequest { after: 1 },
        WatchRequest { after: 1, progress_interval: seconds(i64::MAX), until: u64::MAX },
        GetRequest { key: "k".into(), read: read(ReadLevel::Snapshot, 1) },
    }
    assert_rejected! { cluster, BadRequest =>
        WatchRequest { key: "k".into(), end: "z".into() },
        WatchRequest { prefix: "k".into(), start: "a".into() },
        WatchRequest { progress_interval: seconds(i64::MIN) },
        WatchRequest { progress_interval: Duration::from_millis(999).try_into().ok() },
    }
    assert_rejected! { cluster, BadKey => WatchRequest { key: vec![1; 2 * KEY_BYTES_MAX].into() }, }
    assert_rejected! { cluster, TooLarge => WatchRequest { key: vec![1; 5 << 20].into() }, }
    assert_rejected! { cluster, BadToken => WatchRequest { resume_token: "nonsense".into() }, }
    assert_rejected! { cluster, NotOffered => WatchRequest { required_features: vec![4_000] }, }
    assert_rejected! { cluster, BadLevel => ScanRequest { read: read(ReadLevel::Stale, 1) }, }
    assert_rejected! { cluster, TimeAhead =>
        ScanRequest { read: read(ReadLevel::Snapshot, u64::MAX) },
    }
}

async fn check_leases(cluster: &Cluster) {
    let id = cluster.client().grant_lease(HOUR).await.expect("a lease").id;
    assert_rejected! { cluster, BadRequest =>
        GrantLeaseRequest {},
        GrantLeaseRequest { ttl: seconds(i64::MIN) },
        GrantLeaseRequest { ttl: seconds(i64::MAX) },
        AcquireLockRequest { key: "k".into() },
        AcquireLockRequest { key: "k".into(), lease_id: id, wait: seconds(i64::MIN) },
        ReleaseLockRequest { key: "k".into() },
        PutRequest { key: "k".into(), lease_id: id, ttl: seconds(10) },
        PutRequest { key: "k".into(), lock: "lock".into() },
    }
    assert_rejected! { cluster, BadKey =>
        AcquireLockRequest { lease_id: id },
        ReleaseLockRequest { fence: 1 },
        ObserveLockRequest { key: vec![1; KEY_BYTES_MAX + 1].into() },
    }
    let large = vec![0; VALUE_BYTES_MAX + 1];
    assert_rejected! { cluster, BadValue =>
        AcquireLockRequest { key: "k".into(), lease_id: id, value: large.into() },
    }
    assert_rejected! { cluster, TooLarge =>
        KeepAliveRequest { ids: vec![id; KEEP_ALIVE_IDS_MAX + 1] },
    }
    assert_rejected! { cluster, NoLease =>
        GetLeaseRequest { id: 1 },
        PutRequest { key: "k".into(), lease_id: 1 },
        AcquireLockRequest { key: "k".into(), lease_id: 1, wait: seconds(i64::MAX) },
    }
    assert_rejected! { cluster, Fenced =>
        PutRequest { key: "k".into(), lock: "lock".into(), fence: u64::MAX },
    }
}
