//! Scenarios in which the requests decide.

use std::assert_matches;

use quorate_proto::order::Order;
use quorate_proto::v1::{
    BalanceOrder, CreateKeyspaceRequest, DecommissionRequest, KeyspaceSettings, LabelMatch,
    Partitioner, Placement, SetBalanceRequest, SetZonesRequest,
};

use super::cluster::{Changes, Cluster, NODE_CAPACITY};
use super::workload::{KEYS, Reads, Workload};
use super::{DAY, GIB, HOUR, MINUTE};

pub fn range() -> CreateKeyspaceRequest {
    CreateKeyspaceRequest { partitioner: Partitioner::Range.into(), ..Default::default() }
}

fn hashed(shards: u32) -> CreateKeyspaceRequest {
    CreateKeyspaceRequest { shards, ..Default::default() }
}

/// A cluster that was founded with three nodes, and has just grown under this load.
fn grown(nodes: u64, zones: &'static str, workload: Workload, seed: u64) -> Cluster {
    let mut cluster = Cluster::found(3, zones, seed);
    cluster.set(0, workload);
    cluster.run(MINUTE);
    cluster.grow_to(nodes);
    cluster
}

/// The same, after an hour without load.
pub fn settled(nodes: u64, zones: &'static str) -> Cluster {
    let mut cluster = grown(nodes, zones, Workload::uniform(0.0), 1);
    cluster.run(HOUR);
    cluster
}

#[track_caller]
fn assert_even(cluster: &Cluster, what: &str) {
    let (led, peak) = (cluster.led(), cluster.peak());
    assert!(peak <= 1.3 && !led.contains(&0), "{what}: {peak:.2} times the mean; {led:?}");
}

/// Asserts that nothing changes for `seconds`, after half an hour for the last corrections.
#[track_caller]
fn assert_rests(cluster: &mut Cluster, seconds: u64, what: &str) {
    cluster.run(30 * MINUTE);
    assert_eq!(cluster.run(seconds), Changes::default(), "{what}");
}

#[track_caller]
pub fn assert_reported(cluster: &Cluster, text: &str) {
    let problems = &cluster.controller.problems;
    assert_matches!(&problems[..], [only] if only.contains(text), "{problems:?}");
}

fn grow_and_rest(nodes: u64, rate: f64, seed: u64, seconds: u64) {
    let reads = [Reads::Leader, Reads::AnyVoter][seed as usize / 2 % 2];
    let zones = ["", "abc"][seed as usize % 2];
    let what = format!("{nodes} nodes, {rate} requests/s, seed {seed}");
    let mut cluster = grown(nodes, zones, Workload { reads, ..Workload::uniform(rate) }, seed);
    let changes = cluster.run(if nodes <= 12 { 5 * MINUTE } else { 10 * MINUTE });
    println!("{what}: {:.2}, {} shards; {changes:?}", cluster.peak(), cluster.shards(0));
    // Stale reads cannot be spread evenly over zones of different sizes.
    if matches!(reads, Reads::Leader) || zones.is_empty() || nodes.is_multiple_of(3) {
        assert_even(&cluster, &what);
    }
    assert_rests(&mut cluster, seconds, &what);
    assert!(cluster.shards(0) as u64 <= 3 * nodes, "{what}: {} shards", cluster.shards(0));
}

#[test]
fn a_doubled_cluster_spreads_its_load() {
    grow_and_rest(6, 2_000.0, 1, HOUR);
}

#[test]
#[ignore = "full tier"]
fn added_nodes_take_their_share_within_five_minutes() {
    for nodes in [4, 6, 9, 12] {
        for (rate, seed) in
            [100.0, 2_000.0].into_iter().flat_map(|it| [0, 1, 2, 3].map(|seed| (it, seed)))
        {
            grow_and_rest(nodes, rate, seed, HOUR);
        }
    }
    grow_and_rest(50, 20_000.0, 0, HOUR);
}

