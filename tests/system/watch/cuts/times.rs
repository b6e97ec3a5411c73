//! The time of a cut when shards are idle or lost, or clocks disagree.

#![cfg(feature = "full")]

use std::cell::Cell;

use quorate_proto::v1::ListTransactionsRequest;

use super::*;
use crate::cluster::clocks::write_alone;
use crate::durability::crash_points::{arm, disarm, use_seeded};

/// Starts three nodes that have one unreplicated shard each, with a fast clock on node 1.
/// Returns a key of each node, in key order.
async fn unreplicated(offset_ms: u64) -> (Cluster, [String; 3]) {
    let mut cluster = Cluster::prepare(ClusterOptions::of(3, 3, &["--replicas=1", RETAIN]));
    use_seeded(&mut cluster);
    cluster.start_node_with(1, &["--clock-offset-ms", &offset_ms.to_string()]);
    cluster.start_all().await;
    let map = map_where(&cluster, "the first map", |_| true).await;
    let shard_of = |id| map.shards.iter().find(|it| it.has_voter_on(id)).expect("a shard").id;
    (cluster, [1, 2, 3].map(|id| key_in(shard_of(id), 3, &id.to_string())))
}

async fn wait_for_barrier(cluster: &Cluster) {
    let client = cluster.client();
    until_async("every shard has the barrier", TIMEOUT, || async {
        let listed = client.list_transactions(ListTransactionsRequest::default()).await.ok()?;
        listed.transactions.into_iter().find(|it| it.shards.len() == 3)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_write_falls_below_a_returned_cut() {
    let (cluster, [fast, slow, _]) = unreplicated(1_500).await;
    for (node, strict) in [(1, false), (2, true), (3, false)] {
        let earlier = put(&cluster, &fast, "earlier").await;
        let time = cut(&cluster, node, strict).await.unwrap();
        let later = put(&cluster, &slow, "later").await;
        assert!(earlier <= time && time < later, "{earlier} {time} {later}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_strict_cut_needs_no_token() {
    let (cluster, [fast, slow, _]) = unreplicated(1_500).await;
    let round = Cell::new(0);
    // By its clock alone, the second write of a round precedes the first.
    let write_rounds = async {
        loop {
            put(&cluster, &fast, &round.get().to_string()).await;
            put(&cluster, &slow, &round.get().to_string()).await;
            round.set(round.get() + 1);
        }
    };
    let check_cuts = async {
        for _ in 0..30 {
            let last = round.get();
            until_async("a round ends", TIMEOUT, || async { (round.get() > last).then_some(()) })
                .await;
            let at = cut(&cluster, 3, true).await.unwrap();
            let values = scan(&cluster, 3, scan_request(at, 0)).await;
            let [first, second] = [0, 1].map(|at| values[at].parse::<u64>().unwrap());
            assert!(second >= last && (second..=second + 1).contains(&first), "{values:?}");
        }
    };
    tokio::select! {
        () = write_rounds => {}
        () = check_cuts => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_shard_ends_a_strict_cut() {
    let (mut cluster, [first, second, _]) = unreplicated(0).await;
    cut(&cluster, 3, false).await.unwrap();
    let strict = || within(RPC_TIMEOUT, CutRequest { strict: true, ..CutRequest::default() });
    // Node 3 dies with its shard and its role as coordinator, after it has raised the barrier.
    arm(&cluster, 3, "HoldBarrier");
    let mut coordinator = HistoryClient::new(cluster.channel(3));
    let pending = tokio::spawn(async move { coordinator.cut(strict()).await });
    wait_for_barrier(&cluster).await;
    cluster.kill(3);
    pending.await.unwrap().unwrap_err();
    put(&cluster, &first, "free").await;
    let freed = put(&cluster, &second, "free").await;

    // While the shard is lost, no barrier is raised at all.
    let refused = HistoryClient::new(cluster.channel(1)).cut(strict()).await.unwrap_err();
    assert_eq!(failure(&refused).reason(), Reason::NoLeader);
    assert_eq!(cluster.metric(1, "quorate_strict_cut_aborts_total"), 0.0);
    assert_eq!(get(&cluster, 1, &second, freed).await.unwrap().value, "free");
    // No cut is known to include the writes of the lost shard.
    let refused = cluster.kv(1).get(within(RPC_TIMEOUT, get_request(&second, FRESH))).await;
    assert_eq!(failure(&refused.unwrap_err()).reason(), Reason::NoLeader);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_barrier_that_was_dropped_gives_no_cut() {
    let (cluster, [key, ..]) = unreplicated(0).await;
    arm(&cluster, 3, "HoldBarrier");
    let (time, written) = tokio::join!(cut(&cluster, 3, true), async {
        wait_for_barrier(&cluster).await;
        let written = put(&cluster, &key, "passed").await;
        disarm(&cluster, 3, "HoldBarrier");
        written
    });
    assert!(time.unwrap() > written);
    assert!(total(&cluster, "strict_cut_aborts_total") >= 1.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cut_does_not_spread_a_wrong_clock() {
    let (mut cluster, [wrong, other, _]) = unreplicated(0).await;
    let ahead = write_alone(&mut cluster, &wrong, 3_600_000).await;
    let refused = cut(&cluster, 2, false).await.unwrap_err();
    assert_eq!(refused.reason(), Reason::TimeAhead);
    assert!(put(&cluster, &other, "on time").await < ahead);
    kvctl(&cluster, refused.message.split('`').nth(1).unwrap().trim_start_matches("kvctl "), 0);
    assert!(cut(&cluster, 2, false).await.unwrap() >= ahead);
}

const RESTING_SHARDS: u32 = 16;

/// Waits until the nodes send far fewer messages than the heartbeats of their shards would take.
async fn wait_until_resting(cluster: &Cluster) {
    let sent = || {
        let pages: String =
            cluster.ids().iter().map(|id| cluster.page(*id, "/metrics").1).collect();
        let lines = pages.lines().filter(|it| it.starts_with("quorate_peer_messages_sent_total"));
        lines.map(|line| line.rsplit(' ').next().unwrap().parse::<u32>().unwrap()).sum::<u32>()
    };
    until_async("the shards rest", TIMEOUT, || async {
        let before = sent();
        tokio::time::sleep(Duration::from_millis(500)).await;
        let messages = sent() - before;
        println!("{messages} messages in 500 ms");
        (messages < 6 * RESTING_SHARDS).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cut_of_resting_shards_returns() {
    let cluster = start(3, RESTING_SHARDS, &["--rest-after=1s"]).await;
    for shard in 1..=RESTING_SHARDS {
        put(&cluster, &key_in(shard.into(), RESTING_SHARDS, "key"), "kept").await;
    }
    wait_until_resting(&cluster).await;
    let before = total(&cluster, "closing_ticks_total");
    let time = cut(&cluster, 2, false).await.unwrap();
    let ticks = total(&cluster, "closing_ticks_total");
    assert!(ticks > before);
    for node in cluster.ids() {
        let values = scan(&cluster, node, scan_request(time, 0)).await;
        assert_eq!(values, ["kept"; RESTING_SHARDS as usize]);
    }
    assert_eq!(total(&cluster, "closing_ticks_total"), ticks, "the time is closed only once");
    wait_until_resting(&cluster).await;
}
