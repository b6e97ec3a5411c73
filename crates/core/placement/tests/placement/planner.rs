//! The planner takes few steps, never worsens a placement, and converges.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use quorate_placement::{
    BlockedReason, Candidate, ClusterModel, Liveness, MoveReason, NodeModel, PoolModel,
    ReplicaChange, ShardLoad, ShardModel, place, plan,
};
use quorate_proto::v1::{ClusterMap, MapReplica, MapShard};

const GIB: u64 = 1 << 30;

fn node(id: u64, zone: Option<&str>) -> NodeModel {
    NodeModel { id, zone: zone.map(str::to_owned), state: Liveness::Live, capacity: 250 * GIB }
}

fn writes(rate: f64) -> ShardLoad {
    ShardLoad { writes: rate, total: rate, ..ShardLoad::default() }
}

/// A new cluster of nodes without zones.
fn cluster(nodes: u64, shards: u64) -> ClusterModel {
    let candidates: Vec<_> = (1..=nodes).map(|node| Candidate { node, zone: None }).collect();
    let shard = |(id, voters)| ShardModel { id, voters, ..ShardModel::default() };
    ClusterModel {
        nodes: (1..=nodes).map(|id| node(id, None)).collect(),
        shards: place(&candidates, shards, 3).into_iter().map(shard).collect(),
        pools: vec![PoolModel::with_replicas(3)],
        ..ClusterModel::default()
    }
}

fn serving(nodes: &[NodeModel]) -> BTreeSet<u64> {
    let serving = nodes.iter().filter(|node| node.state == Liveness::Live);
    serving.map(|node| node.id).collect()
}

/// Changes a shard, which the step must be able to do.
fn carry_out(shard: &mut ShardModel, change: ReplicaChange, serving: &BTreeSet<u64>) {
    let (from, to) = match change {
        ReplicaChange::Add(to) => (None, Some(to)),
        ReplicaChange::Remove(from) => (Some(from), None),
        ReplicaChange::Replace(from, to) => (Some(from), Some(to)),
        ReplicaChange::TransferLeader(node) => {
            assert!(
                shard.voters.contains(&node) && serving.contains(&node),
                "{node} leads {shard:?}"
            );
            return shard.voters.sort_by_key(|voters| *voters != node);
        }
    };
    if let Some(from) = from {
        assert!(shard.voters.contains(&from), "{from} has no replica of {shard:?}");
        shard.voters.retain(|voters| *voters != from);
    }
    if let Some(to) = to {
        assert!(!shard.voters.contains(&to) && serving.contains(&to), "{to} gets {shard:?}");
        shard.voters.push(to);
    }
}

/// What it took until nothing was left to do.
#[derive(Debug, Default)]
struct Course {
    plans: usize,
    /// The longest time that one took.
    longest: Duration,
    /// Replicas that were made or removed, by the reason, and leaders that changed.
    moved: BTreeMap<MoveReason, usize>,
    leaders: usize,
}

/// Makes plans, and carries out the first `at_once` steps of each, until one is empty.
fn settle(cluster: &mut ClusterModel, at_once: usize) -> Course {
    let mut course = Course::default();
    while course.plans < 10_000 {
        let started = Instant::now();
        let plan = plan(cluster, 2_000);
        course.longest = course.longest.max(started.elapsed());
        if plan.steps.is_empty() {
            return course;
        }
        course.plans += 1;
        let serving = serving(&cluster.nodes);
        let changed: BTreeSet<u64> = plan.steps.iter().map(|step| step.shard).collect();
        assert_eq!(changed.len(), plan.steps.len(), "two steps for one shard");
        for step in plan.steps.iter().take(at_once) {
            // Shards are listed by their ids, from 1 on.
            carry_out(&mut cluster.shards[step.shard as usize - 1], step.change, &serving);
            if step.leads {
                cluster.shards[step.shard as usize - 1].voters.rotate_right(1);
            }
            match step.change {
                ReplicaChange::TransferLeader(_) => course.leaders += 1,
                _ => *course.moved.entry(step.reason).or_default() += 1,
            }
        }
    }
    panic!("no end: {course:?}");
}

