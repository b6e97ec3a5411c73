//! Backups of a bank under kills, splits and merges, and restores and reverts to random times.
//!
//! `QUORATE_SEED` chooses the transfers, faults and times. `QUORATE_ROUNDS` lengthens the run.

#![cfg(feature = "full")]

use std::fs;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_client::{Client, txn};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::{Cluster, ClusterOptions, Exit, seed, until, until_async};
use rand::prelude::*;
use rustix::process::Signal;
use serde_json::Value;
use tokio::task::{JoinSet, spawn_blocking};

use super::support::{Contents, command, contents, fill, key_flags, kvctl, kvctl_json, spawn};
use crate::cluster::membership::map_where;

const ACCOUNTS: i64 = 48;
const BALANCE: i64 = 1_000;
/// The bank is in the first. Each link of the causal chain is written to both, in this order.
const KEYSPACES: [&str; 2] = ["default", "echo"];
/// For each round and each of the two locations.
const RESTORES: usize = 5;
/// Leaves processor time for the backups.
const PAUSE: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    Split,
    Merge,
}

struct Workload {
    /// The acknowledged transfers between shards, and the links of the chain.
    progress: [Arc<AtomicU64>; 2],
    _tasks: JoinSet<()>,
}

impl Workload {
    async fn start(client: &Client, rng: &mut StdRng) -> Self {
        for number in 0..ACCOUNTS {
            client.put(account(number), BALANCE.to_string()).await.expect("an account");
            // These make a full backup read the accounts at different times.
            let padding: Vec<u8> = (0..64 << 10).map(|_| rng.random()).collect();
            client.put(format!("{number:02}/padding"), padding).await.expect("a put");
        }
        let (progress, mut tasks) = (<[Arc<AtomicU64>; 2]>::default(), JoinSet::new());
        for _ in 0..3 {
            tasks.spawn(transfer(client.clone(), StdRng::from_rng(rng), progress[0].clone()));
        }
        tasks.spawn(extend_chain(client.clone(), progress[1].clone()));
        Self { progress, _tasks: tasks }
    }

    fn wait_for_progress(&self) {
        for count in &self.progress {
            let goal = count.load(Ordering::Relaxed) + 10;
            until("the workload advances", TIMEOUT, || {
                (count.load(Ordering::Relaxed) >= goal).then_some(())
            });
        }
    }
}

fn account(number: i64) -> String {
    format!("{number:02}/balance")
}

async fn transfer(client: Client, mut rng: StdRng, done: Arc<AtomicU64>) {
    loop {
        tokio::time::sleep(PAUSE).await;
        let [from, to] = [(); 2].map(|()| account(rng.random_range(0..ACCOUNTS)));
        let Ok(map) = client.map().await else { continue };
        if map.shard_of(from.as_bytes()) == map.shard_of(to.as_bytes()) {
            continue;
        }
        let amount = rng.random_range(1..100);
        let result = (client.txn())
            .then(txn::delete(format!("{from}/credited")))
            .then(txn::put(format!("{to}/credited"), from.clone()))
            .then(txn::increment(from, -amount))
            .then(txn::increment(to, amount))
            .await;
        // The total is the same after any outcome.
        done.fetch_add(result.is_ok().into(), Ordering::Relaxed);
    }
}

fn link(number: u64) -> String {
    format!("link/{number:08}")
}

async fn extend_chain(client: Client, done: Arc<AtomicU64>) {
    loop {
        let key = link(done.load(Ordering::Relaxed));
        for keyspace in KEYSPACES {
            while client.keyspace(keyspace).put(key.clone(), "").await.is_err() {
                tokio::time::sleep(PAUSE).await;
            }
        }
        done.fetch_add(1, Ordering::Relaxed);
    }
}

