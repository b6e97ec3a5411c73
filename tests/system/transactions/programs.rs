//! What programs do in each kind of keyspace, and what they cost.

use futures::future::join_all;
use quorate_client::txn::{self, CommitResponseExt};
use quorate_proto::v1::txn_result::Kind;
use quorate_proto::v1::{Reason, TxnScanResult};

use super::*;

fn rows(scan: Option<&TxnScanResult>) -> String {
    let rows = scan.expect("the result of a scan").rows.iter();
    let rows = rows.map(|row| format!("{}={}", row.key.escape_ascii(), row.value.escape_ascii()));
    rows.collect::<Vec<_>>().join(" ")
}

#[tokio::test(flavor = "multi_thread")]
async fn one_shard_takes_one_entry_and_none_to_read() {
    let cluster = start(1).await;
    let (client, keys) = (cluster.client(), ["{u}a", "{u}b"].map(String::from));
    let before = index_of(&client, "{u}a").await;
    let written = client.commit(transfer(&keys)).await.unwrap();
    assert_eq!(written.revision, before + 1);
    for key in keys {
        let got = client.get(key).await.unwrap();
        assert_eq!((got.revision, got.log_time), (written.revision, written.log_time));
    }

    let read = client.txn().when(txn::key("{u}a").number().eq(-1)).then(txn::get("{u}b"));
    let read = read.await.unwrap();
    assert_eq!(read.key_result(0).unwrap().value, "1");
    assert!(read.log_time >= written.log_time);
    assert_eq!(index_of(&client, "{u}a").await, before + 1);
    let count = |path| cluster.metric(1, &format!("quorate_txn_commits_total{{path=\"{path}\"}}"));
    assert_eq!(["one_shard", "read_only", "cross_shard"].map(count), [1.0, 1.0, 0.0]);

    for keys in [["{t}a", "{t}b"].map(String::from), accounts("ttl")] {
        let put = |at: usize| txn::put(keys[at].clone(), "1").ttl(Duration::from_secs(600));
        let written = client.txn().then(put(0)).then(put(1)).await.unwrap();
        let deadline = client.get(keys[1].clone()).await.unwrap().expires_at_ms;
        assert!(deadline.abs_diff((written.log_time >> 16) + 600_000) < 60_000, "{deadline}");
    }
}

