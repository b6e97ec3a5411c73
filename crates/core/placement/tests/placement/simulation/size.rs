//! Scenarios in which the data decides.

use quorate_proto::order::Order;
use quorate_proto::v1::{CreateKeyspaceRequest, SplitShardRequest};

use super::cluster::{Changes, Cluster};
use super::load::{assert_reported, range, settled};
use super::workload::{KEYS, Workload, key};
use super::{DAY, GIB, HOUR, MIB, MINUTE};

fn free_bytes(cluster: &Cluster, node: u64) -> u64 {
    cluster.survey().by_node[&node].free_bytes
}

/// Writes new keys all over a keyspace for a minute.
fn ingest(cluster: &mut Cluster, keyspace: u32, bytes_per_second: u64) -> Changes {
    let each = bytes_per_second * MINUTE / KEYS as u64;
    cluster.change(keyspace, |it| it.bytes.iter_mut().for_each(|bytes| *bytes += each));
    cluster.run(MINUTE)
}

#[test]
#[ignore = "full tier"]
fn replicas_leave_a_small_disk_before_it_is_full() {
    for (nodes, zones, small) in [(4, "", 400 * MIB), (4, "", 4 * GIB), (6, "abc", 2 * GIB)] {
        let mut cluster = Cluster::found(nodes, zones, 1);
        cluster.disks.insert(4, small);
        cluster.set(0, Workload::uniform(50.0));
        let mut moved = 0;
        for minute in 0..600 {
            moved += ingest(&mut cluster, 0, MIB / 4).moved_bytes;
            assert!(free_bytes(&cluster, 4) > 0, "{nodes} nodes: full after {minute} minutes");
        }
        assert!(moved < 6 * GIB, "{nodes} nodes: {} MiB moved", moved / MIB);
        assert!(quorate_placement::groups_at_zone_risk(&cluster.map).is_empty());
        cluster.run(HOUR);
        assert_eq!(cluster.run(6 * HOUR), Changes::default());
    }
}

#[test]
fn replicas_leave_a_disk_that_other_files_fill_even_while_a_node_is_down() {
    let mut cluster = settled(6, "");
    cluster.set(0, Workload::uniform(0.0).with_bytes(0));
    cluster.disks.insert(1, 0);
    cluster.stopped.insert(6);
    cluster.run(MINUTE);
    let mut with_majority = cluster.map.shards.iter().filter(|it| !it.has_voter_on(6));
    assert!(with_majority.all(|shard| !shard.has_voter_on(1)));
}

#[test]
#[ignore = "full tier"]
fn splits_keep_up_with_ingest_while_nodes_are_filled() {
    for (mib_per_second, is_range) in [(4, false), (30, false), (30, true)] {
        let mut cluster = Cluster::found(3, "", 1);
        let workload = Workload::uniform(50.0);
        let keyspace = if is_range { cluster.create(range(), workload) } else { 0 };
        let mut largest = 0;
        for minute in 0..40 {
            ingest(&mut cluster, keyspace, mib_per_second * MIB);
            cluster.grow_to(if minute < 10 { 3 } else { 6 });
            largest = cluster.largest_shard().max(largest);
        }
        assert!(largest < GIB, "{mib_per_second} MiB/s: a shard of {} MiB", largest / MIB);
    }
}

#[test]
fn an_uneven_split_by_an_operator_stops_no_automatic_one_and_is_never_undone() {
    let mut cluster = Cluster::found(3, "", 1);
    cluster.order(&Order::SplitShard(SplitShardRequest { shard: 1, at: 9, ..Default::default() }));
    cluster.set(0, Workload::uniform(0.0).with_bytes(12 * GIB));
    cluster.run(2 * HOUR);
    assert!(cluster.largest_shard() <= 512 * MIB);
    cluster.set(0, Workload::uniform(0.0).with_bytes(0));
    cluster.run(MINUTE);
    assert_eq!((cluster.shards(0), cluster.map.shards[1].first), (9, 9));
}

#[test]
#[ignore = "full tier"]
fn a_queue_keeps_few_shards_and_ends_with_the_users() {
    let mut cluster = settled(6, "abc");
    let request = CreateKeyspaceRequest { split_at: vec![key(2_000).to_vec().into()], ..range() };
    let keyspace = cluster.create(request, Workload::uniform(0.0).with_bytes(0));
    // It holds 2 GiB, and its consumers scan from the start.
    for tail in (1_500..2_500).step_by(4) {
        let held = 1_500.max(tail - 128)..tail;
        cluster.change(keyspace, |it| {
            it.bytes = (0..KEYS).map(|key| u64::from(held.contains(&key)) * 16 * MIB).collect();
            it.rate = 60.0;
        });
        cluster.run(MINUTE);
        assert!(cluster.shards(keyspace) <= 14, "{} shards", cluster.shards(keyspace));
    }
    cluster.change(keyspace, |it| it.bytes.fill(0));
    cluster.run(MINUTE);
    assert_eq!(cluster.shards(keyspace), 2);
}

#[test]
#[ignore = "full tier"]
fn small_shards_merge_unless_the_data_returns_every_day() {
    for merges in [true, false] {
        let mut cluster = settled(4, "");
        cluster.controller.limits.merge_bytes *= u64::from(merges);
        for day in 0..4 {
            cluster.set(0, Workload::uniform(0.0).with_bytes(12 * GIB));
            let splits = cluster.run(DAY / 2).splits;
            cluster.set(0, Workload::uniform(0.0).with_bytes(200 * MIB));
            let merged = cluster.run(DAY / 2).merges;
            let expected = (day == 0 || day == 1 && merges, day == 0 && merges);
            assert_eq!((splits > 0, merged > 0), expected, "day {day}");
        }
        cluster.run(DAY);
        assert_eq!(cluster.shards(0), if merges { 8 } else { 32 });
    }
}

#[test]
#[ignore = "full tier"]
fn an_oversized_shard_and_the_limit_of_shards_are_named() {
    let mut cluster = Cluster::found(3, "", 1);
    cluster.change(0, |it| it.bytes[7] = 600 * MIB);
    assert_eq!(cluster.run(15 * MINUTE).splits, 0);
    assert_reported(&cluster, "one key or hash tag has most of its data");
    cluster.change(0, |it| it.bytes[7] = 0);
    cluster.create(
        CreateKeyspaceRequest { shards: 3_700, ..Default::default() },
        Workload::uniform(0.0),
    );
    cluster.run(2);
    assert_reported(&cluster, "3708 of at most 4096 shards");
}
