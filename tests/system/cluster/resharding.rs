//! Shards split and merge. Four scenarios also have to catch the seeded bugs in `bugs`.

mod bugs;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quorate_proto::v1::{
    BatchOperation, BatchRequest, ClusterMap, GetRequest, GetResponse, IncrementRequest,
    OpenSessionRequest, PutAction, PutRequest, ReadLevel, ReadOptions, Reason, RouteHint,
    ScanRequest, WriteSession, batch_operation::Action,
};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::named::{check, fill};
use quorate_tests::raw::{at, failure, key_in, seen, within};
use quorate_tests::{Cluster, ClusterOptions, Exit, Network, programs, until_async};
use tokio::task::block_in_place;
use tonic::Status;

use crate::cluster::membership::{
    KEYS, holders, is_whole, kvctl, map_where, recover, says, start, will_say,
};
use crate::durability::crash_points::{CRASHED, arm, use_seeded};

#[derive(Clone, Copy, PartialEq)]
enum Scenario {
    Heritage,
    Busy,
    Sealed,
    Away,
}

impl Scenario {
    async fn run(self, bug: Option<&str>) {
        let mut cluster = Cluster::prepare(match self {
            Self::Heritage | Self::Sealed => ClusterOptions::of(3, 2, &["--replicas=1"]),
            Self::Busy => ClusterOptions::of(3, 1, &["--move-rate=1MiB"]),
            Self::Away => ClusterOptions {
                network: Network::Proxies,
                ..ClusterOptions::of(4, 1, &["--repair-after=3s"])
            },
        });
        if self == Self::Sealed {
            use_seeded(&mut cluster);
        }
        for (id, bug) in cluster.ids().into_iter().filter_map(|id| Some((id, bug?))) {
            cluster.set_binary(id, Some(programs::patched()));
            cluster.set_env(id, "QUORATE_SEEDED_BUG", bug);
        }
        cluster.start_all().await;
        fill(&cluster.client(), "before", KEYS).await;
        kvctl(&cluster, "balance off", 0);
        match self {
            Self::Heritage => heritage(&cluster).await,
            Self::Busy => busy(&cluster).await,
            Self::Sealed => sealed(&mut cluster).await,
            Self::Away => away(&cluster).await,
        }
        is_whole(&cluster).await;
    }
}

/// Gives an order, and waits until all that answer have a map of this many shards.
async fn reshard(cluster: &Cluster, order: &str, shards: usize) -> ClusterMap {
    kvctl(cluster, &format!("shard {order} --no-wait"), 0);
    let client = cluster.client();
    until_async(&format!("the end of {order}"), TIMEOUT, || async {
        for id in cluster.ids() {
            let log = cluster.log(id);
            assert!(
                !log.contains("damaged") && !log.contains("copy: failed"),
                "n{id} finds damage before the end of {order}"
            );
        }
        client
            .map()
            .await
            .ok()
            .filter(|map| map.shards.len() == shards && map.reshardings.is_empty())
    })
    .await
}

async fn read_at(
    cluster: &Cluster,
    id: u64,
    key: &str,
    read: Option<ReadOptions>,
) -> Result<GetResponse, Status> {
    let get = GetRequest { key: key.to_owned().into(), read, ..GetRequest::default() };
    Ok(cluster.kv(id).get(within(Duration::from_secs(5), get)).await?.into_inner())
}