#[test]
#[ignore = "full tier"]
fn clusters_of_all_sizes_stay_even_and_at_rest_for_days() {
    for nodes in [3, 4, 5, 6, 7, 8, 9, 10, 12, 16, 24, 50] {
        for seed in 4..12 {
            let rate = [25.0, 1_000.0][seed as usize / 4 % 2] * nodes.max(4) as f64;
            grow_and_rest(nodes, rate, seed, if seed % 4 == 0 { 2 * DAY } else { 3 * HOUR });
        }
    }
}

#[test]
fn shards_that_can_be_spread_are_not_split() {
    for nodes in [3, 4, 8] {
        let mut cluster = grown(nodes, "", Workload::uniform(2_000.0), 1);
        assert_eq!(cluster.run(HOUR).splits, 0, "{nodes} nodes");
        assert_even(&cluster, "eight shards");
    }
}

#[test]
#[ignore = "full tier"]
fn an_idle_cluster_only_evens_out_its_counts() {
    for (nodes, rate) in [(4, 0.0), (5, 0.0), (6, 0.0), (6, 50.0), (8, 0.0), (9, 0.0), (12, 50.0)] {
        let mut cluster = grown(nodes, "", Workload::uniform(rate), 1);
        let changes = cluster.run(MINUTE);
        let led = cluster.led();
        let is_even =
            led.iter().all(|count| (8 / nodes..=8_u64.div_ceil(nodes)).contains(&(*count as u64)));
        assert!(changes.splits == 0 && is_even, "{changes:?} {led:?}");
        assert_eq!(cluster.run(HOUR), Changes::default());
    }
}

#[test]
#[ignore = "full tier"]
fn growth_and_draining_copy_little_more_than_they_must() {
    let mut cluster = grown(3, "", Workload::uniform(3_000.0).with_bytes(15 * GIB), 1);
    cluster.run(HOUR);
    cluster.grow_to(6);
    let moved = cluster.run(6 * HOUR).moved_bytes;
    assert_even(&cluster, "grown");
    assert!((20 * GIB..25 * GIB).contains(&moved), "22.5 GiB are needed, not {}", moved / GIB);
    cluster.order(&Order::Decommission(DecommissionRequest { node_id: 2, ..Default::default() }));
    let moved = cluster.run(6 * HOUR).moved_bytes;
    assert_even(&cluster, "drained");
    assert!(cluster.led().len() == 5 && moved < 9 * GIB, "7.5 GiB are needed, not {}", moved / GIB);
    assert_rests(&mut cluster, 6 * HOUR, "drained");
}

#[test]
#[ignore = "full tier"]
fn busy_shards_are_spread_among_many_idle_ones() {
    let mut cluster = settled(6, "abc");
    cluster.create(hashed(200), Workload::uniform(0.0).with_bytes(GIB));
    cluster.create(hashed(2), Workload::uniform(300.0));
    cluster.run(5 * MINUTE);
    assert_even(&cluster, "two busy shards");
    assert_rests(&mut cluster, HOUR, "two busy shards");
}

#[test]
#[ignore = "full tier"]
fn a_hot_prefix_is_split_and_a_moving_one_costs_few_copies() {
    let hot = |first: usize| {
        let weight = |key| if (first..first + 100).contains(&key) { 400.0 } else { 1.0 };
        Workload::weighted(3_000.0, weight).with_bytes(8 * GIB)
    };
    let mut cluster = settled(6, "");
    let keyspace = cluster.create(range(), Workload { rate: 0.0, ..hot(0) });
    cluster.run(HOUR);
    let mut moved = 0;
    for hour in 0..6 {
        cluster.set(keyspace, hot(hour * 700 % (KEYS - 100)));
        moved += cluster.run(HOUR).moved_bytes;
        assert_even(&cluster, &format!("hour {hour}"));
    }
    assert!(moved < 18 * GIB, "more than six full shards for each shift: {} GiB", moved / GIB);
}

