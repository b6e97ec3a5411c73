//! How many moves run at once.

use quorate_placement::admin::join;
use quorate_placement::moves::{self, MOVES_PER_NODE, SMALL_MOVES_MAX};
use quorate_proto::version::SMALL_MOVES_LEVEL;

use crate::{World, node};

const MIB: u64 = 1 << 20;

/// Three nodes, and an empty fourth.
fn joined(shards: u64) -> World {
    let mut world = World::new(3, shards);
    world.map.cluster_version = SMALL_MOVES_LEVEL;
    join(&mut world.map, node(4)).unwrap();
    world
}

/// Starts the moves that can start if each shard has `bytes(id)`. Returns how many are running.
fn advance(world: &mut World, bytes: impl Fn(u64) -> u64) -> usize {
    let mut reports = world.survey();
    let reported = reports.by_node.values_mut().flat_map(|report| &mut report.replicas);
    reported.for_each(|replica| replica.bytes = bytes(replica.shard));
    moves::advance(&mut world.map, &reports);
    world.map.moves.len()
}

fn end_moves(world: &mut World, count: usize) {
    for movement in world.map.moves.clone().iter().take(count) {
        moves::end(&mut world.map, movement, true);
    }
}

#[test]
fn the_smaller_the_replicas_the_more_move_at_once() {
    let running = [100, MIB, 10 * MIB, 500 * MIB].map(|bytes| advance(&mut joined(512), |_| bytes));
    assert_eq!(running, [SMALL_MOVES_MAX, 32, 3, MOVES_PER_NODE]);
    let mut older = joined(512);
    older.map.cluster_version -= 1;
    assert_eq!(advance(&mut older, |_| 100), MOVES_PER_NODE);
}

#[test]
fn a_node_is_filled_in_few_map_changes_and_no_replica_moves_twice() {
    let mut world = joined(1_024);
    let (epoch, copied) = (world.map.epoch, world.settle());
    assert!(copied == world.held()[3] && copied.abs_diff(768) <= 39, "{:?}", world.held());
    assert!(world.map.epoch - epoch < 20, "{} changes", world.map.epoch - epoch);
}

#[test]
fn a_replica_that_grows_during_its_move_keeps_others_from_starting() {
    let mut world = joined(512);
    advance(&mut world, |_| 100);
    end_moves(&mut world, SMALL_MOVES_MAX - 10);
    let grown = world.map.moves[0].shard;
    assert_eq!(advance(&mut world, |id| if id == grown { 100 * MIB } else { 100 }), 10);
    assert_eq!(advance(&mut world, |_| 100), SMALL_MOVES_MAX);
}

#[test]
fn a_move_of_unknown_size_counts_as_large() {
    let mut world = joined(512);
    advance(&mut world, |_| 100);
    end_moves(&mut world, SMALL_MOVES_MAX - 10);
    let (unknown, mut reports) = (world.map.moves[0].shard, world.survey());
    for node in 1..=3 {
        reports.by_node.get_mut(&node).unwrap().replicas.retain(|it| it.shard != unknown);
    }
    moves::advance(&mut world.map, &reports);
    assert_eq!(world.map.moves.len(), 10);
}

#[test]
fn small_moves_do_not_overtake_a_large_one() {
    let mut world = joined(64);
    world.leave(1);
    let bytes = |id| if id == 10 { 100 * MIB } else { 100 };
    assert_eq!(advance(&mut world, bytes), 10, "the meta group and shards 1 to 9");
    end_moves(&mut world, 10);
    assert_eq!(advance(&mut world, bytes), MOVES_PER_NODE);
    assert!(world.map.move_of(10).is_some());
}
