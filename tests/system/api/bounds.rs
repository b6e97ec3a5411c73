//! What one request can make a node decode and hold.

use quorate_proto::v1::batch_operation::Action;
use quorate_proto::v1::{BatchOperation, BatchRequest, Outcome, Reason};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::raw::{failure, methods, send_raw, within};
use quorate_tests::{Cluster, ClusterOptions};
use tonic::Code;

use crate::cluster::membership::kvctl;
use crate::etcd::{KEYSPACE, connect};
use crate::ops::metrics::wait_for;

async fn start() -> Cluster {
    let mut cluster = Cluster::prepare(ClusterOptions::of(1, 1, &["--memory", "128MiB"]));
    cluster.serve_etcd(KEYSPACE);
    cluster.start_all().await;
    cluster
}

pub async fn a_call_with_a_second_message_is_refused(cluster: &Cluster) {
    let (native, etcd) = (cluster.channel(1), connect(cluster, 1));
    let unary = methods().into_iter().filter(|(method, _)| method != "Pipeline");
    let mut calls: Vec<_> = unary.map(|(_, path)| (&native, path)).collect();
    calls.push((&native, "/grpc.health.v1.Health/Check".to_owned()));
    calls.push((&etcd, "/etcdserverpb.KV/Put".to_owned()));
    for (channel, path) in calls {
        let status = send_raw(channel, &path, vec![b"", b""]).await.expect_err(&path);
        assert_eq!(status.code(), Code::InvalidArgument, "{path}: {status:?}");
        assert!(status.message().contains("more than one message"), "{path}: {status:?}");
    }
    let put = send_raw(&native, "/quorate.v1.Kv/Put", vec![b"\x0a\x01a", b"\x0a\x01b"]).await;
    assert_eq!(failure(&put.unwrap_err()).outcome(), Outcome::AttemptNotApplied);
    assert!(!cluster.client().get("a").await.unwrap().found);
}

pub async fn a_long_list_is_refused_before_it_is_decoded(cluster: &Cluster) {
    // A decoder would report the last byte as malformed.
    let list = |head: &[u8], element: &[u8]| -> Vec<&'static [u8]> {
        vec![&*[head, &element.repeat(40_000), b"\xff"].concat().leak()]
    };
    let native = cluster.channel(1);
    for (_, path) in methods() {
        // Field 20, `required_features`, with a length of 40,000.
        let sent = send_raw(&native, &path, list(b"\xa2\x01\xc0\xb8\x02", b"\x01")).await;
        let failure = failure(&sent.expect_err(&path));
        assert_eq!(failure.reason(), Reason::TooLarge, "{path}: {failure:?}");
    }
    let client = cluster.client();
    client.put("opens", "a pipeline").await.unwrap();
    let error = (0..40_000).fold(client.batch(), |batch, _| batch.delete("k")).await.unwrap_err();
    // The count of a unary call, which ends no stream.
    assert!(error.to_string().contains("than 32768 elements; the limit is 4096"), "{error}");

    let etcd = connect(cluster, 1);
    let sent = send_raw(&etcd, "/etcdserverpb.KV/Txn", list(b"", b"\x12\x00")).await;
    assert_eq!(sent.unwrap_err().message(), "etcdserver: too many operations in txn request");

    // Frames of one empty Raft message each, in place of the greeting.
    let peer = Cluster::channel_to(&cluster.peer_address(1), None);
    let sent = send_raw(&peer, "/quorate.raft.v1.Peer/Link", list(b"", b"\x12\x02\x12\x00")).await;
    let status = sent.unwrap_err();
    assert!(status.message().contains("`messages` has more than"), "{status:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_batch_over_large_values_does_not_hold_them_all() {
    // The budget, and the allowance that the manual adds to it.
    const ALLOWED_MIB: u64 = 128 + 100;
    let mut cluster = start().await;
    kvctl(&cluster, "keyspace alter default --retention 10m --retention-bytes 1GiB", 0);
    let (client, keys) = (cluster.client(), (0..200).map(|key: u32| key.to_string()));
    for key in keys.clone() {
        let put = || async { client.put(key.clone(), vec![7u8; 1 << 20]).await.ok() };
        quorate_tests::until_async("a put is admitted", TIMEOUT, put).await;
    }
    cluster.stop(1);
    cluster.start_all().await;
    let peak_mib = |cluster: &Cluster| {
        let status = std::fs::read_to_string(format!("/proc/{}/status", cluster.pid(1))).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
        line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() >> 10
    };
    let before = peak_mib(&cluster);
    for action in [Action::Get(Default::default()), Action::Delete(Default::default())] {
        let operations = keys.clone().map(|key| BatchOperation {
            key: key.into(),
            action: Some(action.clone()),
            ..Default::default()
        });
        let batch = BatchRequest { operations: operations.collect(), ..Default::default() };
        let response = cluster.kv(1).batch(within(TIMEOUT, batch)).await.unwrap().into_inner();
        assert_eq!(response.results.iter().filter(|result| result.found).count(), 200);
        let peak = peak_mib(&cluster);
        println!("{action:?}: from {before} to {peak} MiB");
        assert!(peak < ALLOWED_MIB.min(before + 80));
    }
    // The restart applies the deletions again, and the history still has all values.
    cluster.kill(1);
    cluster.start_all().await;
    assert_eq!(cluster.client().scan().count().await.unwrap(), 0);
    wait_for(&cluster, "history_bytes", |bytes| bytes > f64::from(200 << 20)).await;
    let peak = peak_mib(&cluster);
    assert!(peak < ALLOWED_MIB, "{peak} MiB after a restart");
}