#[test]
#[ignore = "full tier"]
fn zipfian_loads_are_spread_as_far_as_their_hottest_key_allows() {
    for (nodes, seed) in [(3, 1), (6, 2), (9, 3), (24, 4)] {
        let workload = Workload::weighted(5_000.0, |key| (key as f64 + 1.0).powf(-0.99));
        let hottest = nodes as f64 / workload.weights.iter().sum::<f64>();
        let mut cluster = grown(nodes, "", workload, seed);
        cluster.run(10 * MINUTE);
        // A shard is split until one key has three quarters of its requests.
        let bound = 1.3_f64.max(hottest * 1.45);
        assert!(cluster.peak() <= bound, "{nodes} nodes: {:.2} of {bound:.2}", cluster.peak());
        assert_eq!(cluster.controller.problems.is_empty(), hottest < 1.3);
        cluster.run(3 * HOUR);
        assert_rests(&mut cluster, 6 * HOUR, &format!("{nodes} nodes"));
    }
}

#[test]
#[ignore = "full tier"]
fn a_hot_key_is_named_and_causes_no_copies() {
    for (nodes, read_fraction) in [(3, 0.9), (6, 0.0), (6, 0.9), (24, 0.0)] {
        let mut cluster = settled(nodes, "");
        let workload = Workload::weighted(2_000.0, |key| if key == 7 { 40_000.0 } else { 1.0 });
        cluster.set(0, Workload { read_fraction, ..workload });
        let changes = cluster.run(3 * HOUR);
        assert_eq!((changes.splits, changes.moves), (0, 0), "{nodes} nodes");
        assert_reported(&cluster, "no boundary divides its requests");
        assert_rests(&mut cluster, HOUR, "a hot key");
    }
}

#[test]
#[ignore = "full tier"]
fn reads_weigh_on_the_replica_that_serves_them() {
    // Only two replicas can serve the reads of zone a, and they start on the same node.
    let mut cluster = settled(6, "abc");
    let keyspace = cluster.create(hashed(4), Workload::uniform(0.0));
    let on_n1 = cluster.map.shards_in(keyspace).iter().filter(|it| it.has_voter_on(1));
    let hot = Vec::from_iter(on_n1.flat_map(|it| cluster.keys(it.id)).copied());
    let workload = Workload::weighted(2_000.0, |key| if hot.contains(&key) { 9.0 } else { 1.0 });
    cluster.set(keyspace, Workload { reads: Reads::ZoneA, read_fraction: 1.0, ..workload });
    cluster.run(10 * MINUTE);
    let served = cluster.served();
    assert!(served[&1].max(served[&4]) < 1_150.0, "{served:?}");
    assert_rests(&mut cluster, 3 * HOUR, "reads in one zone");

    for zones in ["", "abc"] {
        let workload = Workload { reads: Reads::Node(1), ..Workload::uniform(2_000.0) };
        let mut cluster = grown(6, zones, workload, 1);
        assert_rests(&mut cluster, 3 * HOUR, "one address");
        assert!(!cluster.led().contains(&0), "{:?}", cluster.led());
        assert_reported(&cluster, "n1 serves");
    }
}

#[test]
#[ignore = "full tier"]
fn one_shard_splits_only_when_it_saturates_its_node_and_an_etcd_keyspace_never() {
    let etcd = CreateKeyspaceRequest { etcd: true, ..Default::default() };
    for (request, splits) in [(hashed(1), true), (range(), true), (etcd, false)] {
        let mut cluster = settled(6, "");
        let keyspace = cluster.create(request, Workload::uniform(NODE_CAPACITY / 2.0));
        assert_eq!((cluster.run(HOUR).splits, cluster.controller.problems.len()), (0, 0));
        cluster.change(keyspace, |it| it.rate = NODE_CAPACITY * 0.9);
        assert_eq!(cluster.run(5 * MINUTE).splits > 0, splits);
        match splits {
            true => assert_even(&cluster, "saturated"),
            false => assert_reported(&cluster, "do not split"),
        }
    }
}

