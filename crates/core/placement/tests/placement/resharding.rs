//! The choice of automatic splits and merges in single rounds.

use std::time::Duration;

use quorate_placement::{
    NodeReports, QuietTimes, ShardLimits, compute_schedule, moves, resharding,
};
use quorate_proto::raft::v1::SplitKeyOffer;
use quorate_proto::v1::{BoundaryOrigin, ClusterMap, MapMove, ShardLineage};
use quorate_proto::version::BOUNDARY_LEVEL;

use super::{World, node};

const MIB: u64 = 1 << 20;

pub fn offer_middle(map: &ClusterMap, reports: &mut NodeReports, shard: u64, by_load: bool) {
    let hash = map.shard(shard).map(|it| it.first / 2 + it.last / 2 + 1).unwrap();
    let offer = SplitKeyOffer { hash, balanced: true, ..Default::default() };
    reports.split_offers.insert((shard, by_load), offer);
}

/// Returns reports in which the shards have these sizes, from shard 1 on, and have long been idle.
fn survey(world: &World, mib: &[u64]) -> NodeReports {
    let mut reports = world.survey();
    reports.limits =
        ShardLimits { split_bytes: 512 * MIB, merge_bytes: 128 * MIB, ..Default::default() };
    for report in reports.by_node.values_mut() {
        report.feature_level = BOUNDARY_LEVEL;
        for held in report.replicas.iter_mut().filter(|held| held.shard != 0) {
            held.bytes = mib[held.shard as usize - 1] * MIB;
        }
    }
    for shard in 1..=mib.len() as u64 {
        offer_middle(&world.map, &mut reports, shard, false);
        reports.quiet.insert(shard, QuietTimes { idle: Duration::MAX, ..Default::default() });
    }
    reports
}

fn world(shards: u64) -> World {
    let mut world = World::new(3, shards);
    world.map.cluster_version = BOUNDARY_LEVEL;
    world
}

fn parents(map: &ClusterMap, reports: &NodeReports) -> Vec<Vec<u64>> {
    let mut map = map.clone();
    resharding::advance(&mut map, reports);
    map.reshardings.into_iter().map(|op| op.parents).collect()
}

#[test]
fn the_largest_shards_split_first_and_wait_only_for_their_own_moves() {
    let mut world = world(5);
    let mut reports = survey(&world, &[520, 900, 100, 700, 600]);
    assert_eq!(parents(&world.map, &reports), [[2], [4]]);
    world.map.moves = [2, 3].map(|shard| MapMove { shard, ..Default::default() }).into();
    assert_eq!(parents(&world.map, &reports), [[4], [5]]);
    reports.by_node.get_mut(&1).unwrap().free_bytes = 1_550 * MIB;
    assert_eq!(parents(&world.map, &reports), [[4], [1]], "both copies must fit");
    reports.split_offers.get_mut(&(4, false)).unwrap().balanced = false;
    assert_eq!(parents(&world.map, &reports), [[5], [1]]);
}

#[test]
fn a_shard_that_awaits_its_split_is_not_moved_for_balance() {
    let mut world = world(8);
    quorate_placement::admin::join(&mut world.map, node(4)).unwrap();
    moves::rebalance(&mut world.map);
    let mut reports = survey(&world, &[600; 8]);
    let copies = |reports: &NodeReports| {
        let steps = compute_schedule(&world.map, reports).steps;
        steps.iter().filter(|step| step.change.endpoints().0 != 0).count()
    };
    assert_eq!(copies(&reports), 0);
    reports.split_offers.values_mut().for_each(|offer| offer.balanced = false);
    assert!(copies(&reports) >= 4);
}

#[test]
fn older_versions_get_no_origins_and_older_leaders_no_requests_for_hashes() {
    for (version, origin) in [(7, BoundaryOrigin::Unspecified), (8, BoundaryOrigin::Size)] {
        let mut world = world(1);
        world.map.cluster_version = version;
        let mut reports = survey(&world, &[600]);
        reports.by_node.values_mut().for_each(|report| report.feature_level = version);
        assert_eq!(resharding::split_requests(&world.map, &reports).len(), version as usize - 7);
        resharding::advance(&mut world.map, &reports);
        let origins = Vec::from_iter(world.map.standby().map(|child| child.boundary()));
        assert_eq!(origins, [BoundaryOrigin::Unspecified, origin]);
    }
}

