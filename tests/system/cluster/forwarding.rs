//! Every kind of request through every node, while one link is cut, one node is bad, or no new
//! connection can be opened.

mod caller;
mod etcd;
mod native;

use std::time::{Duration, Instant};

use futures::future::join_all;
use quorate_harness::links::Link;
use quorate_proto::v1::AddUser;
use quorate_proto::v1::change_auth_request::Change;
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::needs::{Need, met};
use quorate_tests::ports::lease;
use quorate_tests::{Cluster, ClusterOptions, Network, slots, until_async};

use self::caller::{Caller, PASSWORD, USER};
use super::membership::kvctl;
use crate::etcd::KEYSPACE as ETCD;

const SHARDS: u32 = 5;
/// How long requests may fail after a fault begins.
const GRACE: Duration = Duration::from_secs(10);
/// Longer than a node's lease on the auth state.
const OBSERVED: Duration = Duration::from_secs(12);

#[derive(Clone, Copy)]
enum Fault {
    CutLink,
    /// The link to a node that `leader-zones` makes the only possible leader.
    CutLinkToFixedLeader,
    /// As in an outage of DNS, which begins before any request was forwarded.
    NoNewConnections,
    CutOutbound,
    CutInbound,
    SlowDisk {
        sync_ms: u64,
    },
    /// The state of all links of a node, which then need not serve.
    Links(Link),
}

struct Scenario {
    cluster: Cluster,
    /// One for each node that must serve, in the order of their ids.
    callers: Vec<Caller>,
    /// The node with the fault. It led the etcd keyspace when that began.
    victim: u64,
}

impl Scenario {
    /// Starts a cluster with authentication, and injects the fault once all requests succeed.
    async fn start(nodes: u64, fault: Fault) -> Self {
        let options = ClusterOptions::of(nodes, SHARDS, &["--lease-reads"]);
        let mut cluster = Cluster::prepare(ClusterOptions { network: Network::Proxies, ..options });
        if matches!(fault, Fault::SlowDisk { .. }) {
            cluster.use_slow_disks().expect("FUSE");
        }
        cluster.serve_etcd(ETCD);
        let mut callers = Vec::new();
        for (id, http) in (1..).zip(lease(nodes as usize)) {
            cluster.set_env(id, "QUORATE_HTTP_LISTEN", http.address());
            if matches!(fault, Fault::CutLinkToFixedLeader) {
                cluster.set_env(id, "QUORATE_LOCALITY", format!("zone=z{id}"));
            }
            callers.push(Caller::new(&cluster, id, http));
        }
        cluster.start_all().await;
        let (user, password, roles) = (USER.into(), PASSWORD.into(), vec!["root".into()]);
        cluster.change_auth(Change::AddUser(AddUser { user, password, roles })).await;
        kvctl(&cluster, &format!("keyspace create {ETCD} --etcd"), 0);
        kvctl(&cluster, "keyspace create counters --type counter --shards 2", 0);
        kvctl(&cluster, "keyspace create unwatched --shards 1", 0);
        cluster.settle().await.expect("the moves end");

        let map = cluster.newest_map().await.expect("the map");
        let keyspace = map.keyspace_named(ETCD).expect("the keyspace").id;
        let etcd_shard = map.shards_in(keyspace)[0].id;
        if matches!(fault, Fault::CutLinkToFixedLeader) {
            kvctl(&cluster, "cluster set leader-zones z1", 0);
            let shards = Vec::from_iter(map.all_shards().map(|shard| shard.id));
            until_async("n1 leads every shard", TIMEOUT, || async {
                let leaders = join_all(shards.iter().map(|id| cluster.leader(*id))).await;
                leaders.iter().all(|leader| *leader == 1).then_some(())
            })
            .await;
        }
        let victim = cluster.leader(etcd_shard).await;
        let meta_leader = cluster.leader(0).await;
        let peer = if meta_leader == victim { victim % nodes + 1 } else { meta_leader };
        callers[0].enable_auth().await;
        let mut scenario = Self { cluster, callers, victim };
        if !matches!(fault, Fault::NoNewConnections) {
            scenario.wait_until_served().await;
        }
        let cluster = &scenario.cluster;
        match fault {
            Fault::CutLink | Fault::CutLinkToFixedLeader => cluster.cut_link(victim, peer),
            Fault::NoNewConnections => {
                let pairs =
                    cluster.ids().into_iter().flat_map(|a| (1..=nodes).map(move |b| (a, b)));
                let pairs = Vec::from_iter(pairs.filter(|(from, to)| from != to));
                until_async("both lanes and the three pools are open", TIMEOUT, || async {
                    let is_open =
                        |(from, to): &(u64, u64)| cluster.links().connections(*from, *to) >= 5;
                    pairs.iter().all(is_open).then_some(())
                })
                .await;
                cluster.links().refuse_new_connections();
            }
            Fault::CutOutbound => cluster.cut_one_way(victim, peer),
            Fault::CutInbound => cluster.cut_one_way(peer, victim),
            Fault::SlowDisk { sync_ms } => {
                cluster.slow_disk(victim).set_sync(Duration::from_millis(sync_ms));
            }
            Fault::Links(link) => {
                let peers = (1..=nodes).filter(|id| *id != victim);
                let links = Vec::from_iter(peers.flat_map(|id| [(victim, id), (id, victim)]));
                cluster.links().set_all(&links, link);
                scenario.callers.remove(victim as usize - 1);
            }
        }
        scenario
    }

