//! Scans, splits and merges in named keyspaces.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures::{StreamExt, stream};
use quorate_client::Client;
use quorate_proto::v1::{MapShard, Reason, ScanRequest, ScanResponse};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::raw::failure;
use quorate_tests::{Cluster, ClusterOptions, slots, until_async};
use tonic::Status;

use crate::cluster::membership::{kvctl, says};

/// A keyspace under test.
struct Keyspace<'a> {
    cluster: &'a Cluster,
    client: Client,
}

impl<'a> Keyspace<'a> {
    fn create(cluster: &'a Cluster, name: &str, flags: &str) -> Self {
        kvctl(cluster, &format!("keyspace create {name} --partition {flags}"), 0);
        Self { cluster, client: cluster.client().keyspace(name) }
    }

    async fn put(&self, keys: impl IntoIterator<Item: Into<String>>, bytes: usize) {
        let put = |key: String| async move {
            self.client.put(key, vec![b'v'; bytes]).await.expect("the request succeeds");
        };
        stream::iter(keys).map(Into::into).for_each_concurrent(32, put).await;
    }

    async fn shards(&self) -> Vec<MapShard> {
        let map = self.cluster.newest_map().await.expect("the map is known");
        map.shards_in(
            map.keyspace_named(self.client.keyspace_name()).expect("the keyspace exists").id,
        )
        .to_vec()
    }

    /// Returns the start of each shard, separated by commas.
    async fn starts(&self) -> String {
        self.shards().await.iter().map(|it| text(&it.start)).collect::<Vec<_>>().join(",")
    }

    /// Runs `kvctl shard COMMAND` on the shard at a position.
    async fn reshard(&self, command: &str, position: usize, code: i32, words: &str) {
        let id = self.shards().await[position].id;
        says(self.cluster, &format!("shard {command} {id}"), code, words);
    }

    fn between(&self, start: &'static str, end: &'static str) -> ScanRequest {
        let keyspace = self.client.keyspace_name().to_owned();
        ScanRequest { keyspace, start: start.into(), end: end.into(), ..ScanRequest::default() }
    }

    /// Checks the keys and the number of receipts of a one-page scan, through every node.
    async fn assert_scan(&self, request: ScanRequest, keys: &str, receipts: usize) {
        for node in self.cluster.ids() {
            let (found, last) =
                page(self.cluster, node, request.clone()).await.expect("the scan succeeds");
            assert_eq!((&*found.join(" "), last.receipts.len()), (keys, receipts), "{request:?}");
            assert_eq!(last.token.expect("it is present").parts.len(), receipts);
            assert!(last.next_page_token.is_empty());
        }
    }
}

fn text(key: &[u8]) -> String {
    String::from_utf8_lossy(key).into_owned()
}

/// Returns the keys and the last message of one page.
async fn page(
    cluster: &Cluster,
    node: u64,
    request: ScanRequest,
) -> Result<(Vec<String>, ScanResponse), Status> {
    let mut messages = cluster.kv(node).scan(request).await?.into_inner();
    let (mut keys, mut last) = (Vec::new(), ScanResponse::default());
    while let Some(message) = messages.message().await? {
        keys.extend(message.rows.iter().map(|row| text(&row.key)));
        last = message;
    }
    Ok((keys, last))
}

