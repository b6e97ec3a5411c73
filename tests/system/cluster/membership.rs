//! Membership changes and replica repair, driven by operator commands.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use quorate_checker::{Header, Options, Verdict, check as check_history};
use quorate_harness::workers::{LoadConfig, Workers};
use quorate_harness::workload::Workload;
use quorate_proto::v1::{ClusterMap, GetStatusResponse, MapNodeState, NodePhase, PutRequest};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::named::{check, fill};
use quorate_tests::raw::key_in;
use quorate_tests::{Cluster, ClusterOptions, Exit, binaries, slots, until, until_async};
use tokio::sync::oneshot;
use tokio::task::{JoinSet, block_in_place};

const SHARDS: u32 = 6;
pub const KEYS: u32 = 60;

/// A cluster with some keys.
pub async fn start(nodes: u64, shards: u32, arguments: &[&str]) -> Cluster {
    let cluster = Cluster::start(ClusterOptions::of(nodes, shards, arguments)).await;
    fill(&cluster.client(), "before", KEYS).await;
    cluster
}

/// What a command prints that ends with this code. Leaders may be changing meanwhile.
pub fn kvctl(cluster: &Cluster, command: &str, code: i32) -> String {
    let words: Vec<&str> = command.split(' ').collect();
    let is_answer = |output: &std::process::Output| !matches!(output.status.code(), Some(3 | 4));
    let output = block_in_place(|| {
        until(command, TIMEOUT, || Some(cluster.kvctl(&words)).filter(is_answer))
    });
    said_with(output, code)
}

fn said_with(output: std::process::Output, code: i32) -> String {
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert_eq!(output.status.code(), Some(code), "{said}");
    said
}

pub fn says(cluster: &Cluster, command: &str, code: i32, words: &str) {
    let said = kvctl(cluster, command, code);
    assert!(said.contains(words), "kvctl {command}: {said}");
}

pub fn will_say(cluster: &Cluster, command: &str, words: &str) {
    let began = Instant::now();
    until(words, Duration::MAX, || {
        let output = kvctl(cluster, command, 0);
        let is_found = output.contains(words);
        assert!(is_found || began.elapsed() < TIMEOUT, "no {words:?} in {output:?}");
        is_found.then_some(())
    });
}

fn will_log(cluster: &Cluster, id: u64, words: &str) {
    until(words, TIMEOUT, || cluster.log(id).contains(words).then_some(()));
}

/// Starts a node that ends at once, with a sentence.
pub fn is_turned_away(cluster: &mut Cluster, id: u64, flags: &[&str], words: &str) {
    cluster.start_node_with(id, flags);
    assert_eq!(block_in_place(|| cluster.wait_exit_within(id, TIMEOUT)), Exit::Code(10));
    let log = cluster.log(id);
    assert!(log.lines().last().is_some_and(|last| last.contains(words)), "{log}");
}

/// Waits for a map in which nothing moves and this holds.
pub async fn map_where(
    cluster: &Cluster,
    what: &str,
    holds: impl Fn(&ClusterMap) -> bool,
) -> ClusterMap {
    let client = cluster.client();
    let fits = |map: &ClusterMap| map.moves.is_empty() && holds(map);
    until_async(what, TIMEOUT, || async { client.map().await.ok().filter(fits) }).await
}

/// The nodes that hold replicas of shards.
pub fn holders(map: &ClusterMap) -> Vec<u64> {
    let nodes = map.shards.iter().flat_map(|shard| &shard.replicas).map(|it| it.node_id);
    nodes.collect::<BTreeSet<u64>>().into_iter().collect()
}

/// Nothing moves, each node has exactly the replicas that vote, these are equal, and no key is
/// lost.
pub async fn is_whole(cluster: &Cluster) {
    cluster.settle().await.expect("the cluster finds its shape");
    cluster.wait_converged().await;
    check(&cluster.client(), "before", KEYS).await;
}

async fn replace(cluster: &mut Cluster, id: u64) {
    kvctl(cluster, &format!("node replace {id}"), 0);
    cluster.start_node(id);
    cluster.wait_ready().await;
    says(cluster, "moves --wait", 0, "nothing moves");
}