async fn inject(fault: Fault, cluster: &mut Cluster, workload: &Workload, rng: &mut StdRng) {
    let shards = map_where(cluster, "the map", |map| map.reshardings.is_empty()).await.shards;
    let at = rng.random_range(1..shards.len());
    let (neighbour, shard) = (shards[at - 1].id, shards[at].id);
    println!("{fault:?} at shard {shard}");
    let (order, count) = match fault {
        Fault::Split => (format!("shard split {shard}"), shards.len() + 1),
        Fault::Merge => (format!("shard merge {neighbour} {shard}"), shards.len() - 1),
        Fault::Kill => {
            let leader = cluster.leader(shard).await;
            assert_eq!(cluster.kill(leader), Exit::Signal(Signal::KILL.as_raw()));
            workload.wait_for_progress();
            cluster.start_node(leader);
            return cluster.wait_ready().await;
        }
    };
    // The order can be refused just after a restart, or succeed without a response.
    until_async(&order, TIMEOUT, || async {
        println!("{:?}", command(&cluster.endpoints(), &order).output());
        let map = cluster.newest_map().await.ok()?;
        (map.shards.len() == count && map.shards.iter().all(|it| it.id != shard)).then_some(())
    })
    .await;
    workload.wait_for_progress();
}

/// Takes a backup, again if the cluster is unavailable, and returns its time.
fn back_up(endpoints: &str, location: &str, kind: &str) -> u64 {
    let flag = if kind == "full" { "--rate-limit 1MiB" } else { "--incremental" };
    let mut create = command(endpoints, &format!("backup create {location} {flag} -o json"));
    let output = until("a backup ends", 2 * TIMEOUT, || {
        Some(create.output().expect("kvctl starts")).filter(|it| it.status.code() != Some(3))
    });
    assert!(output.status.success(), "{output:?}");
    let result: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    assert_eq!(result["kind"], kind, "{result}");
    time(&result["time"])
}

fn time(value: &Value) -> u64 {
    value.as_str().and_then(|text| text.parse().ok()).expect("a time")
}

fn time_in(line: &str) -> u64 {
    time(&serde_json::from_str::<Value>(line).expect("JSON")["time"])
}

fn total(bank: &Contents) -> i64 {
    let balance = |number| String::from_utf8_lossy(&bank[account(number).as_bytes()].0);
    (0..ACCOUNTS).map(|number| balance(number).parse::<i64>().expect("a number")).sum()
}

/// Returns the length of the chain, which must have no gap.
fn links(keyspace: &Contents) -> usize {
    let links: Vec<_> = keyspace.keys().filter(|key| key.starts_with(b"link/")).collect();
    links.iter().zip(0..).for_each(|(key, number)| assert_eq!(**key, link(number)));
    links.len()
}

/// Restores into a new cluster, checks the result, and returns the length of its chain.
async fn check_restore(source: &Client, location: &str, at: u64, rng: &mut StdRng) -> usize {
    let nodes = *[1, 1, 1, 1, 2, 4].choose(rng).expect("a size");
    println!("restoring {location} at {at} into {nodes} nodes");
    let target = Cluster::start(ClusterOptions::of(nodes, rng.random_range(1..=4), &[])).await;
    let result = kvctl_json(&target, &format!("backup restore {location} --at {at}"));
    assert_eq!(time(&result["time"]), at);
    let mut restored = Vec::new();
    for name in KEYSPACES {
        restored.push(contents(&target.client().keyspace(name)).await);
    }
    assert_eq!(total(&restored[0]), ACCOUNTS * BALANCE);
    let (causes, effects) = (links(&restored[0]), links(&restored[1]));
    assert!(causes == effects || causes == effects + 1, "{causes} links, but {effects} echoes");
    for (name, restored) in KEYSPACES.into_iter().zip(restored) {
        let snapshot = source.keyspace(name).scan().at(at).collect().await.expect("a snapshot");
        assert_eq!(restored.len(), snapshot.len(), "the keys of {name}");
        for row in snapshot {
            assert!(restored.get(&row.key) == Some(&(row.value, 0)), "{name}: {:?}", row.key);
        }
    }
    causes
}