async fn start(nodes: u64, arguments: &[&str]) -> Cluster {
    let cluster = Cluster::start(ClusterOptions::of(nodes, 1, arguments)).await;
    kvctl(&cluster, "balance off", 0);
    cluster
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_scan_opens_only_the_shards_that_it_reaches() {
    // With one replica, each node reads some shards remotely.
    let cluster = start(3, &["--replicas=1"]).await;
    let logs = Keyspace::create(&cluster, "logs", "range --split-at g,k,p");
    logs.put(["a", "b", "g", "h", "p", "z"], 1).await;
    let all = || logs.between("", "");
    logs.assert_scan(all(), "a b g h p z", 4).await;
    logs.assert_scan(logs.between("", "g"), "a b", 1).await;
    logs.assert_scan(logs.between("g", "p"), "g h", 2).await;
    logs.assert_scan(ScanRequest { limit: 2, ..all() }, "a b", 1).await;
    logs.assert_scan(ScanRequest { limit: 3, reverse: true, ..all() }, "z p h", 3).await;
    assert_eq!(logs.client.scan().start("b").count().await.unwrap(), 5);
    for size in 1..=3 {
        let rows = logs.client.scan().reverse().page_size(size).collect().await.unwrap();
        assert_eq!(rows.iter().map(|row| text(&row.key)).collect::<String>(), "zphgba");
    }

    let users = Keyspace::create(&cluster, "users", "list --list eu=de,fr --shards 2");
    users.put(["de/1", "de/2", "de/3", "de/4", "fr/1"], 1).await;
    users.assert_scan(users.between("", ""), "de/1 de/2 de/3 de/4 fr/1", 4).await;
    users.assert_scan(users.between("fr/", "fr0"), "fr/1", 2).await;
    for (start, end) in [("", "b"), ("es/", "es0"), ("jp/", "")] {
        users.assert_scan(users.between(start, end), "", 1).await;
    }

    let (_, first) = page(&cluster, 1, ScanRequest { page_size: 1, ..all() }).await.unwrap();
    let rest = ScanRequest { page_token: first.next_page_token, ..all() };
    logs.assert_scan(rest.clone(), "b g h p z", 4).await;
    kvctl(&cluster, "keyspace drop logs --yes", 0);
    Keyspace::create(&cluster, "logs", "range");
    let refused = page(&cluster, 1, rest).await.unwrap_err();
    assert_eq!(failure(&refused).reason(), Reason::BadPageToken);
}

#[tokio::test(flavor = "multi_thread")]
async fn scans_return_each_key_once_through_splits_and_merges() {
    let cluster = start(3, &["--replicas=1"]).await;
    // The outer shards are empty, so some pages meet a change before their first row.
    let logs = Keyspace::create(&cluster, "logs", "range --split-at k,k2,l");
    let keys: Vec<String> = (0..60).map(|n| format!("k{n:02}")).collect();
    logs.put(&keys, 1).await;
    let is_done = Arc::new(AtomicBool::new(false));
    let scanners = [false, true].map(|reverse| {
        let (client, mut keys, is_done) = (logs.client.clone(), keys.clone(), is_done.clone());
        if reverse {
            keys.reverse();
        }
        tokio::spawn(async move {
            while !is_done.load(Ordering::Relaxed) {
                let scan = if reverse { client.scan().reverse() } else { client.scan() };
                let rows = scan.collect().await.unwrap();
                assert_eq!(rows.iter().map(|row| text(&row.key)).collect::<Vec<_>>(), keys);
            }
        })
    });
    logs.reshard("split", 2, 0, "done").await;
    logs.reshard("merge", 1, 0, "done").await;
    logs.reshard("split --key-encoding hex --at-key 6b3035", 1, 0, "done").await;
    assert_eq!(logs.starts().await, ",k,k05,k4,l");
    is_done.store(true, Ordering::Relaxed);
    for scanner in scanners {
        scanner.await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn splits_and_merges_follow_the_rules_of_the_partitioner() {
    let cluster = start(1, &[]).await;
    let logs = Keyspace::create(&cluster, "logs", "range --split-at g");
    logs.put(["user{1}a", "user{1}b"], 1).await;
    logs.reshard("split", 1, 5, "no two keys").await;
    logs.reshard("split --at-key user{1}b", 1, 2, "after its first `}`").await;
    logs.reshard("split --at 8000000000000000", 1, 2, "splits by key").await;
    logs.reshard("split --at-key g", 0, 2, "before its end").await;
    logs.reshard("split --at-key g", 1, 2, "after the start").await;
    logs.reshard("merge 1", 0, 2, "different keyspaces").await;
    let split = format!("shard split {} --at-key", logs.shards().await[1].id);
    says(&cluster, &format!("{split} private"), 0, "is being split");
    says(&cluster, &format!("{split} private"), 0, "is split");
    says(&cluster, &format!("{split} other"), 2, "has become");
    assert!(!(kvctl(&cluster, "events", 0) + &cluster.log(1)).contains("private"));

    let users = Keyspace::create(&cluster, "users", "list --list eu=de,fr --shards 1");
    users.put(["de/1", "de/2", "de/3", "fr/1"], 1).await;
    users.reshard("merge", 0, 5, "within a listed value").await;
    users.reshard("split --at-key de/2", 0, 2, "splits by hash").await;
    users.reshard("split", 0, 0, "done").await;
    assert_eq!(users.starts().await, "de/,de/,fr/");
    users.reshard("merge", 1, 0, "done").await;
    users.assert_scan(users.between("", ""), "de/1 de/2 de/3 fr/1", 2).await;

    let events = Keyspace::create(&cluster, "events", "round-robin --lanes 2");
    events.reshard("merge", 0, 5, "within a lane").await;
    let mut keys = Vec::new();
    for round in 0..4 {
        for _ in 0..8 {
            keys.push(text(&events.client.append("v").await.unwrap().key));
        }
        keys.sort();
        match round {
            0 => events.reshard(&format!("split --at-key {}", keys[7]), 1, 0, "done").await,
            1 => events.reshard("split", 0, 0, "done").await,
            2 => events.reshard("merge", 3, 0, "done").await,
            _ => events.reshard("split --at-key 0001-1", 2, 2, "only at an existing key").await,
        }
    }
    assert!(keys.contains(&text(&events.shards().await[1].start)));
    events.assert_scan(events.between("", ""), &keys.join(" "), 3).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_large_shard_splits_unless_one_tag_fills_it() {
    let cluster = start(1, &["--shard-split-bytes=1MiB"]).await;
    let logs = Keyspace::create(&cluster, "logs", "range --split-at g");
    logs.put(["a"], 1).await;
    logs.put((0..4).map(|n| format!("b{{tag}}{n}")), 300_000).await;
    logs.put(["melon", "peach", "plum", "quince"], 300_000).await;
    // Shards split in order, so the first has been considered by then.
    until_async("a split", TIMEOUT, || async { logs.shards().await.get(2).cloned() }).await;
    assert_eq!(logs.starts().await, ",g,pl");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn read_replicas_return_after_a_split_and_a_merge() {
    let cluster = start(4, &[]).await;
    kvctl(&cluster, "node label 4 region=us", 0);
    for node in 1..=3 {
        kvctl(&cluster, &format!("node label {node} region=eu"), 0);
    }
    let logs = Keyspace::create(&cluster, "logs", "range --place region=eu --readers region=us:1");
    logs.put(["a", "z"], 1).await;
    let have_readers = || async {
        cluster.settle().await.ok()?;
        let readers = |shard: &MapShard| shard.replicas.iter().filter(|it| it.reader).count();
        logs.shards()
            .await
            .iter()
            .all(|it| (it.replicas.len(), readers(it)) == (4, 1))
            .then_some(())
    };
    until_async("a read replica", TIMEOUT, have_readers).await;
    for (command, shards) in [("split", 2), ("merge", 1)] {
        logs.reshard(command, 0, 0, "done").await;
        until_async("new read replicas", TIMEOUT, have_readers).await;
        logs.assert_scan(logs.between("", ""), "a z", shards).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_hot_key_or_ascending_keys_cause_no_endless_splits() {
    let cluster = start(1, &["--shard-split-load=5"]).await;
    let events = Keyspace::create(&cluster, "events", "round-robin --lanes 1");
    let [hot, ascending, even] =
        ["hot", "ascending", "even"].map(|name| Keyspace::create(&cluster, name, "range"));
    let load = async {
        let mut ticks = tokio::time::interval(Duration::from_millis(10));
        for n in 0..u32::MAX {
            tokio::join!(
                ticks.tick(),
                async { events.client.append("v").await.unwrap() },
                hot.put([format!("{:03}", if n % 20 == 0 { n % 100 } else { 50 })], 1),
                ascending.put([format!("{n:09}")], 1),
                even.put([format!("{:03}", n % 100)], 1),
            );
        }
    };
    // Load is measured over a minute. By the second split, the others have had several trials.
    let splits = until_async("two splits of the even load", Duration::from_secs(400), || async {
        even.shards().await.get(2).cloned()
    });
    tokio::select! {
        () = load => unreachable!("the load outlasts the test"),
        _ = splits => {}
    }
    for keyspace in [events, hot, ascending] {
        assert_eq!(keyspace.shards().await.len(), 1, "{}", keyspace.client.keyspace_name());
    }
}

/// Prints the median latency of a 100-key prefix scan over 64 range shards and 64 hash shards.
#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_prefix_scan_is_faster_by_range_than_by_hash() {
    slots::run_alone();
    let cluster = start(3, &[]).await;
    let prefixes: Vec<String> = (0..64).map(|n| format!("{n:02}/")).collect();
    let range = format!("range --split-at {}", prefixes[1..].join(","));
    let mut keyspaces = [("range", &*range, 1), ("hash", "hash --shards 64", 64)]
        .map(|(name, flags, opened)| (Keyspace::create(&cluster, name, flags), opened, Vec::new()));
    for (keyspace, ..) in &keyspaces {
        keyspace.assert_scan(keyspace.between("", ""), "", 64).await;
        keyspace.put((0..6_400).map(|n| format!("{}{n:04}", prefixes[n % 64])), 100).await;
    }
    // Rounds alternate, so that both see the same background load.
    for _ in 0..10 {
        for (keyspace, opened, times) in &mut keyspaces {
            for prefix in &prefixes {
                let (started, mut count) = (Instant::now(), 0);
                let mut rows = keyspace.client.scan().prefix(prefix.clone()).rows();
                while rows.next().await.unwrap().is_some() {
                    count += 1;
                }
                times.push(started.elapsed());
                assert_eq!((count, rows.receipts().len()), (100, *opened));
            }
        }
    }
    let [range, hash] = keyspaces.map(|(_, _, mut times)| {
        times.sort();
        times[times.len() / 2]
    });
    println!(
        "prefix scan: range {range:.2?}, hash {hash:.2?}, ratio {:.1}",
        hash.div_duration_f64(range)
    );
    assert!(range < hash);
}