/// Two shards on different nodes are merged and split again. Revisions, sessions, tokens, page
/// tokens and routes from before still work.
async fn heritage(cluster: &Cluster) {
    let (client, mut kv, key) = (cluster.client(), cluster.kv(1), key_in(2, 2, "counter"));
    assert_eq!(holders(&client.map().await.expect("the map")).len(), 2);
    // The second shard has the greater index.
    fill(&client, &format!("{{{key}}}"), 100).await;
    let id = kv
        .open_session(OpenSessionRequest::default())
        .await
        .expect("a session")
        .into_inner()
        .session_id;
    let session = Some(WriteSession { id, sequence: 1, answered_below: 1, ..Default::default() });
    let add = IncrementRequest { key: key.clone().into(), delta: 1, session, ..Default::default() };
    let first = kv.increment(add.clone()).await.expect("an increment").into_inner();
    let mut scan = ScanRequest { prefix: "before-".into(), page_size: 20, ..Default::default() };
    let (mut revision, mut keys) = (first.revision, page(cluster, &mut scan).await);

    for (order, shards) in [("merge 1", 1), ("split 3", 2)] {
        reshard(cluster, order, shards).await;
        let again = kv.increment(add.clone()).await.expect("its retry").into_inner();
        assert_eq!((again.number, again.replayed), (1, true), "a retry counts once");
        let put = client.put(format!("{{{key}}}"), order).await.expect("a put by the old route");
        assert!(put.revision > std::mem::replace(&mut revision, put.revision), "revisions grow");
        for id in cluster.ids() {
            let got = read_at(cluster, id, &key, seen(first.token.clone())).await;
            assert_eq!(got.expect("a read with the old token").value, "1");
        }
        keys.extend(page(cluster, &mut scan).await);
    }
    assert!(keys.len() == KEYS as usize && keys.is_sorted_by(|a, b| a < b), "{keys:?}");
    let route = Some(RouteHint { shard: 2, shard_epoch: 1, ..RouteHint::default() });
    let refused =
        failure(&kv.increment(IncrementRequest { route, ..add }).await.expect_err("refused"));
    assert_eq!((refused.reason(), refused.shard), (Reason::WrongShard, 5));
    let lineage = client.map().await.expect("the map").lineage;
    let lineage: Vec<_> =
        lineage.iter().map(|it| (it.child, it.parent, it.second_parent)).collect();
    assert_eq!(lineage, [(3, 1, 2), (4, 3, 0), (5, 3, 0)]);
}

/// The keys of the next page.
async fn page(cluster: &Cluster, scan: &mut ScanRequest) -> Vec<bytes::Bytes> {
    let (mut page, mut keys) =
        (cluster.kv(1).scan(scan.clone()).await.expect("a scan").into_inner(), Vec::new());
    while let Some(message) = page.message().await.expect("its rows") {
        keys.extend(message.rows.into_iter().map(|row| row.key));
        scan.page_token = message.next_page_token;
    }
    keys
}

/// Values of all sizes change and go while they are copied, and their history is trimmed. No row
/// travels between nodes.
async fn busy(cluster: &Cluster) {
    const SIZES: [usize; 7] = [0, 20, 512, 513, 5_000, 20_000, 70_000];
    kvctl(cluster, "keyspace alter default --retention 10m --retention-bytes 256KiB", 0);
    let (client, mut expected) = (cluster.client(), BTreeMap::new());
    let mut write = async |number: usize| {
        let (key, value) =
            (format!("busy-{}", number % 100), vec![number as u8; SIZES[number % 7]]);
        match value.len() {
            0 => drop(client.delete(key.clone()).timeout(TIMEOUT).await.expect("a delete")),
            _ => {
                client.put(key.clone(), value.clone()).timeout(TIMEOUT).await.expect("a put");
            }
        }
        expected.insert(key, value);
    };
    for number in 0..100 {
        write(number).await;
    }
    let is_over = AtomicBool::new(false);
    let changes = async {
        reshard(cluster, "split 1", 2).await;
        reshard(cluster, "merge 2", 1).await;
        is_over.store(true, Ordering::Relaxed);
    };
    let writes = async {
        for number in (100..).take_while(|_| !is_over.load(Ordering::Relaxed)) {
            write(number).await;
        }
    };
    tokio::join!(changes, writes);
    for (key, value) in expected {
        assert!(client.get(key.clone()).await.expect("a read").value == value, "{key}");
    }
    for id in cluster.ids() {
        assert!(!cluster.log(id).contains("snapshot: receiving"), "n{id} got a snapshot");
    }
}