/// Kills a full backup once it has stored data, which it leaves behind.
fn kill_backup(cluster: &Cluster, location: &str, flags: &str) {
    let bases = || {
        let chains = fs::read_dir(location).into_iter().flatten().flatten();
        let files = chains.flat_map(|it| fs::read_dir(it.path())).flatten().flatten();
        files.filter(|it| it.file_name().to_string_lossy().starts_with("base-")).count()
    };
    let before = bases();
    let mut backup =
        spawn(cluster, &format!("backup create {location} {flags} --rate-limit 512KiB"));
    until("an object is stored", 2 * TIMEOUT, || (bases() > before).then_some(()));
    backup.signal(Signal::KILL);
    assert_eq!(backup.wait_exit(), Exit::Signal(Signal::KILL.as_raw()));
}

#[tokio::test(flavor = "multi_thread")]
async fn every_restore_is_a_state_that_the_bank_had() {
    check_backups(false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_restore_of_an_encrypted_backup_is_a_state_that_the_bank_had() {
    check_backups(true).await;
}

async fn check_backups(encrypted: bool) {
    let rounds = std::env::var("QUORATE_ROUNDS");
    let rounds: usize = rounds.map_or(2, |it| it.parse().expect("QUORATE_ROUNDS is a number"));
    let rng = &mut StdRng::seed_from_u64(seed());
    let mut source = Cluster::start(ClusterOptions::of(3, 3, &[])).await;
    // Only the comparison with snapshot reads needs a retention.
    let retention = "--retention 24h --retention-bytes 1GiB";
    kvctl(&source, &format!("keyspace alter default {retention}"));
    kvctl(&source, &format!("keyspace create echo --shards 2 {retention}"));
    let [periodic, continuous] =
        ["periodic", "continuous"].map(|name| source.directory().join(name).display().to_string());
    let workload = Workload::start(&source.client(), rng).await;
    let [write, read] = match key_flags(&source, "key") {
        [recipient, identity] if encrypted => [recipient + " --compress --users", identity],
        _ => Default::default(),
    };
    let job = format!("{periodic} {write}");
    kill_backup(&source, &periodic, &write);

    let follow = format!("backup create {continuous} {write} --follow --interval 1s -o json");
    let mut follower = spawn(&source, &follow);
    let followed_from = time_in(&follower.line(&[r#""kind":"full""#]));
    let mut chains: Vec<(&str, RangeInclusive<u64>, usize)> = Vec::new();
    let (mut faults, mut last) = ([Fault::Kill, Fault::Split, Fault::Merge], 0);
    faults.shuffle(rng);
    for _ in 0..rounds {
        // Another fault meets the full backup in each round.
        faults.rotate_left(1);
        let mut first = None;
        for fault in faults.into_iter().chain([Fault::Kill]) {
            let kind = if first.is_none() { "full" } else { "incremental" };
            let (endpoints, location) = (source.endpoints(), job.clone());
            let backup = spawn_blocking(move || back_up(&endpoints, &location, kind));
            // Varies the step of the backup that the fault interrupts.
            let delay_max = if first.is_none() { 1_500 } else { 100 };
            tokio::time::sleep(Duration::from_millis(rng.random_range(0..delay_max))).await;
            inject(fault, &mut source, &workload, rng).await;
            first = first.or(Some(backup.await.expect("a backup")));
        }
        last = back_up(&source.endpoints(), &job, "incremental");
        follower.signal(Signal::KILL);
        follower.wait_exit();
        follower = spawn(&source, &follow);
        chains.push((&periodic, first.expect("a full backup")..=last, RESTORES));
    }
    while time_in(&follower.line(&[r#""kind":"incremental""#])) < last {}
    follower.signal(Signal::INT);
    assert_eq!(follower.wait_exit(), Exit::Code(130));
    chains.push((&continuous, followed_from..=last, RESTORES * rounds));
    drop(workload);

    for (location, covered, restores) in chains {
        kvctl(&source, &format!("backup prune {location} --grace 0s"));
        assert_eq!(kvctl_json(&source, &format!("backup verify {location}"))["leftovers"], 0);
        let location = &format!("{location} {read}");
        kvctl(&source, &format!("backup verify {location}"));
        let mut times = vec![*covered.start(), *covered.end()];
        times.resize_with(restores, || rng.random_range(covered.clone()));
        let mut lengths = Vec::new();
        for at in times {
            lengths.push(check_restore(&source.client(), location, at, rng).await);
        }
        assert!(lengths[0] < lengths[1], "nothing was written in {covered:?}");
    }
}

/// Reverts the keyspace. The first run is killed among its writes, and a node during the second.
/// Returns the start cut.
async fn revert_under_kills(cluster: &mut Cluster, target: &str, rng: &mut StdRng) -> u64 {
    let (client, revert) = (cluster.client(), format!("revert --prefix= --yes -o json {target}"));
    let mut watcher = client.watch().await.expect("a watch");
    let mut first = spawn(cluster, &revert);
    let plan: Value = serde_json::from_str(&first.line(&["start_cut"])).expect("JSON");
    let written = tokio::time::timeout(TIMEOUT, watcher.next()).await;
    written.expect("a write").expect("an event");
    first.signal(Signal::KILL);
    assert_eq!(first.wait_exit(), Exit::Signal(Signal::KILL.as_raw()));
    drop(watcher);

    let shard = client.map().await.expect("a map").shards.choose(rng).expect("a shard").id;
    let (start, leader) = (time(&plan["start_cut"]), cluster.leader(shard).await);
    let mut second = spawn(cluster, &format!("{revert} --start {start}"));
    second.line(&["start_cut"]);
    cluster.kill(leader);
    println!("{}", second.line(&[r#""changed":0"#]));
    assert_eq!(second.wait_exit(), Exit::Code(0));
    cluster.start_node(leader);
    cluster.wait_ready().await;
    start
}

#[tokio::test(flavor = "multi_thread")]
async fn every_revert_ends_at_a_state_that_the_bank_had() {
    let rng = &mut StdRng::seed_from_u64(seed());
    let mut cluster = Cluster::start(ClusterOptions::of(3, 3, &[])).await;
    kvctl(&cluster, "keyspace alter default --retention 24h --retention-bytes 1GiB");
    kvctl(&cluster, "keyspace create echo --shards 2");
    let (client, location) = (cluster.client(), super::backups::location(&cluster));
    // These lie among the accounts, and make a revert last long enough to be killed.
    fill(&client, "20/statement/", 2_000).await;
    let workload = Workload::start(&client, rng).await;
    let [recipient, identity] = key_flags(&cluster, "key");
    let job = format!("{location} {recipient} --compress");
    let first = back_up(&cluster.endpoints(), &job, "full");
    for fault in [Fault::Split, Fault::Kill, Fault::Merge] {
        inject(fault, &mut cluster, &workload, rng).await;
    }
    let last = back_up(&cluster.endpoints(), &job, "incremental");
    drop(workload);
    kvctl(&cluster, "del --prefix 2");

    let assert_state_of = async |at| {
        let rows = client.scan().at(at).collect().await.expect("a snapshot");
        let expected: Contents = rows.into_iter().map(|it| (it.key, (it.value, 0))).collect();
        assert!(contents(&client).await == expected, "the keys differ from those at {at}");
        expected
    };
    for from in [String::new(), format!("--from {location} {identity}")] {
        let at = rng.random_range(first..=last);
        let start = revert_under_kills(&mut cluster, &format!("--to {at} {from}"), rng).await;
        assert_eq!(total(&assert_state_of(at).await), ACCOUNTS * BALANCE);
        revert_under_kills(&mut cluster, &format!("--to {start}"), rng).await;
        assert_state_of(start).await;
    }
}
