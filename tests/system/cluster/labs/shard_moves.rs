//! The tests of labs 5A to 5C that move shards, and the challenges. A lab's replica group is a node
//! with the only replica of its shards, and its controller is the meta leader.

use std::time::Duration;

use quorate_harness::links::Link;
use quorate_storage::{Database, DatabaseOptions};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::named::{check, fill};
use quorate_tests::raw::key_in;
use quorate_tests::{Cluster, ClusterOptions, Exit, Network, until_async};
use tokio::task::block_in_place;

use super::{UNRELIABLE, answered, check_all, clients, partition, reset, set_all};
use crate::cluster::membership::{holders, kvctl, map_where};

const SHARDS: u32 = 12;
const KEYS: u32 = 40;

async fn start() -> Cluster {
    let options = ClusterOptions::of(3, SHARDS, &["--replicas=1"]);
    let cluster = Cluster::start(ClusterOptions { network: Network::Proxies, ..options }).await;
    fill(&cluster.client(), "lab", KEYS).await;
    cluster
}

/// The same with a fourth node, which has its share.
async fn start_and_join() -> Cluster {
    let mut cluster = start().await;
    cluster.join().await;
    cluster.settle().await.expect("the join ends");
    cluster
}

async fn shards_of(cluster: &Cluster, id: u64) -> Vec<u64> {
    let replicas = until_async("a status", TIMEOUT, || cluster.status(id)).await.replicas;
    replicas.iter().map(|replica| replica.shard).filter(|shard| *shard != 0).collect()
}

async fn serves(cluster: &Cluster, shards: &[u64]) {
    assert!(!shards.is_empty());
    let client = cluster.client();
    for shard in shards {
        let put = client.put(key_in(*shard, SHARDS, "serves"), "yes");
        put.timeout(TIMEOUT).await.expect("the shard serves");
    }
}

/// What happens to the controller while shards move.
#[derive(Clone, Copy)]
enum Fate {
    None,
    Killed,
    Paused,
    CutOff,
    /// Others take over from it in quick succession.
    Rivals,
}

async fn strike(cluster: &mut Cluster, fate: Fate, links: Link) {
    let controller = cluster.leader(0).await;
    let witness = controller % 3 + 1;
    let deposed = || async {
        let leader = cluster.status(witness).await?.replicas.first()?.leader_node_id;
        (![0, controller].contains(&leader)).then_some(())
    };
    match fate {
        Fate::None if links == Link::Open => {}
        Fate::None => reset(cluster).await,
        Fate::Killed => {
            cluster.kill(controller);
            cluster.start_node(controller);
        }
        Fate::Paused => {
            cluster.pause(controller);
            until_async("another one takes over", TIMEOUT, deposed).await;
            cluster.resume(controller);
        }
        Fate::CutOff => {
            partition(cluster, &[controller], false, links);
            until_async("another one takes over", TIMEOUT, deposed).await;
        }
        Fate::Rivals => (0..6)
            .for_each(|turn| drop(kvctl(cluster, &format!("transfer meta {}", turn % 3 + 1), 0))),
    }
    set_all(cluster, links);
}

async fn join_and_leave(count: usize, clerks: u64, links: Link, fate: Fate) {
    let mut cluster = start().await;
    let work = (clerks > 0).then(|| clients(&cluster, clerks, 1));
    // Shards then move from a moment that the test knows.
    kvctl(&cluster, "balance off", 0);
    let new: Vec<u64> = (0..count).map(|_| cluster.add_node()).collect();
    cluster.start_all().await;
    set_all(&cluster, links);
    kvctl(&cluster, "balance on", 0);
    strike(&mut cluster, fate, links).await;
    map_where(&cluster, "all have shards", |map| holders(map) == cluster.ids()).await;
    for id in &new {
        kvctl(&cluster, &format!("node decommission {id} --no-wait"), 0);
    }
    strike(&mut cluster, fate, links).await;
    for id in new {
        assert_eq!(block_in_place(|| cluster.wait_exit_within(id, TIMEOUT)), Exit::Code(0));
        cluster.forget(id);
    }
    set_all(&cluster, Link::Open);
    cluster.settle().await.expect("the moves end");
    check(&cluster.client(), "lab", KEYS).await;
    if let Some(work) = work {
        answered(&work, 100).await;
        check_all(&cluster, work).await;
    }
}

/// Tests by how many join and leave, their clerks, their links, and the fate of the controller.
macro_rules! labs {
    ($($name:ident: $count:literal, $clerks:literal, $links:expr, $fate:ident;)+) => {$(
        #[tokio::test(flavor = "multi_thread")]
        async fn $name() {
            join_and_leave($count, $clerks, $links, Fate::$fate).await;
        }
    )+};
}