    /// Waits until each node has served a round without a failure.
    async fn wait_until_served(&mut self) {
        for caller in &mut self.callers {
            let started = Instant::now();
            while let failures @ [_, ..] = &round(caller).await[..] {
                assert!(started.elapsed() < TIMEOUT, "{failures:#?}");
            }
        }
    }

    /// Starts rounds at all nodes for a time, and returns their failures.
    async fn load(&mut self, period: Duration) -> Vec<String> {
        let started = Instant::now();
        let rounds = self.callers.iter_mut().map(async |caller| {
            let mut failures = Vec::new();
            while started.elapsed() < period {
                failures.extend(round(caller).await);
            }
            failures
        });
        join_all(rounds).await.concat()
    }
}

/// Sends every kind of request, and returns the failures.
async fn round(caller: &mut Caller) -> Vec<String> {
    let results = [
        caller.log_in().await,
        native::keys(caller).await,
        native::transactions(caller).await,
        native::watch(caller, "").await,
        native::locks(caller).await,
        native::counters(caller).await,
        native::http(caller).await,
        etcd::keys(caller).await,
        etcd::locks(caller).await,
    ];
    results.into_iter().filter_map(Result::err).collect()
}

async fn assert_no_request_fails(nodes: u64, fault: Fault) {
    if matches!(fault, Fault::SlowDisk { .. }) && !met("forwarding", Need::Fuse) {
        return;
    }
    slots::run_alone();
    let mut scenario = Scenario::start(nodes, fault).await;
    tokio::time::timeout(GRACE, Box::pin(scenario.load(TIMEOUT)))
        .await
        .expect_err("it is cut short");
    let (mut failures, victim) = (scenario.load(OBSERVED).await, scenario.victim);
    // These change the meta group's state.
    let caller = &scenario.callers[(victim as usize - 1) % scenario.callers.len()];
    failures.extend(native::watch(caller, "unwatched").await.err());
    for admin in &scenario.callers {
        failures.extend(native::new_user(admin, caller).await.err());
    }
    assert!(failures.is_empty(), "with the fault at n{victim}: {failures:#?}");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn every_node_serves_every_api_across_a_cut_link() {
    let mut scenario = Scenario::start(3, Fault::CutLink).await;
    scenario.wait_until_served().await;
    assert!(scenario.cluster.links().fault_hits() > 0);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn every_node_serves_every_api_without_new_connections() {
    Scenario::start(3, Fault::NoNewConnections).await.wait_until_served().await;
}

macro_rules! no_request_fails {
    ($($name:ident: $nodes:literal, $fault:expr;)+) => {$(
        #[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
        async fn $name() {
            Box::pin(assert_no_request_fails($nodes, $fault)).await;
        }
    )+};
}

no_request_fails! {
    a_cut_link_fails_no_request_on_three_nodes: 3, Fault::CutLink;
    a_cut_link_fails_no_request_on_five_nodes: 5, Fault::CutLink;
    a_cut_link_to_a_leader_that_cannot_move_fails_no_request: 3, Fault::CutLinkToFixedLeader;
    a_one_way_cut_fails_no_request_on_three_nodes: 3, Fault::CutInbound;
    a_one_way_cut_fails_no_request_on_five_nodes: 5, Fault::CutOutbound;
    a_slow_disk_fails_no_request_on_three_nodes: 3, Fault::SlowDisk { sync_ms: 3_000 };
    a_slow_disk_fails_no_request_on_five_nodes: 5, Fault::SlowDisk { sync_ms: 1_500 };
    a_wrong_mtu_fails_no_request_on_three_nodes: 3, Fault::Links(Link::SmallPackets);
    a_slow_network_fails_no_request_on_five_nodes: 5, Fault::Links(Link::Slow {
        delay: Duration::from_millis(400),
        jitter: Duration::ZERO,
        bytes_per_second: 4 << 20,
    });
}
