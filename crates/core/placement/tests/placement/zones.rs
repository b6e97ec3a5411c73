//! The meta group survives the loss of a zone whenever the shards do.

use quorate_placement::admin::join;
use quorate_proto::v1::MapReplica;
use quorate_testkit::tier::sample;

use super::{World, node};

fn survives(world: &World, replicas: &[MapReplica]) -> bool {
    let zone = |it: &MapReplica| world.map.node(it.node_id).unwrap().labels.get("zone");
    let live = || replicas.iter().filter(|it| !world.silent.contains(&it.node_id));
    let outside = |lost| live().filter(|it| zone(it) != Some(lost)).count();
    replicas.iter().filter_map(zone).all(|lost| outside(lost) * 2 > replicas.len())
}

#[track_caller]
fn assert_meta_follows(world: &World, case: &str) {
    let meta = &world.map.meta_replicas;
    let shards_survive = world.map.shards.iter().all(|it| survives(world, &it.replicas));
    assert!(!shards_survive || survives(world, meta), "{case}: {meta:?}");
    assert!([3, 5].contains(&meta.len()), "{case}: {meta:?}");
}

#[test]
fn meta_follows_the_shards_in_every_layout() {
    for nodes in 4..=sample(4, 6) {
        for layout in 0..4_usize.pow(nodes - 1) {
            let zone = |at| ['a', 'b', 'c', '-'][layout / 4_usize.pow(at) % 4];
            let zones: String = (0..nodes).map(zone).collect();
            let mut world = World::in_zones(&zones);
            world.balance();
            assert_meta_follows(&world, &zones);
            assert_eq!(world.obstacles(), "", "{zones}");
            world.lose(1);
            assert_meta_follows(&world, &format!("{zones} without n1"));
            (world.silent, world.lost) = Default::default();
            world.balance();
            assert_meta_follows(&world, &format!("{zones} after n1 returned"));
            world.leave(2);
            world.settle();
            assert!(world.map.nodes[1].is_gone(), "{zones}");
            assert_meta_follows(&world, &format!("{zones} after n2 left"));
        }
    }
}

#[test]
fn meta_grows_only_when_five_voters_survive_a_zone() {
    let mut world = World::in_zones("abc");
    for (id, zone, voters) in [(4, "a", 3), (5, "a", 3), (6, "b", 5)] {
        let mut new = node(id);
        new.labels.insert("zone".into(), zone.into());
        join(&mut world.map, new).unwrap();
        world.settle();
        assert_eq!(world.map.meta_replicas.len(), voters, "with n{id}");
        assert!(survives(&world, &world.map.meta_replicas));
    }
}

#[test]
fn meta_is_fixed_with_balancing_off_but_not_while_a_voter_is_down() {
    for zones in ["abcaa", "aabc", "aaaaabc"] {
        let mut world = World::in_zones(zones);
        let first = world.map.meta_replicas.clone();
        world.balance();
        world.map.meta_replicas.clone_from(&first);
        world.map.policy.get_or_insert_default().balance_off = true;
        world.silent = vec![3];
        world.settle();
        assert_eq!(world.map.meta_replicas, first, "{zones}");
        world.silent.clear();
        world.settle();
        assert!(survives(&world, &world.map.meta_replicas), "{zones}");
    }
}

#[test]
fn meta_keeps_five_voters_where_three_gain_nothing() {
    for (zones, replicas) in [("aaaaa", 3), ("aaabb", 3), ("aabbc", 3), ("aaabc", 5)] {
        let mut world = World::in_zones(zones);
        world.set_replicas(replicas);
        world.balance();
        assert_eq!(world.map.meta_replicas.len(), 5, "{zones}");
    }
}

#[test]
fn an_avoidable_zone_risk_is_an_obstacle() {
    let mut world = World::in_zones("aabc");
    world.map.policy.get_or_insert_default().balance_off = true;
    world.balance();
    let obstacles = world.obstacles();
    assert!(obstacles.contains("the loss of a zone: balancing is off"), "{obstacles}");
}