#[test]
#[ignore = "full tier"]
fn a_daily_cycle_splits_once_and_its_end_merges_the_shards_again() {
    let mut cluster = grown(6, "abc", Workload::uniform(0.0), 1);
    for day in 0..4 {
        let (mut reshardings, mut moves) = (0, 0);
        for hour in 0..24 {
            let daylight = (f64::from(hour) / 12.0 * std::f64::consts::PI).sin().max(0.0);
            cluster.change(0, |it| it.rate = 3_000.0 * daylight);
            let changes = cluster.run(HOUR);
            reshardings += changes.splits + changes.merges;
            moves += changes.moves;
        }
        assert_eq!(reshardings > 0, day == 0, "day {day}");
        assert!(day < 2 || moves == 0, "{moves} moves on day {day}");
    }
    assert_eq!(cluster.run(12 * HOUR).merges, 0, "a day after the last load");
    cluster.run(12 * HOUR);
    assert_eq!(cluster.shards(0), 8);
}

#[test]
#[ignore = "full tier"]
fn a_restart_or_a_burst_moves_nothing() {
    for reads in [Reads::Leader, Reads::AnyVoter] {
        let mut cluster = grown(6, "", Workload { reads, ..Workload::uniform(2_000.0) }, 1);
        cluster.run(HOUR);
        let epoch_of = |cluster: &Cluster| cluster.map.shards.clone();
        let before = epoch_of(&cluster);
        for (node, seconds) in (1..=6).zip([4, 30, 60, 120, 300, 540]) {
            cluster.stopped.insert(node);
            cluster.run(seconds);
            cluster.stopped.clear();
            cluster.run(MINUTE);
        }
        let burst = Workload::weighted(2_600.0, |key| if key == 7 { 1_200.0 } else { 1.0 });
        cluster.set(0, Workload { reads, ..burst });
        cluster.run(6);
        cluster.set(0, Workload { reads, ..Workload::uniform(2_000.0) });
        cluster.run(HOUR);
        assert_eq!(epoch_of(&cluster), before);
    }
}

#[test]
#[ignore = "full tier"]
fn settings_and_placements_hold_under_load() {
    let start = || grown(6, "abc", Workload::uniform(2_000.0), 1);
    let mut cluster = start();
    cluster.controller.limits.split_load = 0;
    assert_eq!(cluster.run(HOUR).splits, 0);
    assert!(cluster.controller.problems[0].ends_with("(`kvctl cluster set shard-split-load`)"));

    let mut cluster = start();
    let off = SetBalanceRequest { order: BalanceOrder::Off.into(), ..Default::default() };
    cluster.order(&Order::SetBalance(off));
    assert_eq!(cluster.run(HOUR), Changes::default());
    assert!(cluster.controller.problems[0].ends_with("balancing is off"));

    let mut cluster = start();
    cluster.pins = (1..=4).map(|shard| (shard, 2)).collect();
    cluster.run(HOUR);
    assert_eq!((1..=4).map(|shard| cluster.leader(shard)).collect::<Vec<_>>(), [2; 4]);
    assert_reported(&cluster, "`kvctl transfer` has chosen");

    let mut cluster = start();
    let zones = SetZonesRequest { of_leaders: true, zones: vec!["b".into()], ..Default::default() };
    cluster.order(&Order::SetZones(zones));
    assert_rests(&mut cluster, HOUR, "leader zones");
    assert_eq!((cluster.led(), cluster.controller.problems.len()), (vec![0, 4, 0, 0, 4, 0], 0));

    let mut cluster = settled(9, "abc");
    let zones = |values: &str| {
        vec![LabelMatch { key: "zone".into(), values: values.chars().map(Into::into).collect() }]
    };
    let placement = Placement { required: zones("ab"), leaders: zones("a"), ..Default::default() };
    let settings = Some(KeyspaceSettings { placement: Some(placement), ..Default::default() });
    let request = CreateKeyspaceRequest { settings, ..hashed(2) };
    let keyspace = cluster.create(request, Workload::uniform(3_000.0));
    assert_rests(&mut cluster, HOUR, "a placement");
    let served = cluster.served();
    assert!([1, 4, 7].iter().all(|node| served[node] < 1_300.0), "{served:?}");
    assert!([1, 4, 7].iter().map(|node| served[node]).sum::<f64>() > 2_999.0, "{served:?}");
    let mut replicas = cluster.map.shards_in(keyspace).iter().flat_map(|it| &it.replicas);
    assert!(replicas.all(|it| it.node_id % 3 != 0));
}
