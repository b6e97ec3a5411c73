//! Named nodes, and resizing.

use quorate_placement::admin::{execute, give_up_directory, id_for, join, rename};
use quorate_placement::moves::mark_node_lost;
use quorate_proto::order::Order;
use quorate_proto::v1::{
    AddNodeRequest, MapNode, MapNodeState, Reason, ReplaceNodeRequest, ResizeRequest,
};
use quorate_proto::version::NAME_LEVEL;

use super::{World, node};

fn world(names: &str) -> World {
    let mut world = World::new(names.split(' ').count() as u64, 8);
    world.map.cluster_version = NAME_LEVEL;
    (1..).zip(names.split(' ')).for_each(|(id, name)| rename(&mut world.map, id, name));
    world
}

fn resize(nodes: u32, only: &str) -> Order {
    let only = only.split_whitespace().map(String::from).collect();
    Order::Resize(ResizeRequest { nodes, only, ..Default::default() })
}

fn members(world: &World) -> Vec<&str> {
    world.map.nodes.iter().filter(|it| !it.is_gone()).map(|it| it.name.as_str()).collect()
}

fn id(world: &World, name: &str) -> Result<u64, String> {
    id_for(&world.map, &MapNode { name: name.into(), ..node(99) })
}

#[test]
fn the_last_names_leave_and_return_under_new_ids() {
    let mut world = world("q-10 q-0 q-9 q-1 q-2");
    world.order(&resize(3, ""));
    let first = world.map.clone();
    world.order(&resize(3, ""));
    assert_eq!(world.map, first);
    world.settle();
    assert_eq!(members(&world), ["q-0", "q-1", "q-2"]);

    (0..2).for_each(|_| world.order(&resize(4, "")));
    assert_eq!([id(&world, "q-9"), id(&world, "new")], [Ok(6), Ok(7)]);
    assert!(id(&world, "q-10").unwrap_err().contains("n1 (q-10) was removed"));
    assert!(id(&world, "q-0").unwrap_err().contains("another data directory"));
    world.order(&Order::AddNode(AddNodeRequest { name: "q-10".into(), ..Default::default() }));
    assert_eq!(id(&world, "q-10"), Ok(7));
    world.order(&resize(3, ""));
    assert!(id(&world, "q-9").unwrap_err().contains("n6 (q-9) was removed"));
}

#[test]
fn a_resize_can_be_limited_undone_and_refused() {
    let mut world = world("a b c e f");
    world.order(&resize(3, ""));
    world.order(&resize(4, "a b c f"));
    world.order(&Order::AddNode(AddNodeRequest { name: "aa".into(), ..Default::default() }));
    world.order(&resize(4, ""));
    world.settle();
    assert_eq!(members(&world), ["a", "b", "c", "f"]);
    for (order, reason) in [
        (resize(2, ""), Reason::ChangeRefused),
        (resize(4, "a b c ff"), Reason::ChangeRefused),
        (resize(0, ""), Reason::BadRequest),
        (resize(3, "a b n3"), Reason::BadRequest),
    ] {
        let failure = execute(&mut world.map.clone(), &world.survey(), &order).unwrap_err();
        assert_eq!(failure.reason(), reason, "{order:?}");
    }
}

#[test]
fn a_name_is_unique_and_waits_for_the_cluster_version() {
    assert_eq!(members(&world("a a b")), ["a", "", "b"]);
    let mut old = World::new(1, 1);
    rename(&mut old.map, 1, "a");
    assert_eq!(members(&old), [""]);
}

#[test]
fn a_resize_does_not_keep_an_absent_node_in_place_of_a_working_one() {
    let mut world = world("a b c d e");
    world.silent.push(2);
    for order in [resize(3, ""), resize(4, ""), resize(4, "a b c d")] {
        assert!(world.refusal(&order).contains("while n2 (b) stays"), "{order:?}");
    }
    world.order(&resize(5, ""));
    world.order(&Order::ReplaceNode(ReplaceNodeRequest { node_id: 2, ..Default::default() }));
    assert!(world.refusal(&resize(4, "a b c d")).contains("`kvctl node remove 2`"));
    world.silent.push(5);
    world.order(&resize(4, "a b c d"));
}

#[test]
fn a_resize_removes_an_absent_node_that_is_not_named() {
    let mut world = world("a b c d");
    world.silent.push(2);
    world.order(&resize(3, "a c d"));
    world.settle();
    assert_eq!(members(&world), ["a", "c", "d"]);
}

#[test]
fn a_leaving_node_that_loses_its_directory_does_not_return() {
    let mut world = world("a b c d");
    world.order(&resize(3, ""));
    world.silent = vec![3, 4];
    assert!(give_up_directory(&mut world.map.clone(), &world.survey(), 4).is_err());
    world.silent = vec![4];
    let replace = Order::ReplaceNode(ReplaceNodeRequest { node_id: 4, ..Default::default() });
    assert!(world.refusal(&replace).contains("n4 is leaving"));

    // Recoveries retire nodes in this way.
    let mut recovered = world.map.clone();
    mark_node_lost(&mut recovered, 4, MapNodeState::Vacant);
    assert!(recovered.nodes[3].is_removed());

    let survey = world.survey();
    give_up_directory(&mut world.map, &survey, 4).unwrap();
    assert!(id(&world, "d").unwrap_err().contains("n4 (d) was removed"));
    world.settle();
    assert_eq!(world.held(), [8, 8, 8, 0]);
}

#[test]
fn only_an_expected_node_joins_at_the_last_address_of_another() {
    let mut world = world("a b c");
    let new = MapNode { name: "d".into(), peer_address: node(2).peer_address, ..node(4) };
    assert!(join(&mut world.map, new.clone()).unwrap_err().contains("`kvctl node admit d`"));
    world.order(&Order::AddNode(AddNodeRequest { name: "d".into(), ..Default::default() }));
    assert_eq!(join(&mut world.map, new), Ok(()));
}
