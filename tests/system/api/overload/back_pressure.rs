//! Closed-loop writers that never retry are slowed down, and see no error.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::join_all;
use quorate_proto::etcdserverpb::kv_client::KvClient as EtcdClient;
use quorate_proto::v1::kv_client::KvClient;
use quorate_proto::{etcdserverpb, v1};
use quorate_tests::raw::within;
use quorate_tests::{Cluster, ClusterOptions, slots, until};
use tonic::Status;
use tonic::transport::Channel;

use crate::cluster::membership::kvctl;
use crate::etcd::{KEYSPACE, connect, wait_serving};
use crate::ops::metrics::total;

const DEADLINE: Duration = Duration::from_secs(20);
/// The default of `--max-value-size`.
const VALUE_MAX: usize = 1 << 20;
const LITTLE_MEMORY: [&str; 2] = ["--memory", "128MiB"];

#[derive(Clone, Copy, Debug)]
enum Api {
    Native,
    Etcd,
}

impl Api {
    fn connect(self, cluster: &Cluster, id: u64) -> Channel {
        match self {
            Self::Native => cluster.channel(id),
            Self::Etcd => connect(cluster, id),
        }
    }

    async fn put(self, node: Channel, key: Bytes, value: Bytes) -> Result<(), Status> {
        match self {
            Self::Native => {
                let put = v1::PutRequest { key, value, ..Default::default() };
                KvClient::new(node).put(within(DEADLINE, put)).await.map(drop)
            }
            Self::Etcd => {
                let put = etcdserverpb::PutRequest { key, value, ..Default::default() };
                EtcdClient::new(node).put(within(DEADLINE, put)).await.map(drop)
            }
        }
    }
}

async fn start(options: ClusterOptions) -> Cluster {
    let mut cluster = Cluster::prepare(options);
    cluster.serve_etcd(KEYSPACE);
    cluster.start_all().await;
    kvctl(&cluster, &format!("keyspace create {KEYSPACE} --etcd"), 0);
    for id in cluster.ids() {
        wait_serving(&connect(&cluster, id)).await;
    }
    cluster
}

/// Writes on each API for `time`, and at least twice per client. The clients are spread over the
/// nodes, so that most writes are forwarded, and share one connection to each.
async fn write(cluster: &Cluster, clients: usize, bytes: usize, time: Duration) {
    let value: Bytes = std::iter::repeat_with(rand::random::<u8>).take(bytes).collect();
    for api in [Api::Native, Api::Etcd] {
        let nodes: Vec<_> = cluster.ids().into_iter().map(|id| api.connect(cluster, id)).collect();
        let (started, nodes, value) = (Instant::now(), &nodes, &value);
        let client = |client: usize| async move {
            let mut count = 0;
            while count < 2 || started.elapsed() < time {
                let key = Bytes::from(format!("{client}/{}", count % 16));
                let put = api.put(nodes[client % nodes.len()].clone(), key, value.clone()).await;
                assert!(put.is_ok(), "{api:?}, {clients} clients, {bytes} bytes: {put:?}");
                count += 1;
            }
        };
        join_all((0..clients).map(client)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn many_small_deltas_are_checkpointed_once_writes_are_paced() {
    let cluster = Cluster::start(ClusterOptions::of(1, 512, &["--memory", "256MiB"])).await;
    let checkpoints = || total(&cluster, "quorate_checkpoint_seconds_count");
    let (before, node) = (checkpoints(), &cluster.channel(1));
    // 9 MiB are a little more than half of the delta.
    let client = |client: usize| async move {
        for count in 0..144 {
            let (key, value) = (format!("{client}/{count}"), vec![1; 1 << 10]);
            Api::Native.put(node.clone(), key.into(), value.into()).await.expect("a put");
        }
    };
    join_all((0..64).map(client)).await;
    until("shards are checkpointed", DEADLINE, || (checkpoints() > before + 10.0).then_some(()));
}

#[tokio::test(flavor = "multi_thread")]
async fn more_writes_than_fit_in_memory_wait() {
    let cluster = start(ClusterOptions::of(1, 1, &LITTLE_MEMORY)).await;
    write(&cluster, 8, VALUE_MAX, Duration::ZERO).await;
    assert!(total(&cluster, "quorate_throttled_seconds_count") > 0.0);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn closed_loops_see_no_error_with_default_settings() {
    slots::run_alone();
    for (clients, bytes) in [(256, 4 << 10), (256, 64 << 10), (32, VALUE_MAX)] {
        let cluster = start(ClusterOptions::default()).await;
        write(&cluster, clients, bytes, Duration::from_secs(8)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn closed_loops_see_no_error_with_little_memory() {
    slots::run_alone();
    let arguments = LITTLE_MEMORY.map(str::to_owned).into();
    let cluster = start(ClusterOptions { arguments, ..ClusterOptions::default() }).await;
    for bytes in [64 << 10, VALUE_MAX] {
        write(&cluster, 8, bytes, Duration::from_secs(6)).await;
    }
}

/// With one shard, a write waits longer for capacity than it may wait for a leader.
#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn closed_loops_see_no_error_while_leadership_moves() {
    slots::run_alone();
    let cluster = start(ClusterOptions::of(3, 1, &[])).await;
    let (client, mut moves) = (cluster.client(), 0);
    let shards: Vec<u64> = client.map().await.unwrap().all_shards().map(|it| it.id).collect();
    let transfers = async {
        let mut ticks = tokio::time::interval(Duration::from_secs(5));
        for node in cluster.ids().into_iter().cycle() {
            ticks.tick().await;
            for shard in &shards {
                moves += u32::from(client.transfer_leader(*shard, node).await.is_ok());
            }
        }
    };
    tokio::select! {
        () = write(&cluster, 32, VALUE_MAX, Duration::from_secs(16)) => {}
        () = transfers => {}
    }
    assert!(moves >= 4, "{moves} transfers");
}