/// Seals shard 1 for a split. Returns the node of its leader, which has crashed right after.
async fn stop_at_seal(cluster: &mut Cluster) -> u64 {
    let holder = cluster.leader(1).await;
    arm(cluster, holder, "SealApplied");
    kvctl(cluster, "shard split 1 --no-wait", 0);
    assert_eq!(block_in_place(|| cluster.wait_exit_within(holder, TIMEOUT)), CRASHED);
    holder
}

/// A shard is sealed, and the meta group cannot switch to its children.
async fn sealed(cluster: &mut Cluster) {
    let (holder, key) = (stop_at_seal(cluster).await, key_in(1, 2, "before"));
    cluster.kill_all();
    // The seal is in the log, and the second time in a checkpoint.
    for _ in 0..2 {
        cluster.start_node(holder);
        cluster.leader(1).await;
        until_async("it is ready", TIMEOUT, || async {
            cluster.status(holder).await.filter(|it| it.ready)
        })
        .await;
        let (mut kv, put) =
            (cluster.kv(holder), PutRequest { key: key.clone().into(), ..Default::default() });
        let (put, got) = tokio::join!(kv.put(put), read_at(cluster, holder, &key, None));
        assert_eq!(
            failure(&put.expect_err("a sealed shard takes a write")).reason(),
            Reason::NoLeader
        );
        assert_eq!(
            failure(&got.expect_err("a sealed shard answers a read")).reason(),
            Reason::NoLeader
        );
        let stale =
            read_at(cluster, holder, &key, at(ReadLevel::Stale)).await.expect("a stale read");
        assert!(stale.found && stale.receipt.is_some_and(|receipt| receipt.age_bound.is_none()));
        assert_eq!(cluster.stop(holder), Exit::Code(0));
    }
    cluster.start_all().await;
}

