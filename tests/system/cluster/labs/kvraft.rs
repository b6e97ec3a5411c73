//! Labs 4B and 4C: a key-value store on the replicated state machine, and its snapshots.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use quorate_client::{Client, ClientConfig};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::{Cluster, until_async};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use quorate_harness::links::Link;

use super::{
    SERVERS, UNRELIABLE, answered, check_all, clients, partition, reset, set_all, size, start,
};

/// Rounds of the generic test; the labs have three: `QUORATE_ROUNDS=3`.
fn rounds() -> u32 {
    let rounds = std::env::var("QUORATE_ROUNDS").ok();
    rounds.map_or(1, |rounds| rounds.parse().expect("QUORATE_ROUNDS is a number"))
}

/// Requests of each client that are answered in a round, at least.
const REQUESTS: u64 = 25;

/// Partitions of a round.
const PARTITIONS: u32 = 2;

/// What a generic test does to the servers.
#[derive(Clone, Copy, Default)]
struct Lab {
    clients: u64,
    unreliable: bool,
    crash: bool,
    partitions: bool,
    snapshots: bool,
    servers: u64,
}

impl Lab {
    const ONE: Lab = Lab {
        clients: 1,
        unreliable: false,
        crash: false,
        partitions: false,
        snapshots: false,
        servers: SERVERS,
    };
    const MANY: Lab = Lab { clients: 5, ..Lab::ONE };
    const FIFTEEN: Lab = Lab { clients: 15, servers: 7, ..Lab::ONE };

    /// Clients work through rounds of partitions and of the end of all servers, and what they saw
    /// is linearizable.
    async fn run(self, seed: u64) {
        let mut random = StdRng::seed_from_u64(seed);
        let mut cluster = start(self.servers, 1).await;
        let links = if self.unreliable { UNRELIABLE } else { Link::Open };
        let work = clients(&cluster, self.clients, seed);
        for _ in 0..rounds() {
            if self.unreliable {
                reset(&cluster).await;
            }
            set_all(&cluster, links);
            answered(&work, REQUESTS * self.clients).await;
            if self.partitions {
                for _ in 0..PARTITIONS {
                    // Any split, also one that cuts off the leader.
                    let count = random.random_range(1..=cluster.ids().len() / 2);
                    let ids = cluster.ids();
                    let some: Vec<u64> = ids.sample(&mut random, count).copied().collect();
                    partition(&cluster, &some, false, links);
                    answered(&work, 10).await;
                }
                set_all(&cluster, links);
            }
            if self.snapshots {
                drop_log(&cluster).await;
            }
            if self.crash {
                cluster.kill_all();
                cluster.start_all().await;
            }
        }
        cluster.links().heal();
        cluster.wait_ready().await;
        check_all(&cluster, work).await;
    }
}

/// Writes until every leader has dropped the beginning of its log for a snapshot.
pub(super) async fn drop_log(cluster: &Cluster) {
    let client = cluster.client();
    let bases = |statuses: BTreeMap<u64, quorate_client::api::GetStatusResponse>| -> u64 {
        let replicas = statuses.into_values().flat_map(|status| status.replicas);
        replicas
            .filter(|replica| replica.shard == 1)
            .map(|replica| replica.log_base)
            .max()
            .unwrap_or(0)
    };
    let before = bases(cluster.statuses().await);
    let value = vec![b'x'; 64 << 10];
    until_async("the log is shortened", TIMEOUT, || async {
        let puts = (0..16).map(|number| {
            client.put(format!("large-{number}"), value.clone()).timeout(TIMEOUT).into_future()
        });
        for put in futures::future::join_all(puts).await {
            put.expect("a put");
        }
        (bases(cluster.statuses().await) > before).then_some(())
    })
    .await;
}