/// The number of replicas on each node.
fn held(cluster: &ClusterModel) -> BTreeMap<u64, usize> {
    let mut held: BTreeMap<u64, usize> = cluster.nodes.iter().map(|node| (node.id, 0)).collect();
    for node in cluster.shards.iter().flat_map(|shard| &shard.voters) {
        *held.entry(*node).or_default() += 1;
    }
    held
}

#[test]
fn a_new_cluster_copies_nothing_and_changes_leaders_only_to_even_them_out() {
    let spread = |cluster: &ClusterModel| {
        let led = |id| cluster.shards.iter().filter(|shard| shard.voters[0] == id).count();
        let counts = || cluster.nodes.iter().map(|node| led(node.id));
        counts().max().unwrap() - counts().min().unwrap()
    };
    for nodes in 3..=9 {
        for shards in [1, 8, 64, 256] {
            let mut cluster = cluster(nodes, shards);
            let (before, course) = (spread(&cluster), settle(&mut cluster, usize::MAX));
            let what = format!("{nodes} nodes, {shards} shards: {course:?}");
            assert!(course.moved.is_empty(), "{what}");
            assert!(course.leaders == 0 || spread(&cluster) < before, "{what}");
        }
    }
}

#[test]
fn a_node_that_joins_gets_its_share_however_few_moves_are_made_at_once() {
    for at_once in [1, 2, usize::MAX] {
        let mut cluster = cluster(3, 64);
        cluster.nodes.push(node(4, None));
        let course = settle(&mut cluster, at_once);
        let held = held(&cluster);
        // Its share is 48 replicas, and 5 % less is near enough.
        assert!((46..=48).contains(&held[&4]), "{held:?}");
        assert_eq!(
            course.moved,
            BTreeMap::from([(MoveReason::Balance, held[&4])]),
            "some moved in vain"
        );
        assert!(held.values().all(|held| (46..=50).contains(held)), "{held:?}");
    }
}

#[test]
fn replicas_of_a_lost_node_are_made_anew_once_each() {
    let mut cluster = cluster(5, 64);
    let lost = held(&cluster)[&2];
    cluster.nodes[1].state = Liveness::Lost;
    let moved = settle(&mut cluster, 2).moved;
    assert_eq!(moved[&MoveReason::Lost], lost);
    assert!(moved.get(&MoveReason::Balance).is_none_or(|moved| *moved <= 2), "{moved:?}");
    let held = held(&cluster);
    assert_eq!(held[&2], 0);
    assert!(held.iter().all(|(node, held)| *node == 2 || (46..=50).contains(held)), "{held:?}");
}

#[test]
fn what_is_closest_to_losing_its_majority_comes_first() {
    let mut cluster = cluster(7, 64);
    cluster.pools[0].replicas = 5;
    settle(&mut cluster, usize::MAX);
    for lost in [0, 1] {
        cluster.nodes[lost].state = Liveness::Lost;
    }
    let plan = plan(&cluster, usize::MAX);
    let lost = |shard: u64| {
        cluster.shards[shard as usize - 1].voters.iter().filter(|node| **node <= 2).count()
    };
    let repairs = plan.steps.iter().filter(|step| step.reason == MoveReason::Lost);
    let of_steps: Vec<usize> = repairs.map(|step| lost(step.shard)).collect();
    assert_eq!((of_steps.first(), of_steps.last()), (Some(&2), Some(&1)));
    assert!(of_steps.is_sorted_by(|a, b| a >= b), "{of_steps:?}");
}

#[test]
fn a_shard_that_cannot_be_helped_is_named_with_the_reason() {
    let mut cluster = cluster(3, 1);
    cluster.nodes[0].state = Liveness::Lost;
    let blocked = |cluster: &ClusterModel| {
        let plan = plan(cluster, usize::MAX);
        assert_eq!(plan.steps, []);
        plan.blocked
    };
    assert_eq!(blocked(&cluster), [(1, BlockedReason::NoSpace)], "no fourth node");
    cluster.nodes.push(NodeModel { capacity: 11 * GIB, ..node(4, None) });
    cluster.shards[0].bytes = 10 * GIB;
    assert_eq!(blocked(&cluster), [(1, BlockedReason::NoSpace)], "its disk would be full");
    cluster.nodes[1].state = Liveness::Lost;
    assert_eq!(blocked(&cluster), [(1, BlockedReason::NoMajority)]);
    cluster.shards[0].is_changing = true;
    assert_eq!(blocked(&cluster), [], "a change is under way");
}