/// A node is cut off while its replica is rebuilt elsewhere and the shard is split.
async fn away(cluster: &Cluster) {
    let before = holders(&cluster.newest_map().await.expect("the map"));
    let (away, client) = (before[2], cluster.client_of(&before[..2]));
    cluster.wait_converged().await;
    cluster.isolate(away);
    map_where(cluster, "the repair", |map| !holders(map).contains(&away)).await;
    reshard(cluster, "split 1", 2).await;
    let token = client.put("new", "yes").timeout(TIMEOUT).await.expect("a put").token;
    let got = read_at(cluster, away, "new", seen(token)).await;
    assert!(got.ok().is_none_or(|got| got.found), "a session goes back");
    cluster.reconnect(away);
    until_async("it holds nothing", TIMEOUT, || async {
        cluster.status(away).await.filter(|it| it.replicas.iter().all(|it| it.shard == 0))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_clients_hold_outlives_merge_and_split() {
    Scenario::Heritage.run(None).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn rows_change_while_they_are_copied() {
    Scenario::Busy.run(None).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_sealed_shard_answers_only_stale_reads() {
    Scenario::Sealed.run(None).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_node_that_missed_a_split_takes_no_session_back() {
    Scenario::Away.run(None).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn the_retry_of_a_batch_is_answered_although_a_split_has_parted_its_keys() {
    let cluster = start(3, 1, &[]).await;
    let opened = cluster.kv(1).open_session(OpenSessionRequest::default()).await;
    let id = opened.expect("a session").into_inner().session_id;
    let put = |half| BatchOperation {
        key: key_in(half, 2, "batch").into(),
        action: Some(Action::Put(PutAction::default())),
        ..BatchOperation::default()
    };
    let batch = |sequence| {
        let session = Some(WriteSession { id: id.clone(), sequence, ..WriteSession::default() });
        BatchRequest { operations: vec![put(1), put(2)], session, ..BatchRequest::default() }
    };
    cluster.kv(1).batch(batch(1)).await.expect("its keys are in one shard");
    reshard(&cluster, "split 1", 2).await;
    for mut kv in cluster.ids().into_iter().map(|id| cluster.kv(id)) {
        assert!(kv.batch(batch(1)).await.expect("its retry").get_ref().replayed);
        assert_eq!(
            failure(&kv.batch(batch(2)).await.expect_err("refused")).reason(),
            Reason::CrossShard
        );
    }
}

async fn start_seeded(shards: u32, arguments: &[&str]) -> Cluster {
    let mut cluster = Cluster::prepare(ClusterOptions::of(3, shards, arguments));
    use_seeded(&mut cluster);
    cluster.start_all().await;
    fill(&cluster.client(), "before", KEYS).await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_shard_that_is_sealed_for_a_split_that_was_given_up_is_renewed() {
    let mut cluster = start_seeded(1, &["--replicas=1"]).await;
    stop_at_seal(&mut cluster).await;
    // With its only replica down, the mover cannot know of the seal.
    says(&cluster, "move cancel 1", 0, "is cancelled");
    cluster.start_all().await;
    will_say(&cluster, "events", "shard 1 is renewed as shard 4");
    is_whole(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_node_that_is_away_from_the_seal_on_gets_snapshots() {
    let mut cluster = start_seeded(1, &[]).await;
    let away = stop_at_seal(&mut cluster).await;
    map_where(&cluster, "the split", |map| map.shards.len() == 2 && map.reshardings.is_empty())
        .await;
    cluster.start_all().await;
    is_whole(&cluster).await;
    assert!(!cluster.log(away).contains("damaged"));
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_survivor_in_the_middle_of_a_split_is_recovered() {
    let mut cluster = start_seeded(1, &[]).await;
    let survivor = stop_at_seal(&mut cluster).await;
    cluster.kill_all();
    let said = recover(&cluster, &["apply", "--accept-loss"], &[survivor], 0);
    assert!(said.contains("may be missing in 1 of 1 shards"), "{said}");
    cluster.start_node(survivor);
    will_say(&cluster, "events", "shard 1 is renewed");
    check(&cluster.client(), "before", KEYS).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_large_shard_splits_by_itself_and_is_not_merged_back() {
    let cluster = start(3, 1, &["--shard-split-bytes=1MiB"]).await;
    let client = cluster.client();
    for number in 0..150 {
        client
            .put(format!("large-{number}"), vec![number; 10_000])
            .timeout(TIMEOUT)
            .await
            .expect("a put");
    }
    will_say(&cluster, "events", "shard 1 is split into shard 2 and shard 3");
    is_whole(&cluster).await;
    says(&cluster, "shard merge 2", 5, "kvctl cluster set shard-split-bytes");
    says(&cluster, "status", 0, "2 of 2 shards");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn orders_are_refused_in_a_sentence_and_may_be_given_again() {
    let mut cluster = start(3, 3, &[]).await;
    says(&cluster, "shard split 9", 2, "no shard 9");
    says(&cluster, "shard split meta", 2, "meta group");
    says(&cluster, "shard split 1 --at 8", 2, "16 hexadecimal digits");
    says(
        &cluster,
        "shard split 1 --at f000000000000000",
        2,
        "0000000000000000 to 5555555555555555",
    );
    says(&cluster, "shard merge 1 3", 2, "are not adjacent");
    says(&cluster, "shard merge 3 --dry-run", 0, "shard 2 and shard 3 are being merged");
    says(&cluster, "shard split 1 --at 1000000000000000", 0, "done");
    says(&cluster, "shard split 1", 0, "shard 1 is split into shard 4 and shard 5");
    says(&cluster, "shard merge 1", 2, "has become shard 4 and shard 5");
    assert_eq!(cluster.newest_map().await.expect("the map").shards[1].first, 1 << 60);
    says(&cluster, "shards -o table", 0, "1000000000000000");
    cluster.kill(3);
    says(&cluster, "shard split 2", 5, "n3 does not report");
}
