//! The copies that a shard recovery keeps for a later one.

use quorate_placement::admin::execute;
use quorate_placement::{NodeReports, recovery};
use quorate_proto::order::Order;
use quorate_proto::raft::v1::{AssessResponse, SurvivingLog};
use quorate_proto::v1::{MapShard, Reason, RecoverShardsRequest, SplitShardRequest};

use crate::World;

/// One shard with a voter on each of seven nodes, of which n1 to n3 survive.
fn recovered(cluster_version: u32) -> World {
    let mut world = World::new(7, 1);
    world.set_replicas(7);
    world.map.cluster_version = cluster_version;
    recover(&mut world, &[4, 5, 6, 7]);
    world
}

/// The shard has no leader, and a node with a higher id has a longer log.
fn assess(world: &World) -> NodeReports {
    let mut reports = world.survey();
    for (node, report) in &mut reports.by_node {
        report.replicas.iter_mut().for_each(|it| it.leads_in = 0);
        let log = SurvivingLog { last_term: 1, last_index: *node, commit: 1, ..Default::default() };
        let logs = report.replicas.iter().map(|it| (it.replica_id, log)).collect();
        reports.assessments.insert(*node, AssessResponse { logs, ..Default::default() });
    }
    reports
}

fn recover(world: &mut World, lost: &[u64]) {
    world.silent.extend(lost);
    let request = RecoverShardsRequest { stopped_node_ids: lost.to_vec(), ..Default::default() };
    let reports = assess(world);
    execute(&mut world.map, &reports, &Order::RecoverShards(request)).unwrap();
}

/// Returns the node of the voter, and those of the copies.
fn holders(world: &World) -> (u64, Vec<u64>) {
    let described = recovery::describe(&world.map, &assess(world)).remove(0);
    (described.node_id, described.copy_node_ids)
}

#[test]
fn a_second_recovery_continues_from_the_newest_copy_above_the_first() {
    let mut world = recovered(7);
    assert_eq!(holders(&world), (3, vec![1, 2]));
    let first = world.map.shards[0].clone();
    assert!(first.kept.iter().all(|it| world.map.is_tombstoned(it.shard, it.replica_id)));

    recover(&mut world, &[3]);
    assert_eq!(holders(&world), (2, vec![1, 2]));
    let second = world.map.shards[0].recovery.unwrap();
    assert_eq!((second.source.unwrap().node_id, second.empty, second.lost_from), (2, false, 1));
    assert!(second.revision >= first.recovery.unwrap().revision + (1 << 32));
}

#[test]
fn a_damaged_replica_with_an_intact_log_counts_as_a_voter_and_is_not_dropped() {
    let attempt = |logs_intact, lost: &[u64]| {
        let mut world = World::new(5, 1);
        world.set_replicas(5);
        world.map.cluster_version = 8;
        let on_n3 = world.map.shards[0].replicas.iter().find(|it| it.node_id == 3).unwrap();
        (world.damaged, world.logs_intact) = (vec![on_n3.replica_id], logs_intact);
        world.silent.extend(lost);
        let (stopped_node_ids, reports) = (lost.to_vec(), assess(&world));
        let shards = vec![1];
        let request = RecoverShardsRequest { stopped_node_ids, shards, ..Default::default() };
        let outcome = execute(&mut world.map, &reports, &Order::RecoverShards(request));
        outcome.err().map(|failure| failure.message).unwrap_or_default()
    };
    assert!(attempt(true, &[4, 5]).contains("needs no recovery"));
    assert!(attempt(true, &[1, 4, 5]).contains("on n3 is damaged, but has the newest log"));
    assert_eq!(attempt(false, &[4, 5]), "");
}

#[test]
fn a_damaged_copy_is_given_up_for_the_next() {
    let mut world = recovered(7);
    recover(&mut world, &[3]);
    world.damaged.push(world.map.shards[0].replicas[0].replica_id);
    assert!(world.obstacles().contains("repeat `kvctl shard recover`"), "{}", world.obstacles());
    recover(&mut world, &[]);
    assert_eq!(holders(&world), (1, vec![1]));
}

#[test]
fn copies_stay_until_every_replica_is_healthy_and_prevent_a_split() {
    let kept = recovered(7).map.shards.remove(0).kept;
    let mut world = World::new(3, 1);
    world.map.shards[0] = MapShard { kept, ..world.map.shards[0].clone() };
    let split = Order::SplitShard(SplitShardRequest { shard: 1, ..Default::default() });
    let refusal = execute(&mut world.map.clone(), &world.survey(), &split).unwrap_err();
    assert_eq!(refusal.reason(), Reason::ChangeRefused);
    for (silent, copies) in [(vec![3], 2), (vec![], 0)] {
        world.silent = silent;
        let reports = world.survey();
        recovery::advance(&mut world.map, &reports);
        assert_eq!(world.map.shards[0].kept.len(), copies);
    }
    world.order(&split);
}

#[test]
fn an_older_cluster_is_warned_that_nothing_is_kept() {
    let world = recovered(6);
    assert_eq!(holders(&world), (3, vec![]));
    let warnings = &recovery::describe(&world.map, &assess(&world))[0].warnings;
    assert!(warnings[0].contains("other surviving replicas are deleted"), "{warnings:?}");
}