#[test]
fn a_node_that_leaves_is_emptied_and_the_number_of_replicas_changes() {
    let mut cluster = cluster(6, 64);
    cluster.nodes[3].state = Liveness::Draining;
    for replicas in [3, 5, 3] {
        cluster.pools[0].replicas = replicas;
        settle(&mut cluster, 4);
        assert!(cluster.shards.iter().all(|shard| shard.voters.len() == replicas));
        assert_eq!(held(&cluster)[&4], 0);
    }
}

#[test]
fn replicas_leave_a_zone_that_they_share_when_another_has_room() {
    let mut cluster = cluster(6, 64);
    for node in &mut cluster.nodes {
        node.zone = Some(if node.id <= 4 { "a" } else { "b" }.to_owned());
    }
    let zones = |cluster: &ClusterModel| -> BTreeSet<usize> {
        let zone = |node: u64| cluster.nodes[node as usize - 1].zone.clone();
        let zones = |shard: &ShardModel| {
            shard.voters.iter().map(|node| zone(*node)).collect::<BTreeSet<_>>()
        };
        cluster.shards.iter().map(|shard| zones(shard).len()).collect()
    };
    assert_eq!(zones(&cluster), [1, 2].into());
    settle(&mut cluster, 4);
    assert_eq!(zones(&cluster), [2].into());
    cluster.nodes.extend([node(7, Some("c")), node(8, Some("c"))]);
    settle(&mut cluster, 4);
    assert_eq!(zones(&cluster), [3].into());
}

/// The fewest moves after which no node that serves lacks much of its share, and no other has any.
fn fewest(cluster: &ClusterModel) -> usize {
    let (held, serving) = (held(cluster), serving(&cluster.nodes));
    let all: usize = held.values().sum();
    let near = 0.955 * all as f64 / serving.len() as f64;
    let there = held.iter().filter(|(node, _)| serving.contains(node)).map(|(_, held)| *held);
    let lacking = there.clone().map(|held| (near - held as f64).max(0.0).ceil() as usize);
    (all - there.sum::<usize>()).max(lacking.sum())
}

/// A thousand nodes in ten zones, and shards of all sizes and loads.
fn large() -> ClusterModel {
    let (nodes, shards) = (1_000, 100_000);
    let mut state = 1_u64;
    let mut random = move |below: u64| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 33) % below
    };
    let shard = |id: u64| {
        let first = random(nodes);
        let voters = (0..3).map(|next| (first + 333 * next) % nodes + 1).collect();
        let bytes = random(1_000) * random(1_000) * 1_000;
        let load = writes(random(1_000) as f64);
        ShardModel { id, voters, bytes, load, ..ShardModel::default() }
    };
    ClusterModel {
        shards: (1..=shards).map(shard).collect(),
        nodes: (1..=nodes).map(|id| node(id, Some(&format!("zone {}", id % 10)))).collect(),
        pools: vec![PoolModel::with_replicas(3)],
        ..ClusterModel::default()
    }
}

/// The bytes on each node that serves, in GiB, the emptiest first.
fn fills(cluster: &ClusterModel) -> Vec<f64> {
    let mut bytes: BTreeMap<u64, u64> =
        serving(&cluster.nodes).into_iter().map(|id| (id, 0)).collect();
    for shard in &cluster.shards {
        for node in &shard.voters {
            bytes.entry(*node).and_modify(|bytes| *bytes += shard.bytes);
        }
    }
    let mut fills: Vec<f64> = bytes.into_values().map(|bytes| bytes as f64 / GIB as f64).collect();
    fills.sort_by(f64::total_cmp);
    fills
}

