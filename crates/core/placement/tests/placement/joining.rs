//! A joining node waits for the copies that are due, and for no others.

use quorate_placement::admin::join;
use quorate_placement::{awaited_groups, moves};

use super::{World, node};

fn waits(world: &World, id: u64) -> bool {
    !awaited_groups(&world.map, id, |node| !world.silent.contains(&node)).is_empty()
}

/// Ends the moves one by one, and checks that `nodes` wait exactly until `is_whole`.
fn check_wait(world: &mut World, nodes: &[u64], is_whole: fn(&World) -> bool) {
    loop {
        let survey = world.survey();
        moves::advance(&mut world.map, &survey);
        nodes.iter().for_each(|id| assert_eq!(waits(world, *id), !is_whole(world), "n{id}"));
        let Some(next) = world.map.moves.first().cloned() else { break };
        moves::end(&mut world.map, &next, true);
    }
    assert!(is_whole(world));
}

#[test]
fn the_copies_of_a_single_node_are_awaited_once_there_is_a_third() {
    let mut world = World::new(1, 8);
    world.map.replicas_wanted = 3;
    join(&mut world.map, node(2)).unwrap();
    assert!(!waits(&world, 2));
    join(&mut world.map, node(3)).unwrap();
    for (silent, expected) in [(vec![3], false), (vec![1], true), (vec![], true)] {
        world.silent = silent;
        assert_eq!(waits(&world, 2), expected);
    }
    check_wait(&mut world, &[2, 3], |it| it.held() == [8; 3]);
}

#[test]
fn balancing_is_not_awaited() {
    let mut world = World::new(3, 8);
    join(&mut world.map, node(4)).unwrap();
    check_wait(&mut world, &[4], |_| true);
}

#[test]
fn the_replicas_of_an_absent_node_are_awaited_once_they_are_rebuilt() {
    let mut world = World::new(3, 8);
    world.silent.push(2);
    join(&mut world.map, node(4)).unwrap();
    assert!(!waits(&world, 4));
    world.lost.push(2);
    check_wait(&mut world, &[4], |it| it.held()[3] == 8);
}

#[test]
fn a_node_does_not_wait_for_copies_that_it_may_not_hold_or_that_have_no_node() {
    let mut world = World::in_zones("aaa");
    world.map.replicas_wanted = 5;
    world.map.policy.get_or_insert_default().replica_zones.push("a".into());
    join(&mut world.map, node(4)).unwrap();
    assert!(!waits(&world, 4));
    world.map.nodes[3].labels.insert("zone".into(), "a".into());
    check_wait(&mut world, &[4], |it| it.held()[3] == 8);
}