/// A plain client of node 1 that never retries: a put each 10 ms, to the shards in turn. Gives the
/// longest time of a shard without an acknowledged one, and how many of how many failed.
fn plain_client(cluster: &Cluster) -> impl Future<Output = (Duration, usize, usize)> + use<> {
    let (kv, (stop, mut stopped)) = (cluster.kv(1), oneshot::channel::<()>());
    let keys: Vec<_> = (1..=SHARDS).map(|shard| key_in(shard.into(), SHARDS, "plain")).collect();
    let begun = Instant::now();
    let puts = tokio::spawn(async move {
        let (mut puts, mut ticks) =
            (JoinSet::new(), tokio::time::interval(Duration::from_millis(10)));
        while stopped.try_recv() == Err(oneshot::error::TryRecvError::Empty) {
            ticks.tick().await;
            let (mut kv, shard) = (kv.clone(), puts.len() % keys.len());
            let (key, value) = (keys[shard].clone().into(), puts.len().to_string().into());
            let put = PutRequest { key, value, ..PutRequest::default() };
            puts.spawn(async move { kv.put(put).await.ok().map(|_| (shard, Instant::now())) });
        }
        puts.join_all().await
    });
    async move {
        drop(stop);
        let puts = puts.await.expect("the client does not panic");
        let failed = puts.iter().filter(|put| put.is_none()).count();
        let ends = (0..SHARDS as usize).flat_map(|shard| [(shard, begun), (shard, Instant::now())]);
        let mut times: Vec<_> = puts.iter().flatten().copied().chain(ends).collect();
        times.sort_unstable();
        let gaps = times.windows(2).map(|two| two[1].1.saturating_duration_since(two[0].1));
        (gaps.max().unwrap_or_default(), failed, puts.len())
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn three_nodes_become_five_and_three_again_under_load() {
    let (gap, failed, all) = grow_and_shrink_under_load().await;
    // These detect a stall on a busy machine. The suite `timing` has the real bounds.
    assert!(gap < Duration::from_secs(24) && failed * 10 < all);
}

/// Adds, replaces and removes nodes, and splits and merges shards. Returns what [`plain_client`]
/// saw meanwhile.
pub async fn grow_and_shrink_under_load() -> (Duration, usize, usize) {
    let mut cluster = start(3, SHARDS, &[]).await;
    let (load, history) =
        (LoadConfig::new(Workload::Register, 1), cluster.directory().join("history"));
    let work = Workers::start(vec![cluster.endpoint(1)], load, &Header::new("shape"), &history);
    let (work, plain) = (work.expect("the history can be written"), plain_client(&cluster));
    cluster.join().await;
    cluster.join().await;
    kvctl(&cluster, "moves --wait", 0);
    map_where(&cluster, "all hold replicas", |map| {
        holders(map).len() == 5 && map.meta_replicas.len() == 5
    })
    .await;

    cluster.kill(4);
    cluster.wipe(4);
    is_turned_away(&mut cluster, 4, &[], "kvctl node replace 4");
    replace(&mut cluster, 4).await;

    says(&cluster, "shard split 1", 0, "done");
    says(&cluster, "shard merge 3", 0, "done");
    for id in [2, 3] {
        says(&cluster, &format!("node decommission {id}"), 0, "is decommissioned");
        assert_eq!(block_in_place(|| cluster.wait_exit_within(id, TIMEOUT)), Exit::Code(0));
        is_turned_away(&mut cluster, id, &[], "was removed");
        cluster.forget(id);
    }
    kvctl(&cluster, "verify", 0);
    assert!(!kvctl(&cluster, "events", 0).contains("damaged"));
    let (gap, failed, all) = plain.await;
    println!("a shard was at most {gap:?} without a write; {failed} of {all} puts failed");
    let recorded = work.finish().await.expect("the history can be read");
    let report = check_history(&recorded.history, &Options::default());
    assert_eq!((report.verdict, &recorded.violations[..]), (Verdict::Valid, &[][..]), "{report}");
    says(&cluster, "events", 0, "replica rebuilt on n4 (replica lost)");
    cluster.kill_all();
    cluster.start_all().await;
    is_whole(&cluster).await;
    (gap, failed, all)
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn each_founder_loses_its_disk_in_turn() {
    let mut cluster = start(3, 2, &[]).await;
    // The second time node 1 finds no founder's directory any more.
    for id in [1, 2, 3, 1] {
        cluster.kill(id);
        cluster.wipe(id);
        is_turned_away(&mut cluster, id, &[], &format!("kvctl node replace {id}"));
        replace(&mut cluster, id).await;
    }
    is_whole(&cluster).await;
    cluster.kill(2);
    kvctl(&cluster, "node replace 2", 0);
    is_turned_away(&mut cluster, 2, &[], "was given up");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_silent_node_is_repaired_and_cleans_up_when_it_comes_back() {
    let mut cluster = start(3, SHARDS, &["--repair-after=3s"]).await;
    kvctl(&cluster, "balance off", 0);
    cluster.kill(3);
    will_say(&cluster, "moves", "n3 holds replicas and is unreachable");
    will_say(&cluster, "moves", "too few nodes can hold");
    cluster.join().await;
    map_where(&cluster, "the repair", |map| holders(map) == [1, 2, 4]).await;
    for _ in 0..2 {
        cluster.start_node(3);
        until_async("node 3 holds nothing", TIMEOUT, || async {
            cluster.status(3).await.filter(|status| status.ready && status.replicas.is_empty())
        })
        .await;
        cluster.kill(3);
    }
    cluster.start_all().await;
    will_say(&cluster, "balance plan", "→ n3");
    kvctl(&cluster, "balance now", 0);
    map_where(&cluster, "the balance", |map| holders(map).len() == 4).await;
    is_whole(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_node_with_an_old_map_makes_a_majority_with_one_that_it_never_knew() {
    let mut cluster = start(3, 2, &[]).await;
    cluster.kill(3);
    cluster.join().await;
    kvctl(&cluster, "node decommission 1", 0);
    let first = cluster.peer_address(1);
    cluster.forget(1);
    cluster.kill(2);
    cluster.start_node_with(3, &["--join", &first]);
    cluster.wait_ready().await;
    check(&cluster.client(), "before", KEYS).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn one_node_grows_only_when_it_could_not_found_a_second_cluster() {
    let mut cluster = start(1, 2, &[]).await;
    let second = cluster.add_node();
    cluster.start_node(second);
    will_log(&cluster, second, "would bootstrap a second one");
    assert_eq!(cluster.stop(1), Exit::Code(0));
    cluster.start_all().await;
    // Two voters would stop when either fails.
    says(&cluster, "moves", 0, "nothing moves");
    assert_eq!(holders(&map_where(&cluster, "any", |_| true).await), [1]);
    cluster.join().await;
    is_whole(&cluster).await;
    cluster.kill(1);
    cluster.wipe(1);
    replace(&mut cluster, 1).await;
    is_whole(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn the_number_of_replicas_changes_also_while_a_node_is_dead() {
    let mut cluster = start(5, 3, &[]).await;
    let has =
        |count| move |map: &ClusterMap| map.shards.iter().all(|it| it.replicas.len() == count);
    kvctl(&cluster, "cluster set replicas 5", 0);
    map_where(&cluster, "five replicas", has(5)).await;
    cluster.kill(3);
    kvctl(&cluster, "cluster set replicas 1", 0);
    kvctl(&cluster, "node decommission 2", 0);
    map_where(&cluster, "one replica", has(1)).await;
    kvctl(&cluster, "node remove 3", 0);
    cluster.forget(2);
    cluster.forget(3);
    kvctl(&cluster, "cluster set replicas 3", 0);
    is_whole(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn what_the_cluster_could_not_bear_is_refused_in_a_sentence() {
    let mut cluster = start(3, 2, &[]).await;
    says(&cluster, "node decommission 3", 5, "nodes for 2 of their 3 replicas");
    says(&cluster, "node remove 3", 5, "--even-so");
    says(&cluster, "node replace 3", 5, "still reachable");
    says(&cluster, "cluster set replicas 5", 5, "--join");
    says(&cluster, "cluster set replicas 2", 2, "1, 3, 5 or 7");
    says(&cluster, "node remove 9", 2, "no node 9");
    says(&cluster, "cluster set leader-zones a", 2, "no node is in zone");
    says(&cluster, "node remove 3 --even-so --dry-run", 0, "tolerate fewer failures");
    assert_eq!(kvctl(&cluster, "events", 0), "", "nothing was changed");

    let new = cluster.add_node();
    is_turned_away(&mut cluster, new, &["--cluster-name", "other"], "is named quorate");
    is_turned_away(&mut cluster, new, &["--feature-level", "2"], "format level 2");
    cluster.start_node_with(new, &["--advertise", "127.0.0.1:9"]);
    will_log(&cluster, new, "cannot reach this node at 127.0.0.1:9");
    cluster.kill(new);

    cluster.kill(3);
    says(&cluster, "node remove 2 --even-so", 5, "no majority");
    kvctl(&cluster, "node remove 3 --even-so", 0);
    will_say(&cluster, "status", "UNDER_REPLICATED");
    let thin = || cluster.metric(1, "quorate_shards_under_replicated");
    until("the gauge", TIMEOUT, || (thin() == 2.0).then_some(()));
    cluster.forget(3);
    cluster.start_node_with(new, &["--clock-offset-ms", "3600000"]);
    will_log(&cluster, new, "the clock of this node is off");
    kvctl(&cluster, "node admit 4", 0);
    is_whole(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn labels_pin_leaders_and_replicas_to_zones() {
    let cluster = start(4, 4, &[]).await;
    for command in ["1 zone=a", "2 zone=b", "3 zone=c", "4 zone=d"] {
        kvctl(&cluster, &format!("node label {command}"), 0);
    }
    kvctl(&cluster, "cluster set replica-zones b,c,d", 0);
    says(&cluster, "node label 2 zone=a", 5, "nodes for 2 of their 3 replicas");
    kvctl(&cluster, "cluster set leader-zones d", 0);
    map_where(&cluster, "the zones", |map| holders(map) == [2, 3, 4]).await;
    until_async("node 4 leads all", TIMEOUT, || async {
        cluster.leaders().await.into_values().eq([4; 5]).then_some(())
    })
    .await;
    is_whole(&cluster).await;
}

/// Waits until a part of shard 1 is copied at a known rate, which must be about 1 MiB a second or
/// less. A new leader of the meta group knows none at first, and says 0.
fn copies_slowly(cluster: &Cluster, what: &str) {
    let rate = until(&format!("a rate of {what}"), TIMEOUT, || {
        let report: serde_json::Value =
            serde_json::from_str(&kvctl(cluster, "moves -o json", 0)).ok()?;
        let one = report["moves"].as_array()?.iter().find(|one| one["shard"] == 1)?;
        let (copied, rate) = (one["copied_bytes"].as_u64()?, one["bytes_per_second"].as_u64()?);
        (copied > 3 << 20 && rate > 0).then_some(rate)
    });
    assert!(rate < 2 << 20, "{what}: {rate} bytes a second");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_slow_move_shows_its_progress_and_is_cancelled() {
    let mut cluster = start(3, 1, &["--memory=128MiB", "--move-rate=1MiB"]).await;
    let client = cluster.client();
    for number in 0..400_u32 {
        let put = client.put(format!("large-{number}"), vec![number as u8; 100 << 10]);
        put.timeout(TIMEOUT).await.expect("a put");
    }
    kvctl(&cluster, "balance off", 0);
    cluster.join().await;
    kvctl(&cluster, "shard split 1 --no-wait", 0);
    copies_slowly(&cluster, "the split");
    kvctl(&cluster, "move cancel 1", 0);
    kvctl(&cluster, "node decommission 3 --no-wait", 0);
    copies_slowly(&cluster, "the move");
    for leader in [2, 1] {
        kvctl(&cluster, &format!("transfer 0 n{leader}"), 0);
        copies_slowly(&cluster, "the move, as a new leader of the meta group sees it");
    }
    until("the gauge", TIMEOUT, || (cluster.metric(1, "quorate_moves") == 1.0).then_some(()));
    says(&cluster, "nodes", 0, "leaving");
    says(&cluster, "move cancel 1", 0, "is cancelled");
    will_say(&cluster, "events", "shard 1: move cancelled");
    says(&cluster, "node admit 3", 0, "stays a member");
    let stays =
        |map: &ClusterMap| map.nodes.iter().all(|it| it.state() == MapNodeState::Unspecified);
    assert_eq!(holders(&map_where(&cluster, "all stay", stays).await), [1, 2, 3]);
    is_whole(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn many_small_replicas_with_recent_writes_share_the_move_rate() {
    const MIB: u32 = 16;
    let mut cluster = start(3, 16, &["--move-rate=1MiB"]).await;
    // A stop writes checkpoints. Without one, a shard has no snapshot to send.
    for id in cluster.ids() {
        assert_eq!(cluster.stop(id), Exit::Code(0));
    }
    cluster.start_all().await;
    let client = cluster.client();
    for number in 0..MIB * 16 {
        let put = client.put(format!("recent-{number}"), vec![number as u8; 64 << 10]);
        put.timeout(TIMEOUT).await.expect("a put");
    }
    kvctl(&cluster, "balance off", 0);
    cluster.join().await;
    let begun = Instant::now();
    kvctl(&cluster, "node decommission 3", 0);
    assert!(begun.elapsed().as_secs() >= u64::from(MIB - 2), "{:?}", begun.elapsed());
    is_whole(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn copies_give_way_to_a_few_clients_and_repairs_do_not() {
    slots::run_alone();
    const MIB: u32 = 24;
    let flags = ["--memory=128MiB", "--move-rate=1GiB", "--move-rate-busy=1MiB"];
    let mut cluster = start(3, 1, &flags).await;
    let client = cluster.client();
    for number in 0..MIB * 8 {
        let put = client.put(format!("large-{number}"), vec![number as u8; 128 << 10]);
        put.timeout(TIMEOUT).await.expect("a put");
    }
    kvctl(&cluster, "balance off", 0);
    cluster.join().await;
    let mut readers = JoinSet::new();
    for client in std::iter::repeat_n(client, 8) {
        readers.spawn(async move {
            let mut turns = tokio::time::interval(Duration::from_millis(20));
            turns.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
            loop {
                turns.tick().await;
                // Nodes come and go; only the load counts.
                let _ = client.get("none").await;
            }
        });
    }
    for change in ["shard split 1", "node decommission 3"] {
        kvctl(&cluster, &format!("{change} --no-wait"), 0);
        copies_slowly(&cluster, change);
        kvctl(&cluster, "move cancel 1", 0);
    }
    kvctl(&cluster, "node admit 3", 0);
    map_where(&cluster, "all stay", |map| holders(map) == [1, 2, 3]).await;
    cluster.kill(3);
    let begun = Instant::now();
    kvctl(&cluster, "node remove 3", 0);
    map_where(&cluster, "it is repaired", |map| holders(map) == [1, 2, 4]).await;
    assert!(begun.elapsed().as_secs() < u64::from(MIB - 2), "{:?}", begun.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_failed_storage_is_set_aside_only_when_the_others_do_without_it() {
    let mut cluster = start(3, 2, &["--repair-after=1s"]).await;
    let data: Vec<_> = cluster.ids().into_iter().map(|id| cluster.node(id).data.clone()).collect();
    let rename = |at: usize, from, to| {
        std::fs::rename(data[at].join(from), data[at].join(to)).expect("renamed");
    };
    cluster.kill_all();
    (1..3).for_each(|at| rename(at, "MARK", "hidden"));
    cluster.start_missing();
    until_async("two have failed for several reports", TIMEOUT, || async {
        let is_old = |status: &GetStatusResponse| status.uptime.is_some_and(|up| up.seconds >= 5);
        cluster.status(3).await.filter(|it| it.phase() == NodePhase::StorageFailed && is_old(it))
    })
    .await;
    assert!(data.iter().all(|data| !data.join("aside").exists()));

    cluster.kill(2);
    rename(1, "hidden", "MARK");
    cluster.start_all().await;
    is_whole(&cluster).await;
    let mut aside = std::fs::read_dir(data[2].join("aside")).expect("it was set aside").flatten();
    assert!(aside.next().is_some_and(|place| place.path().join("sled/db").exists()));
}

pub fn recover(cluster: &Cluster, words: &[&str], nodes: &[u64], code: i32) -> String {
    let mut command = std::process::Command::new(binaries::path("kvnode"));
    command.arg("recover").args(words);
    for id in nodes {
        command.arg("--data-dir").arg(&cluster.node(*id).data);
    }
    said_with(command.output().expect("kvnode starts"), code)
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn one_survivor_of_three_begins_a_new_history() {
    let mut cluster = start(3, 2, &[]).await;
    cluster.wait_converged().await;
    recover(&cluster, &["plan"], &[3], 11);
    cluster.kill(3);
    let token = format!("--token-file {}", cluster.directory().join("token").display());
    kvctl(&cluster, &format!("put without-3 yes {token}"), 0);
    cluster.kill_all();
    assert!(recover(&cluster, &["plan"], &[2, 3], 0).contains("No acknowledged write is missing"));
    assert!(recover(&cluster, &["plan"], &[3], 0).contains("may be missing in 2 of 2 shards"));
    let names_sessions = |nodes| {
        let said = recover(&cluster, &["plan", "--sessions"], nodes, 0);
        said.split_whitespace().any(|word| word.len() == 48)
    };
    assert!(names_sessions(&[3]) && !names_sessions(&[2, 3]));
    assert!(recover(&cluster, &["apply"], &[3], 2).contains("--accept-loss"));
    for _ in 0..2 {
        let said = recover(&cluster, &["apply", "--accept-loss"], &[3], 0);
        assert!(said.contains("may be missing in 2 of 2 shards"), "{said}");
    }
    // The others are not lost after all, and have a leader before they meet the survivor.
    (1..=2).for_each(|id| cluster.start_node(id));
    cluster.wait_ready().await;
    cluster.start_node(3);
    for id in [1, 2] {
        assert_eq!(block_in_place(|| cluster.wait_exit_within(id, TIMEOUT)), Exit::Code(10));
    }
    cluster.wait_ready().await;
    kvctl(&cluster, "get without-3", 1);
    says(&cluster, &format!("get without-3 --consistency session {token}"), 5, "history");
    for id in [1, 2] {
        is_turned_away(&mut cluster, id, &[], "was given up");
        cluster.wipe(id);
    }
    cluster.start_all().await;
    is_whole(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn recovery_takes_the_best_replica_of_each_shard_and_empties_those_without_one() {
    let mut cluster = start(5, 20, &[]).await;
    cluster.wait_converged().await;
    cluster.kill(4);
    fill(&cluster.client(), "later", KEYS).await;
    cluster.wait_converged().await;
    let map = cluster.client().map().await.expect("the map");
    cluster.kill_all();
    let said = recover(&cluster, &["apply", "--accept-loss"], &[4, 5], 0);
    assert!(said.contains("all are lost"), "{said}");
    (1..=3).for_each(|id| cluster.wipe(id));
    (4..=5).for_each(|id| cluster.start_node(id));
    cluster.wait_ready().await;
    cluster.start_all().await;
    cluster.settle().await.expect("the cluster finds its shape");
    let client = cluster.client();
    for (name, nodes) in [("before", &[4, 5][..]), ("later", &[5])] {
        for key in (0..KEYS).map(|number| format!("{name}-{number}")) {
            let shard = &map.shards
                [client.locate(key.clone()).await.expect("it has a place").shard as usize - 1];
            let found = client.get(key.clone()).await.expect("a read").found;
            assert_eq!(found, nodes.iter().any(|id| shard.has_voter_on(*id)), "{key}");
        }
    }
}
