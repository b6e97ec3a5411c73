//! Replication over links that carry an append slowly, or not at all.

use quorate_raft::Config;

use super::cluster::Cluster;
use super::weather::Weather;
use super::world::World;

const ENTRY_BYTES: u64 = 1_000;
const BACKLOG_BYTES: u64 = 200 * ENTRY_BYTES;

fn run_until(cluster: &mut Cluster, ticks: u64, is_done: impl Fn(&Cluster) -> bool) {
    let end = cluster.now + ticks;
    while !is_done(cluster) {
        assert!(cluster.now < end, "not within {ticks} ticks: {}", cluster.describe());
        cluster.tick();
    }
}

/// An append takes 50 or 100 ticks, and the larger window overflows the link's queue.
#[test]
fn a_follower_behind_a_narrow_link_is_sent_its_backlog_once() {
    for (seed, bandwidth, window) in [(1, 100, 2), (2, 100, 8), (3, 200, 16)] {
        let max_append_bytes = 10 * ENTRY_BYTES;
        let max_inflight_bytes = window * max_append_bytes;
        let config = Config { max_append_bytes, max_inflight_bytes, ..Config::default() };
        let mut cluster = Cluster::new(seed, World::of_voters(3, config), Weather::FINE);
        run_until(&mut cluster, 1_000, |it| it.leader().is_some());
        let leader = cluster.leader().unwrap();
        let far = (leader + 1) % 3;
        cluster.cut_where(|from, to| from == far || to == far);
        let entries = (0..BACKLOG_BYTES / ENTRY_BYTES).map(|_| cluster.propose(leader, 1_000));
        let last = entries.max().flatten().unwrap();
        run_until(&mut cluster, 1_000, |it| it.position(leader) >= last);

        cluster.reconnect();
        (cluster.weather.bandwidth, cluster.traffic.payload_bytes) = (bandwidth, 0);
        run_until(&mut cluster, BACKLOG_BYTES / bandwidth * 3 / 2, |it| it.position(far) >= last);
        let sent = cluster.traffic.payload_bytes;
        assert!(sent < BACKLOG_BYTES * 11 / 10, "{sent} bytes with a window of {window}");
    }
}

/// Heartbeats pass, so the leader keeps its quorum although it commits little or nothing.
#[test]
fn only_a_forced_transfer_replaces_a_leader_that_cannot_deliver_its_entries() {
    for seed in 0..40 {
        let config = Config { max_append_bytes: ENTRY_BYTES, ..Config::default() };
        let mut cluster = Cluster::new(seed, World::of_voters(3, config), Weather::FINE);
        run_until(&mut cluster, 1_000, |it| it.leader().is_some());
        let leader = cluster.leader().unwrap();
        let first = cluster.propose(leader, 10).unwrap();
        run_until(&mut cluster, 1_000, |it| (0..3).all(|node| it.position(node) >= first));
        match seed % 2 {
            0 => cluster.weather.largest = ENTRY_BYTES / 2,
            _ => cluster.weather.bandwidth = 100,
        }
        for _ in 0..BACKLOG_BYTES / ENTRY_BYTES {
            cluster.propose(leader, 1_000).unwrap();
        }

        cluster.transfer(leader, (leader + 1) % 3);
        let end = cluster.now + 200;
        run_until(&mut cluster, 200, |it| it.now == end);
        assert_eq!(cluster.leader(), Some(leader), "seed {seed}");
        cluster.force_transfer(leader, (leader + 1) % 3);
        run_until(&mut cluster, 400, |it| it.leader().is_some_and(|now| now != leader));
    }
}