#[test]
fn only_small_shards_merge_and_only_across_automatic_boundaries() {
    let mut world = world(6);
    for at in [2, 3, 5] {
        world.map.shards[at].set_boundary(BoundaryOrigin::Size);
    }
    let mut reports = survey(&world, &[0, 1, 1, 1, 100, 29]);
    assert_eq!(parents(&world.map, &reports), [[2, 3]]);
    let set = |reports: &mut NodeReports, change: fn(&mut quorate_proto::raft::v1::HeldReplica)| {
        change(&mut reports.by_node.get_mut(&1).unwrap().replicas[2]);
    };
    set(&mut reports, |held| held.pinned = true);
    assert_eq!(parents(&world.map, &reports), [[3, 4]], "shard 2 has a chosen leader");
    set(&mut reports, |held| (held.pinned, held.history_bytes) = (false, Some(33 * MIB)));
    assert_eq!(parents(&world.map, &reports), [[3, 4]], "its history would be trimmed sooner");
    set(&mut reports, |held| (held.history_bytes, held.recording) = (None, true));
    assert_eq!(parents(&world.map, &reports), [[3, 4]], "its history would end");
    set(&mut reports, |held| (held.recording, held.idempotency_bytes) = (false, 5 * MIB));
    assert_eq!(parents(&world.map, &reports), [[2, 3]], "its idempotency keys have expired");
    reports.quiet.get_mut(&2).unwrap().idle = Duration::from_secs(400);
    assert_eq!(parents(&world.map, &reports), [[3, 4]], "they could fill the table");
    reports.limits.merge_bytes = 0;
    assert!(parents(&world.map, &reports).is_empty());
}

#[test]
fn merges_delay_no_split() {
    let mut world = world(5);
    for at in [1, 3] {
        world.map.shards[at].set_boundary(BoundaryOrigin::Size);
    }
    let mut reports = survey(&world, &[9, 9, 9, 9, 600]);
    let offers = std::mem::take(&mut reports.split_offers);
    assert!(parents(&world.map, &reports).is_empty(), "shard 5 waits for its offer");

    reports.limits.split_bytes = 0;
    resharding::advance(&mut world.map, &reports);
    // Both merges still wait for a move.
    world.map.moves = [2, 4].map(|shard| MapMove { shard, ..Default::default() }).into();
    world.map.reshardings.iter_mut().for_each(|op| op.standby[0].replicas.clear());
    (reports.limits.split_bytes, reports.split_offers) = (512 * MIB, offers);
    assert_eq!(parents(&world.map, &reports), [vec![1, 2], vec![3, 4], vec![5]]);
}

#[test]
fn a_merge_copies_nothing_to_a_node_that_leaves() {
    let mut world = World::new(4, 2);
    world.map.shards[1].set_boundary(BoundaryOrigin::Size);
    let reports = survey(&world, &[1, 1]);
    assert_eq!(parents(&world.map, &reports), [[1, 2]]);
    let mut nodes = world.map.shards[0].replicas.iter().map(|replica| replica.node_id);
    let target = nodes.find(|node| !world.map.shards[1].has_voter_on(*node)).unwrap();
    world.leave(target);
    assert!(parents(&world.map, &reports).is_empty());
}

#[test]
fn the_lineage_keeps_current_shards_recoveries_their_siblings_and_the_recent_past() {
    let mut world = world(2);
    let line = |child: u64| ShardLineage {
        child,
        parent: child / 2,
        lost_from: (child == 9).into(),
        ..Default::default()
    };
    world.map.lineage = (2..5_000).map(line).collect();
    let reports = world.survey();
    resharding::advance(&mut world.map, &reports);
    let children = Vec::from_iter(world.map.lineage.iter().map(|line| line.child));
    assert_eq!(children, Vec::from_iter([2, 3, 8, 9].into_iter().chain(5_000 - 2_048..5_000)));
}