labs! {
    test_join_leave_basic: 1, 0, Link::Open, None;
    test_many_join_leave_reliable: 8, 0, Link::Open, None;
    test_many_join_leave_unreliable: 8, 0, UNRELIABLE, None;
    test_one_concurrent_clerk_reliable: 2, 1, Link::Open, None;
    test_many_concurrent_clerk_reliable: 2, 10, Link::Open, None;
    test_one_concurrent_clerk_unreliable: 2, 1, UNRELIABLE, None;
    test_many_concurrent_clerk_unreliable: 2, 10, UNRELIABLE, None;
    test_recover_ctrler: 1, 0, Link::Open, Killed;
    test_concurrent_reliable: 1, 0, Link::Open, Rivals;
    test_acquire_lock_concurrent_unreliable: 1, 0, UNRELIABLE, Rivals;
    test_partition_controller_join: 1, 0, Link::Open, Paused;
    test_partition_recovery_reliable_no_clerk: 1, 0, Link::Open, CutOff;
    test_partition_recovery_unreliable_no_clerk: 1, 0, UNRELIABLE, CutOff;
    test_partition_recovery_reliable_clerks: 1, 5, Link::Open, CutOff;
    test_partition_recovery_unreliable_clerks: 1, 5, UNRELIABLE, CutOff;
}

/// The shards that moved are at the new node, and nowhere else.
#[tokio::test(flavor = "multi_thread")]
async fn test_join_basic() {
    let mut cluster = start_and_join().await;
    check(&cluster.client(), "lab", KEYS).await;
    let key = key_in(shards_of(&cluster, 4).await[0], SHARDS, "moved");
    cluster.kill(4);
    assert!(cluster.client().get(key).timeout(Duration::from_secs(1)).await.is_err());
}

/// Also the challenge 1: the databases have one tree for each shard, all together.
#[tokio::test(flavor = "multi_thread")]
async fn test_delete_basic() {
    let mut cluster = start_and_join().await;
    let moved = shards_of(&cluster, 4).await.len();
    until_async("the old replicas are deleted", TIMEOUT, || async {
        let deleted = (1..=3).map(|id| cluster.log(id).matches("replica: deleted").count());
        (deleted.sum::<usize>() == moved).then_some(())
    })
    .await;
    cluster.kill_all();
    let trees = cluster.ids().into_iter().flat_map(|id| {
        let database =
            Database::open(&cluster.node(id).data.join("sled"), DatabaseOptions::default());
        database.expect("it opens").tree_names()
    });
    let of_shards = trees.filter(|name| name.contains(&b'/') && !name.starts_with(b"s0/"));
    assert_eq!(of_shards.count(), SHARDS as usize);
}

/// Shards serve while other nodes are down, and the controller with them.
#[tokio::test(flavor = "multi_thread")]
async fn test_progress_shutdown() {
    let mut cluster = start_and_join().await;
    cluster.kill_together(&[1, 2]);
    serves(&cluster, &shards_of(&cluster, 4).await).await;
}

/// Shards that stay answer every read while others move.
#[tokio::test(flavor = "multi_thread")]
async fn test_progress_join() {
    let cluster = start_and_join().await;
    cluster.wait_converged().await;
    let key = key_in(shards_of(&cluster, 1).await[0], SHARDS, "stays");
    kvctl(&cluster, "node decommission 4 --no-wait", 0);
    until_async("node 4 has left", TIMEOUT, || async {
        let get = quorate_proto::v1::GetRequest { key: key.clone().into(), ..Default::default() };
        cluster.kv(1).get(get).await.expect("a read without retries");
        cluster.has_exited(4).then_some(())
    })
    .await;
}

/// Of 5B: a leave does not end while its group is down, and does when that is back. Also both
/// parts of the challenge 2: meanwhile the other shards serve, those that have arrived included.
#[tokio::test(flavor = "multi_thread")]
async fn test_join_leave() {
    let mut cluster = start_and_join().await;
    cluster.wait_converged().await;
    let (unaffected, arrive) = (shards_of(&cluster, 1).await, shards_of(&cluster, 3).await);
    cluster.kill(4);
    kvctl(&cluster, "node decommission 4 --no-wait", 0);
    kvctl(&cluster, "node decommission 3", 0);
    cluster.forget(3);
    serves(&cluster, &[unaffected, arrive].concat()).await;
    assert!(kvctl(&cluster, "moves", 0).contains("cannot change until a majority"));
    cluster.start_node(4);
    kvctl(&cluster, "node decommission 4", 0);
    check(&cluster.client(), "lab", KEYS).await;
}
