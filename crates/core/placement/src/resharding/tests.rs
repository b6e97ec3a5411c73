use quorate_proto::raft::v1::HeldReplica;
use quorate_proto::v1::{MapMove, MapNode, RecoverShardsRequest};

use super::*;
use crate::{BootstrapConfig, first_map, recovery};

const HIGH: u64 = 1_800_000_000_000_000;

fn cluster(shards: u64) -> ClusterMap {
    let mut map = first_map(&BootstrapConfig {
        cluster_id: [7; 16],
        cluster_name: "quorate".into(),
        shards,
        replicas: 3,
        cluster_version: 5,
        nodes: (1..=3).map(|id| MapNode { id, ..MapNode::default() }).collect(),
    });
    map.keyspaces = vec![MapKeyspace { min_revision: HIGH, ..map.keyspace(0).unwrap().clone() }];
    map
}

/// Runs a round in which nodes 1 to `up` have finished their copies, and apply seals at once.
fn round(map: &mut ClusterMap, up: u64, bytes: u64) {
    let report = |sealed: &[u64]| {
        let mut reports = NodeReports::default();
        for shard in map.all_shards().chain(map.standby()) {
            for replica in shard.replicas.iter().filter(|it| it.node_id <= up) {
                let node = reports.by_node.entry(replica.node_id).or_default();
                node.free_bytes = 1 << 30;
                node.replicas.push(HeldReplica {
                    shard: shard.id,
                    replica_id: replica.replica_id,
                    leads_in: (replica.node_id == 1).into(),
                    applied: 2,
                    bytes,
                    copied_for: map.resharding_of(shard.id).map_or(0, MapResharding::id),
                    sealed_at: if sealed.contains(&shard.id) { 2 } else { 0 },
                    ..HeldReplica::default()
                });
                node.replicas.sort_by_key(|held| held.shard);
            }
        }
        reports
    };
    let reports = report(&to_seal(map, &report(&[])));
    advance(map, &reports);
}

fn below(map: &ClusterMap) -> usize {
    map.shards_below_min_revision(0).count()
}

#[test]
fn small_shards_are_raised_in_batches_by_a_majority() {
    for up in [2, 3] {
        let mut map = cluster(70);
        let left = [(); 6].map(|()| {
            round(&mut map, up, 0);
            below(&map)
        });
        assert_eq!(left, [70, 6, 6, 6, 0, 0]);
        assert_eq!((map.reshardings.len(), map.lineage.len(), map.events.len()), (0, 70, 1));
    }
}

#[test]
fn large_shards_are_raised_one_at_a_time() {
    let mut map = cluster(3);
    let left = [(); 6].map(|()| {
        round(&mut map, 2, SMALL_SHARD_BYTES + 1);
        assert!(map.reshardings.iter().filter(|op| !op.has_switched()).count() <= 1);
        below(&map)
    });
    assert_eq!(left, [3, 2, 2, 1, 1, 0]);
}

#[test]
fn nothing_starts_or_is_sealed_without_a_majority_or_space() {
    for (up, bytes) in [(1, 0), (2, 1 << 30)] {
        let mut map = cluster(1);
        round(&mut map, up, bytes);
        assert_eq!(map.reshardings, []);
        round(&mut map, 3, 0);
        round(&mut map, up, bytes);
        assert_eq!((map.reshardings.len(), below(&map)), (1, 1));
    }
}

#[test]
fn a_raise_waits_for_earlier_splits_and_moves() {
    let mut map = cluster(2);
    let first = map.shards[0].clone();
    add(&mut map, &[first], Some((SplitPoint::Hash(9), BoundaryOrigin::Unspecified)));
    map.moves.push(MapMove { shard: 2, ..MapMove::default() });
    map.keyspaces[0].min_revision += 1;
    (0..6).for_each(|_| round(&mut map, 2, 0));
    assert_eq!(map.lineage, [], "a split still needs every replica");
    (0..6).for_each(|_| round(&mut map, 3, 0));
    assert_eq!((map.shards.len(), below(&map)), (3, 1));
    map.moves.clear();
    (0..2).for_each(|_| round(&mut map, 3, 0));
    assert_eq!(below(&map), 0);
}

#[test]
fn a_parent_stays_while_it_may_be_the_last_copy() {
    let mut map = ClusterMap { keyspaces: Vec::new(), ..cluster(1) };
    let parent = map.shards[0].clone();
    let replica_id = parent.replicas.iter().find(|it| it.node_id == 3).unwrap().replica_id;
    add(&mut map, &[parent], Some((SplitPoint::Hash(9), BoundaryOrigin::Unspecified)));
    (0..2).for_each(|_| round(&mut map, 3, 0));
    let op = map.reshardings[0].clone();
    assert!(op.has_switched());

    // Node 3 has missed the switch, and the other two are lost.
    let mut reports = NodeReports::default();
    assert_eq!(stall_reason(&map, &reports, &op), None, "node 3 may return");
    let held = HeldReplica { shard: 1, replica_id, applied: 1, ..HeldReplica::default() };
    reports.by_node.entry(3).or_default().replicas.push(held);
    reports.assessments.entry(3).or_default();
    assert_eq!(stall_reason(&map, &reports, &op), None);
    let request = RecoverShardsRequest { stopped_node_ids: vec![1, 2], ..Default::default() };
    let refusal = recovery::start(&mut map.clone(), &reports, &request).unwrap_err().message;
    assert!(refusal.contains("only the old replicas on n3 are left"), "{refusal}");

    // Children that wait for a snapshot are no copies.
    let mut waiting = reports.clone();
    for (shard, child) in replicas(&map, &op.children).filter(|(_, it)| it.node_id == 3) {
        let empty = HeldReplica { shard, replica_id: child.replica_id, ..HeldReplica::default() };
        waiting.by_node.entry(3).or_default().replicas.push(empty);
    }
    assert_eq!(stall_reason(&map, &waiting, &op), None);

    reports.by_node.entry(3).or_default().replicas[0].damaged = true;
    recovery::start(&mut map, &reports, &request).unwrap();
    assert_eq!(map.reshardings, []);
}
