//! Nodes in maintenance.

use std::time::Duration;

use quorate_placement::admin::{execute, join};
use quorate_placement::{compute_schedule, moves};
use quorate_proto::order::Order;
use quorate_proto::v1::{MaintainNodeRequest, Reason};

use crate::{World, node};

fn maintain(node_id: u64, seconds: u64) -> Order {
    let duration = Duration::from_secs(seconds).try_into().ok();
    Order::MaintainNode(MaintainNodeRequest { node_id, duration, ..Default::default() })
}

fn end(node_id: u64) -> Order {
    Order::MaintainNode(MaintainNodeRequest { node_id, end: true, ..Default::default() })
}

fn balanced(nodes: u64, replicas: u32) -> World {
    let mut world = World::new(nodes, 16);
    world.set_replicas(replicas);
    world.balance();
    world
}

#[test]
fn nothing_is_copied_until_the_time_is_over_or_the_operator_ends_it() {
    for expires in [true, false] {
        let mut world = balanced(5, 3);
        let (held, next_id) = (world.held(), world.map.next_replica_id);
        world.order(&maintain(4, 60));
        world.now_ms = 59_999;
        world.balance();
        world.lose(4);
        assert_eq!((world.held(), world.map.next_replica_id), (held.clone(), next_id));
        assert!(world.obstacles().contains("n4 is in maintenance until"), "{}", world.obstacles());

        match expires {
            true => world.now_ms = 60_000,
            false => world.order(&end(4)),
        }
        assert!(world.settle() >= held[3] && held[3] > 0);
        assert!(world.held()[3] == 0 && !world.map.is_in_maintenance(4));
    }
}

#[test]
fn a_node_whose_stop_would_cost_a_majority_is_refused() {
    let mut world = balanced(3, 3);
    world.silent = vec![1];
    assert!(world.refusal(&maintain(2, 60)).ends_with("no majority: n1 is unreachable"));
    world.order(&maintain(1, 60));
    world.silent.clear();
    assert!(world.refusal(&maintain(2, 60)).contains("n1 is in maintenance"));
    world.order(&maintain(1, 90));
    assert_eq!(world.map.nodes[0].maintenance_until_ms, 90_000);
    world.order(&end(1));

    let on_first = world.map.shards[0].replicas.iter().find(|it| it.node_id == 1);
    world.damaged = vec![on_first.unwrap().replica_id];
    let refusal = world.refusal(&maintain(2, 60));
    assert!(refusal.contains("shard 1 would have no majority: n1 is without"), "{refusal}");
    assert!(balanced(3, 1).refusal(&maintain(2, 60)).ends_with("takes three replicas"));
}

#[test]
fn five_replicas_allow_two_nodes_at_a_time() {
    let mut world = balanced(5, 5);
    (1..=2).for_each(|id| world.order(&maintain(id, 60)));
    assert!(world.refusal(&maintain(3, 60)).contains("n1 n2 are in maintenance"));
}

#[test]
fn a_second_failure_ends_the_wait_only_for_the_shards_that_it_endangers() {
    let mut world = balanced(8, 5);
    let on = |world: &World, ids: &[u64]| {
        let shards = world.map.shards.iter().filter(|it| ids.iter().all(|id| it.has_voter_on(*id)));
        shards.count()
    };
    let shares_some = |id: &u64| (1..on(&world, &[1])).contains(&on(&world, &[1, *id]));
    let second = (2..=8).find(shares_some).unwrap();
    let (held, endangered) = (on(&world, &[1]), on(&world, &[1, second]));
    world.order(&maintain(1, 60));
    world.lose(1);

    world.silent.push(second);
    let mut missed_once = world.survey();
    missed_once.down.remove(&second);
    assert!(compute_schedule(&world.map, &missed_once).steps.is_empty());
    assert_eq!(world.settle(), endangered);
    assert_eq!((on(&world, &[1]), on(&world, &[1, second])), (held - endangered, 0));
}

#[test]
fn a_node_in_maintenance_gets_a_replica_only_if_a_repair_has_no_other_place() {
    let mut world = balanced(3, 3);
    join(&mut world.map, node(4)).unwrap();
    let survey = world.survey();
    moves::advance(&mut world.map, &survey);
    assert!(!world.map.moves.is_empty());
    world.order(&maintain(4, 60));
    world.settle();
    assert_eq!(world.held(), [16, 16, 16, 0]);
    assert_eq!(world.obstacles(), "balancing waits while n4 is in maintenance");
    world.lose(1);
    assert_eq!(world.held(), [0, 16, 16, 16]);
}

#[test]
fn a_node_that_leaves_has_no_maintenance() {
    let mut world = balanced(4, 3);
    world.order(&maintain(4, 60));
    world.leave(4);
    assert!(world.refusal(&maintain(4, 60)).starts_with("n4 is leaving"));
    world.settle();
    assert!(world.map.nodes[3].is_gone());
}

#[test]
fn a_request_needs_a_node_and_a_duration_within_the_limits() {
    let world = balanced(3, 3);
    let neither = Order::MaintainNode(MaintainNodeRequest { node_id: 1, ..Default::default() });
    for (order, field) in [
        (maintain(9, 60), "node_id"),
        (maintain(1, 0), "duration"),
        (maintain(1, 7 * 24 * 3_600 + 1), "duration"),
        (neither, "duration"),
    ] {
        let failure = execute(&mut world.map.clone(), &world.survey(), &order).unwrap_err();
        assert_eq!((failure.reason(), failure.field.as_str()), (Reason::BadRequest, field));
    }
}
