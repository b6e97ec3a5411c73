//! Taking a node out either completes, is refused, or names what it waits for.

use quorate_placement::admin::{execute, join};
use quorate_placement::{compute_schedule, moves};
use quorate_proto::order::Order;
use quorate_proto::v1::{
    AddNodeRequest, DecommissionRequest, LabelNodeRequest, RemoveNodeRequest, ReplaceNodeRequest,
    SetZonesRequest,
};

use super::{World, node};

type Fault = fn(&mut World);

#[test]
fn nodes_that_cannot_vote_do_not_count_as_staying() {
    let admit: Fault =
        |it| it.order(&Order::AddNode(AddNodeRequest { node_id: 6, ..Default::default() }));
    let cases: [(u64, Fault); 4] =
        [(6, |it| it.lose(6)), (6, |it| it.silent.push(6)), (6, |it| it.full.push(6)), (5, admit)];
    for (case, (nodes, fault)) in cases.into_iter().enumerate() {
        let mut world = World::new(nodes, 8);
        fault(&mut world);
        world.leave(5);
        world.settle();
        assert!(world.map.nodes[4].is_gone(), "case {case}: {}", world.obstacles());
        assert_eq!(world.map.meta_replicas.len(), 3, "case {case}");
    }
}

#[test]
fn unreplicated_shards_do_not_wait_for_a_lost_node() {
    let mut world = World::new(4, 4);
    world.lose(4);
    world.set_replicas(1);
    world.leave(3);
    world.settle();
    assert!(world.map.nodes[2].is_gone(), "{}", world.obstacles());
}

#[test]
fn a_decommission_that_needs_a_lost_node_is_refused() {
    let mut world = World::new(4, 4);
    world.lose(4);
    let order = Order::Decommission(DecommissionRequest { node_id: 3, ..Default::default() });
    let message = execute(&mut world.map.clone(), &world.survey(), &order).unwrap_err().message;
    assert!(message.contains("2 of their 3 replicas, as n4 is unreachable"), "{message}");
}

#[test]
fn a_wait_names_why_the_target_cannot_take_replicas() {
    let confine: Fault = |it| it.map.policy.get_or_insert_default().replica_zones.push("a".into());
    let cases: [(Fault, &str); 3] = [
        (|it| it.lose(4), "n4 is unreachable"),
        (|it| it.full.push(4), "n4 is short of disk space"),
        (confine, "n4 is excluded by `kvctl cluster set replica-zones`"),
    ];
    for (fault, cause) in cases {
        let mut world = World::in_zones("aaab");
        world.leave(3);
        fault(&mut world);
        world.settle();
        let obstacles = world.obstacles();
        assert!(obstacles.contains(cause) && !obstacles.contains("--join"), "{obstacles}");
        assert_eq!(world.map.meta_replicas.len(), 3);
    }
}

#[test]
fn a_stalled_move_names_its_cause() {
    let mut world = World::new(4, 4);
    world.leave(3);
    let mut survey = world.survey();
    moves::advance(&mut world.map, &survey);
    survey.by_node.get_mut(&1).unwrap().replicas[0].leads_in = 0;
    let obstacles = compute_schedule(&world.map, &survey).obstacles;
    assert_eq!(obstacles, ["the meta group cannot change without a leader"]);
    world.full.push(4);
    assert!(world.obstacles().lines().any(|it| it.starts_with("n4 is short of disk space")));
}

#[test]
fn a_replica_that_has_applied_nothing_is_not_part_of_a_majority() {
    let mut world = World::new(3, 1);
    world.silent.push(3);
    let (node_id, even_so) = (3, true);
    for order in [
        Order::ReplaceNode(ReplaceNodeRequest { node_id, even_so, ..Default::default() }),
        Order::RemoveNode(RemoveNodeRequest { node_id, even_so, ..Default::default() }),
    ] {
        let mut survey = world.survey();
        execute(&mut world.map.clone(), &survey, &order).unwrap();
        survey.by_node.get_mut(&2).unwrap().replicas[1].applied = 0;
        let message = execute(&mut world.map.clone(), &survey, &order).unwrap_err().message;
        assert!(message.contains("those on n2 have applied nothing"), "{message}");
    }
}

#[test]
fn an_unreachable_node_does_not_stand_in_for_a_working_one() {
    let mut world = World::in_zones("aaa");
    world.map.policy.get_or_insert_default().replica_zones = vec!["a".into(), "b".into()];
    world.silent.push(2);
    join(&mut world.map, node(4)).unwrap();
    world.map.nodes[3].labels.insert("zone".into(), "b".into());
    let leave =
        |node_id| Order::Decommission(DecommissionRequest { node_id, ..Default::default() });
    let remove = |even_so| {
        Order::RemoveNode(RemoveNodeRequest { node_id: 4, even_so, ..Default::default() })
    };
    let labels = [("zone".into(), "c".into())].into();
    for order in [
        leave(4),
        remove(false),
        Order::SetZones(SetZonesRequest { zones: vec!["a".into()], ..Default::default() }),
        Order::LabelNode(LabelNodeRequest { node_id: 4, labels, ..Default::default() }),
    ] {
        assert!(world.refusal(&order).contains("as n2 is unreachable"), "{order:?}");
    }
    for (order, warns) in [(leave(2), false), (remove(true), false), (leave(3), true)] {
        let message = execute(&mut world.map.clone(), &world.survey(), &order).unwrap();
        assert_eq!(message.contains("as n2 is unreachable"), warns, "{message}");
    }
    world.silent.clear();
    world.settle();
    world.silent.push(2);
    assert!(world.refusal(&leave(3)).contains("as n2 is unreachable"));
}

#[test]
fn a_lower_count_drops_a_damaged_replica_first_even_without_repairs() {
    for at in 0..3 {
        let mut world = World::new(3, 1);
        let damaged = world.map.shards[0].replicas[at].replica_id;
        world.damaged.push(damaged);
        world.map.replicas_wanted = 1;
        let mut survey = world.survey();
        survey.repair_enabled = false;
        moves::advance(&mut world.map, &survey);
        assert_eq!(world.map.move_of(1).map(|it| it.remove_replica_id), Some(damaged));
    }
}