async fn check_ranges_and_nesting(client: &Client) {
    for key in ["de/1", "de/2", "de/3", "us/1", "us/2", "us/3"] {
        client.put(key, "1").await.expect("a put");
    }
    let all = || txn::range("", "");
    // The nested compare sees the state before the range delete.
    let nested = txn::program()
        .when(txn::key("us/1").is_absent())
        .then(txn::put("us/9", "wrong"))
        .otherwise(txn::increment("us/1", 5));
    let program = txn::program()
        .when(all().count().eq(6))
        .then(txn::delete_range(txn::range("de/2", "us/3")))
        .then(nested)
        .then(txn::put("de/4", "new"))
        .then(txn::scan(all()).reverse().limit(3))
        .otherwise(txn::scan(all()).count_only())
        .build();
    let done = client.commit(program.clone()).await.expect("a commit");
    assert!(done.succeeded() && done.token.as_ref().is_some_and(|it| it.parts.len() > 1));
    assert_eq!(done.results()[0].kind, Some(Kind::DeleteRange(4)));
    assert_eq!(rows(done.scan_result(3)), "us/3=1 us/1=5 de/4=new");
    for key in ["de/4", "us/1"] {
        assert_eq!(client.get(key).await.expect("a read").log_time, done.log_time);
    }

    let again = client.commit(program).await.expect("a commit");
    assert_eq!((again.succeeded(), again.scan_result(0).map(|it| it.count)), (false, Some(4)));
    let unmet = client.txn().then(txn::delete_range(all())).then(txn::put("us/3", "2").if_absent());
    assert!(!unmet.await.expect("a response").applied);
    for (range, expected) in [
        (all(), "de/1=1 de/4=new us/1=5 us/3=1"),
        (txn::range("e", "v"), "us/1=5 us/3=1"),
        (txn::prefix("de/"), "de/1=1 de/4=new"),
        (txn::prefix("it/"), ""),
    ] {
        let read = client.txn().then(txn::scan(range)).await.expect("a read");
        assert_eq!(rows(read.scan_result(0)), expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ranges_and_nested_programs_span_shards_in_every_kind_of_keyspace() {
    let cluster = start(1).await;
    check_ranges_and_nesting(&cluster.client()).await;
    check_ranges_and_nesting(&create(&cluster, "logs", "--partition range --split-at de/3,m"))
        .await;
    let users = create(&cluster, "users", "--partition list --list eu=de --list us=us --shards 1");
    check_ranges_and_nesting(&users).await;

    let events = create(&cluster, "events", "--partition round-robin --lanes 2");
    let first = events.append("1").await.unwrap().key;
    events.append("2").await.unwrap();
    let everything = || txn::delete_range(txn::range("", ""));
    for (keyspace, program, reason) in [
        (
            "users",
            txn::program().then(txn::get("de/1")).otherwise(txn::get("it/1")),
            Reason::NoPartition,
        ),
        ("users", txn::program().then(everything()), Reason::NoPartition),
        ("events", txn::program().otherwise(txn::put(first.clone(), "x")), Reason::WrongKind),
        ("nowhere", txn::program().then(txn::get("a")), Reason::BadKeyspace),
    ] {
        let refused = commit(&cluster, 1, request(keyspace, program.build())).await.unwrap_err();
        assert_eq!(refused.reason(), reason, "{refused:?}");
    }
    let drained = events.txn().when(txn::key(first).exists()).then(everything()).await.unwrap();
    assert_eq!(drained.results()[0].kind, Some(Kind::DeleteRange(2)));
    wait_resolved(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn every_client_makes_progress_on_ten_accounts() {
    const CLIENTS: usize = 16;
    const ROUNDS: usize = 6;
    let cluster = start(3).await;
    let client = cluster.client();
    let keys: Vec<String> = (0..5).flat_map(|n| accounts(&format!("account{n}"))).collect();
    let pair = |id: usize, round: usize| [id % 10, (id + round + 1) % 10];
    let transfers = join_all((0..CLIENTS).map(async |id| {
        for round in 0..ROUNDS {
            let program = transfer(&pair(id, round).map(|at| keys[at].clone()));
            client.commit(program).timeout(TIMEOUT).await.unwrap();
        }
    }));
    let audits = async {
        for _ in 0..ROUNDS {
            let read = client.txn().then(txn::scan(txn::prefix("account"))).timeout(TIMEOUT);
            let read = read.await.unwrap();
            let rows = read.scan_result(0).unwrap().rows.iter();
            let numbers =
                rows.map(|row| String::from_utf8_lossy(&row.value).parse::<i64>().unwrap());
            assert_eq!(numbers.sum::<i64>(), 0);
        }
    };
    tokio::join!(transfers, audits);

    let mut expected = [0; 10];
    for [from, to] in (0..CLIENTS).flat_map(|id| (0..ROUNDS).map(move |round| pair(id, round))) {
        expected[from] -= 1;
        expected[to] += 1;
    }
    assert_eq!(join_all(keys.iter().map(|key| balance(&client, key))).await, expected);
    wait_resolved(&cluster).await;
    cluster.wait_converged().await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn every_interactive_client_commits_while_the_others_keep_competing() {
    // A run wins about once in `CLIENTS` tries, and a busy machine allows only a few dozen.
    const CLIENTS: usize = 4;
    const ROUNDS: i64 = 10;
    let cluster = start(3).await;
    let (client, keys) = (cluster.client(), &accounts("contended"));
    let increment = |tx: txn::Transaction| async move {
        for key in keys {
            let stored = tx.get(key.clone()).await?;
            let count: i64 = stored.map_or(0, |it| String::from_utf8_lossy(&it).parse().unwrap());
            tx.put(key.clone(), (count + 1).to_string());
        }
        Ok::<_, quorate_client::Error>(())
    };
    let finished = std::cell::Cell::new(0);
    let commits = join_all((0..CLIENTS).map(async |_| {
        let mut commits = 0;
        while finished.get() < CLIENTS {
            client.transact(increment).timeout(TIMEOUT).await.unwrap();
            commits += 1;
            finished.set(finished.get() + usize::from(commits == ROUNDS));
        }
        commits
    }))
    .await;
    eprintln!("commits by client: {commits:?}");
    for key in keys {
        assert_eq!(balance(&client, key).await, commits.iter().sum::<i64>());
    }
}