macro_rules! labs {
    ($($(#[doc = $about:literal])* $name:ident: $lab:expr;)+) => {
        $($(#[doc = $about])*
        #[tokio::test(flavor = "multi_thread")]
        async fn $name() {
            $lab.run(line!().into()).await;
        })+
    };
}

labs! {
    test_basic: Lab::ONE;
    test_concurrent: Lab::MANY;
    test_unreliable: Lab { unreliable: true, ..Lab::MANY };
    test_many_partitions_one_client: Lab { partitions: true, ..Lab::ONE };
    test_many_partitions_many_clients: Lab { partitions: true, ..Lab::MANY };
    test_persist_one_client: Lab { crash: true, ..Lab::ONE };
    test_persist_concurrent: Lab { crash: true, ..Lab::MANY };
    test_persist_concurrent_unreliable: Lab { crash: true, unreliable: true, ..Lab::MANY };
    test_persist_partition: Lab { crash: true, partitions: true, ..Lab::MANY };
    test_persist_partition_unreliable:
        Lab { crash: true, partitions: true, unreliable: true, ..Lab::MANY };
    /// Fifteen clients and seven servers.
    test_persist_partition_unreliable_linearizable:
        Lab { crash: true, partitions: true, unreliable: true, ..Lab::FIFTEEN };
    test_snapshot_recover: Lab { crash: true, snapshots: true, ..Lab::ONE };
    test_snapshot_recover_many_clients:
        Lab { clients: 20, crash: true, snapshots: true, ..Lab::ONE };
    test_snapshot_unreliable: Lab { unreliable: true, snapshots: true, ..Lab::MANY };
    test_snapshot_unreliable_recover:
        Lab { unreliable: true, crash: true, snapshots: true, ..Lab::MANY };
    test_snapshot_unreliable_recover_concurrent_partition:
        Lab { unreliable: true, crash: true, partitions: true, snapshots: true, ..Lab::MANY };
    /// Fifteen clients and seven servers.
    test_snapshot_unreliable_recover_concurrent_partition_linearizable:
        Lab { unreliable: true, crash: true, partitions: true, snapshots: true, ..Lab::FIFTEEN };
}

/// The load of the labs' `TestSpeed`. The Raft simulator checks its time limit, in virtual time.
#[tokio::test(flavor = "multi_thread")]
async fn sequential_puts_succeed_while_the_log_is_compacted() {
    let cluster = start(3, 1).await;
    let client = cluster.client();
    let puts = async {
        for number in 0..1000 {
            client.put("last", number.to_string()).timeout(TIMEOUT).await.expect("a put");
        }
    };
    tokio::join!(puts, drop_log(&cluster));
    assert_eq!(client.get("last").timeout(TIMEOUT).await.expect("a get").value, "999");
}

/// A request to the smaller side of a partition is not done there, and is soon once it is healed.
#[tokio::test(flavor = "multi_thread")]
async fn test_one_partition() {
    let cluster = start(SERVERS, 1).await;
    let client = cluster.client();
    client.put("key", "13").await.expect("a put");
    let leader = cluster.leader(1).await;
    let other = *cluster.ids().iter().find(|id| **id != leader).expect("there are others");
    let config = ClientConfig::new([cluster.endpoint(leader)]).expect("an address");
    let lonely = Client::new(config.without_retries().unary().timeout(TIMEOUT));
    lonely.locate("key").await.expect("the map is known");
    partition(&cluster, &[leader, other], false, Link::Open);
    let mut put = lonely.put("key", "14").into_future();
    let early = tokio::time::timeout(Duration::from_secs(1), &mut put).await;
    assert!(!matches!(early, Ok(Ok(_))), "done by two of five: {early:?}");
    client.put("key", "16").timeout(TIMEOUT).await.expect("the majority continues");
    cluster.links().heal();
    // The lab has a clerk that asks again; this one says that it was not done.
    let soon = async {
        let mut ended = match early {
            Ok(ended) => ended,
            Err(_) => put.await,
        };
        while ended.is_err() {
            ended = lonely.put("key", "14").await;
        }
    };
    let healed = Instant::now();
    // The lab gives it 3 s. Here other tests are at work on the same processors.
    let soon = tokio::time::timeout(10 * Duration::from_secs(3), soon).await;
    soon.expect("it is done soon after the partition");
    eprintln!("done {:?} after the partition", healed.elapsed());
    client.put("key", "17").timeout(TIMEOUT).await.expect("all continue");
    assert_eq!(client.get("key").await.expect("a read").value, "17");
    cluster.wait_ready().await;
    cluster.wait_converged().await;
}

/// A majority shortens its log although a server is away, which catches up by a snapshot.
#[tokio::test(flavor = "multi_thread")]
async fn test_snapshot_rpc() {
    let mut cluster = start(3, 1).await;
    cluster.client().put("a", "A").await.expect("a put");
    cluster.kill(3);
    drop_log(&cluster).await;
    cluster.client().put("b", "B").await.expect("a put");
    let mut log = cluster.watch_log(3);
    cluster.start_node(3);
    log.wait_for(&["snapshot: installed"], TIMEOUT).await.expect("it gets a snapshot");
    cluster.wait_ready().await;
    cluster.kill(1);
    for (key, value) in [("a", "A"), ("b", "B")] {
        let got = cluster.client().get(key).timeout(TIMEOUT).await.expect("a read");
        assert_eq!(got.value, value);
    }
    cluster.start_all().await;
    cluster.wait_converged().await;
}

/// What one key has been does not stay in the directory.
#[tokio::test(flavor = "multi_thread")]
async fn test_snapshot_size() {
    /// Of each value that is written over and over.
    const BYTES: usize = 32 << 10;
    /// In all 256 MiB.
    const WRITES: usize = 8 << 10;
    /// The lab allows the snapshot of one small key 500 bytes. This is the whole directory: the log
    /// may hold what memory holds, and the database some versions of it.
    const SIZE_MAX: u64 = 192 << 20;
    let cluster = start(1, 1).await;
    let client = cluster.client();
    let mut random = StdRng::seed_from_u64(1);
    for _ in 0..WRITES / 64 {
        let puts = (0..64).map(|_| {
            let mut value = vec![0; BYTES];
            random.fill(&mut value[..]);
            client.put("one", value).timeout(TIMEOUT).into_future()
        });
        for put in futures::future::join_all(puts).await {
            put.expect("a put");
        }
    }
    let data = cluster.node(1).data.clone();
    until_async("the directory is small again", TIMEOUT, || async {
        (size(&data) < SIZE_MAX).then_some(())
    })
    .await;
}