fn plot(file: &str, curves: &[(&str, Vec<f64>)]) -> Result<(), Box<dyn std::error::Error>> {
    use plotters::prelude::*;
    let area = SVGBackend::new(file, (760, 380)).into_drawing_area();
    area.fill(&WHITE)?;
    let mut chart = ChartBuilder::on(&area)
        .margin(16)
        .set_left_and_bottom_label_area_size(48)
        .build_cartesian_2d(0..1_020_usize, 0.0..100.0)?;
    chart
        .configure_mesh()
        .max_light_lines(1)
        .x_desc("nodes, the emptiest first")
        .y_desc("GiB")
        .draw()?;
    for ((name, fills), color) in curves.iter().zip([BLACK, BLUE, RED]) {
        let line = chart.draw_series(LineSeries::new(fills.iter().copied().enumerate(), color))?;
        line.label(*name).legend(move |(x, y)| PathElement::new([(x, y), (x + 20, y)], color));
    }
    chart
        .configure_series_labels()
        .position(SeriesLabelPosition::LowerRight)
        .background_style(WHITE)
        .draw()?;
    Ok(area.present()?)
}

/// The bytes of the shards in a map on the wire.
fn map_bytes(cluster: &ClusterModel) -> usize {
    let shards = cluster.shards.iter().map(|shard| {
        let replica =
            |&node_id| MapReplica { replica_id: 3 * shard.id, node_id, ..Default::default() };
        let replicas = shard.voters.iter().map(replica).collect();
        MapShard { id: shard.id, first: 1, last: 2, epoch: 1, replicas, ..Default::default() }
    });
    prost::Message::encoded_len(&ClusterMap { shards: shards.collect(), ..ClusterMap::default() })
}

/// `cargo test --profile full -p quorate-placement thousand -- --ignored --nocapture` prints what
/// each event took; with `QUORATE_PLOT=FILE` it draws what the nodes hold.
#[test]
#[ignore = "full tier"]
fn a_thousand_nodes_settle_with_few_moves() {
    let mut cluster = large();
    let mut curves = vec![("placed at random", fills(&cluster))];
    println!("a map of {} bytes; {:?}", map_bytes(&cluster), settle(&mut cluster, usize::MAX));
    curves.push(("balanced", fills(&cluster)));
    let states =
        |nodes: &mut [NodeModel], state| nodes.iter_mut().for_each(|node| node.state = state);
    for event in ["10 nodes are lost", "20 nodes join", "10 nodes leave"] {
        match event {
            "10 nodes are lost" => states(&mut cluster.nodes[..10], Liveness::Lost),
            "10 nodes leave" => states(&mut cluster.nodes[10..20], Liveness::Draining),
            _ => cluster
                .nodes
                .extend((1_001..=1_020).map(|id| node(id, Some(&format!("zone {}", id % 10))))),
        }
        let fewest = fewest(&cluster);
        let course = settle(&mut cluster, usize::MAX);
        println!("{event}: {fewest} moves are needed; {course:?}");
        let moved: usize = course.moved.values().sum();
        assert!(moved * 100 <= fewest * 105, "{event}: {moved} moves, {fewest} are enough");
        // A second is wanted.
        assert!(course.longest < Duration::from_secs(10), "{event}: {:?}", course.longest);
    }

    cluster.nodes[20..120].iter_mut().for_each(|node| node.capacity = 60 * GIB);
    println!("100 disks are small: {:?}", settle(&mut cluster, usize::MAX));
    let after = fills(&cluster);
    assert!(after[99] < 60.0 * 0.85 && after[999] < 1.15 * after[100], "{after:?}");
    curves.push(("after all, with 100 disks of 60 GiB", after));

    let busiest = |cluster: &ClusterModel| {
        let mut loads = vec![0; cluster.nodes.len() + 1];
        cluster.shards.iter().for_each(|it| {
            it.voters.iter().for_each(|voters| loads[*voters as usize] += it.load.total as u64);
        });
        loads.iter().max().map_or(0, |most| most * 100_000 / loads.iter().sum::<u64>())
    };
    cluster.shards.iter_mut().step_by(100).for_each(|shard| shard.load = writes(20_000.0));
    cluster.is_spreading = true;
    let (before, course) = (busiest(&cluster), settle(&mut cluster, usize::MAX));
    let after = busiest(&cluster);
    println!(
        "1,000 shards are hot: {before} % of the mean load at most, then {after} %; {course:?}"
    );
    assert!(before > 150 && after < 130);
    if let Ok(file) = std::env::var("QUORATE_PLOT") {
        plot(&file, &curves).expect("the plot can be written");
    }
}
