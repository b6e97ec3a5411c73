//! Slow readers give way before a disk reaches its reserve, and only then.

#![cfg(feature = "full")]

use futures::FutureExt;
use quorate_auth::AccessRule;
use quorate_proto::etcdserverpb::{RangeResponse, SnapshotRequest, SnapshotResponse};
use quorate_proto::method::Method;
use quorate_tests::Cluster;
use quorate_tests::disks::SmallDisk;
use quorate_tests::needs::{Need, met};
use tonic::client::Grpc;
use tonic::transport::Endpoint;
use tonic::{Code, Request, Status, Streaming};
use tonic_prost::ProstCodec;

use super::large::{Keys, prefix};
use super::{KEYSPACE, assert_fails, connect, leader, prepare, responses, start_prepared};
use crate::cluster::membership::kvctl;
use crate::ops::metrics::wait_for;

const MIB: u64 = 1 << 20;
const RESERVE_BYTES: u64 = 256 * MIB;

/// Starts a node on each disk.
async fn start(disks: &[&SmallDisk]) -> Cluster {
    let mut cluster = prepare(disks.len() as u64, &["--memory", "128MiB"]);
    for (id, disk) in (1..).zip(disks) {
        cluster.set_data_dir(id, disk.path().join("data"));
    }
    let cluster = start_prepared(cluster).await;
    kvctl(&cluster, &format!("keyspace alter {KEYSPACE} --retention-bytes 4MiB"), 0);
    cluster
}

/// Starts a list, which advances only while it is polled.
async fn open_list(cluster: &Cluster) -> Streaming<RangeResponse> {
    let address = format!("http://{}", cluster.etcd_endpoint(KEYSPACE, 1));
    // A poll takes about one window.
    let node = Endpoint::from_shared(address).expect("an address");
    let channel = node.initial_stream_window_size(256 << 10).connect_lazy();
    let mut grpc = Grpc::new(channel).max_decoding_message_size(usize::MAX);
    grpc.ready().await.expect("a connection");
    let path = AccessRule::of(Method::EtcdRange).path.parse().expect("a path");
    let sent = grpc.server_streaming(Request::new(prefix()), path, ProstCodec::default());
    sent.await.expect("the start of a response").into_inner()
}

async fn open_snapshot(cluster: &Cluster) -> Streaming<SnapshotResponse> {
    let request = Request::new(SnapshotRequest::default());
    responses(&connect(cluster, 1), Method::EtcdSnapshot, request).await.expect("a snapshot")
}

/// Takes what has arrived of a message, so that the node does not reset the stream as stalled.
fn read_a_little<T>(stream: &mut Streaming<T>) -> Result<(), Status> {
    stream.message().now_or_never().transpose().map(drop)
}

async fn read_to_end<T>(mut stream: Streaming<T>) -> Result<(), Status> {
    while stream.message().await?.is_some() {}
    Ok(())
}

/// Asserts that the node ends a list because it was read too slowly. `so_far` is the result of the
/// earlier reads.
async fn assert_too_slow(mut list: Streaming<RangeResponse>, so_far: Result<(), Status>) {
    let read = if so_far.is_ok() { list.message().await.map(drop) } else { so_far };
    // gRPC requires this code if a stream ends within a message, whatever the trailers say.
    assert_fails(read, Code::Internal, "Unexpected EOF");
    let trailers = list.trailers().await.expect("the end").expect("trailers").into_headers();
    let status = Status::from_header_map(&trailers).expect("a status");
    assert_fails(Err::<(), _>(status), Code::Aborted, "read too slowly");
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_responses_keep_changes_only_while_the_disk_has_room() {
    if !met("slow_readers", Need::LoopMount) {
        return;
    }
    let (disk, keys) = (SmallDisk::new(1_000 * MIB), Keys { count: 300, value_bytes: 100_000 });
    let cluster = start(&[&disk]).await;
    keys.fill(&cluster).await;
    let (mut list, snapshot) = (open_list(&cluster).await, open_snapshot(&cluster).await);
    keys.fill(&cluster).await;
    wait_for(&cluster, "history_bytes", |bytes| bytes > 25e6).await;
    keys.assert_are(list.message().await.expect("a whole list").expect("a response").kvs);
    read_to_end(snapshot).await.expect("a whole snapshot");
    drop(list);
    wait_for(&cluster, "history_bytes", |bytes| bytes < 5e6).await;

    // The replaced values would take 210 MB. No put may fail.
    disk.leave_free(RESERVE_BYTES + 170 * MIB);
    let (mut list, mut snapshot) = (open_list(&cluster).await, open_snapshot(&cluster).await);
    let (mut listed, mut saved) = (Ok(()), Ok(()));
    for _ in 0..7 {
        keys.fill(&cluster).await;
        listed = listed.and_then(|()| read_a_little(&mut list));
        saved = saved.and_then(|()| read_a_little(&mut snapshot));
    }
    assert_too_slow(list, listed).await;
    assert_fails(saved.and(read_to_end(snapshot).await), Code::Aborted, "read too slowly");
    assert!(cluster.log(1).contains("etcd: slow response ended"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_response_gives_way_to_a_follower_that_no_majority_needs() {
    if !met("slow_readers", Need::LoopMount) {
        return;
    }
    let disks = [(); 3].map(|()| SmallDisk::new(1_000 * MIB));
    let keys = Keys { count: 300, value_bytes: 100_000 };
    let cluster = start(&disks.each_ref()).await;
    keys.fill(&cluster).await;
    let follower = leader(&cluster).await % 3 + 1;
    disks[follower as usize - 1].leave_free(RESERVE_BYTES + 220 * MIB);
    let (mut list, mut listed) = (open_list(&cluster).await, Ok(()));
    for _ in 0..8 {
        keys.fill(&cluster).await;
        listed = listed.and_then(|()| read_a_little(&mut list));
        assert_eq!(cluster.metric(follower, "quorate_disk_level"), 0.0);
    }
    assert_too_slow(list, listed).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_snapshot_gives_up_its_temporary_file() {
    if !met("slow_readers", Need::LoopMount) {
        return;
    }
    // Values of this size are copied to the file.
    let (disk, keys) = (SmallDisk::new(600 * MIB), Keys { count: 40_000, value_bytes: 500 });
    let cluster = start(&[&disk]).await;
    keys.fill(&cluster).await;
    let snapshot = open_snapshot(&cluster).await;
    disk.leave_free(RESERVE_BYTES - 64 * MIB);
    wait_for(&cluster, "disk_level", |level| level > 0.0).await;
    assert_fails(read_to_end(snapshot).await, Code::Aborted, "its temporary file");
    disk.release_space();
    wait_for(&cluster, "disk_level", |level| level == 0.0).await;
    read_to_end(open_snapshot(&cluster).await).await.expect("a whole snapshot");
}
