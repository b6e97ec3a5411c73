//! Without balancing, a cluster without keyspaces gets the same plans as from the released planner.

use quorate_placement::admin::{execute, join};
use quorate_placement::{NodeReports, compute_schedule};
use quorate_proto::hash::key_hash;
use quorate_proto::order::Order;
use quorate_proto::v1::{
    DecommissionRequest, RemoveNodeRequest, SetReplicasRequest, SetZonesRequest,
};

use super::{Random, World, node};

/// The digest that this test computes with the planner of 0.3.0.
const RELEASED_DIGEST: u64 = 16_520_295_519_388_041_105;

/// Applies a random fault or join, or returns a random admin request.
fn disturb(world: &mut World, random: &mut Random) -> Option<Order> {
    let nodes = world.map.nodes.len() as u64;
    let node_id = 1 + random.below(nodes);
    match random.below(8) {
        0 => join(&mut world.map, node(nodes + 1)).unwrap(),
        1 => (world.silent, world.lost) = (vec![node_id], vec![]),
        2 => (world.silent, world.lost) = (vec![node_id], vec![node_id]),
        3 => (world.silent, world.lost) = Default::default(),
        4 => {
            return Some(Order::Decommission(DecommissionRequest {
                node_id,
                ..Default::default()
            }));
        }
        5 => {
            let request = RemoveNodeRequest { node_id, even_so: true, ..Default::default() };
            return Some(Order::RemoveNode(request));
        }
        6 => {
            let replicas = random.pick(&[1, 3, 5]);
            return Some(Order::SetReplicas(SetReplicasRequest { replicas, ..Default::default() }));
        }
        _ => {
            let (of_leaders, zones) = (random.below(2) == 0, vec!["a".into(), "b".into()]);
            return Some(Order::SetZones(SetZonesRequest {
                of_leaders,
                zones,
                ..Default::default()
            }));
        }
    }
    None
}

/// Returns reports with which the request has its released outcome, so that the planner gets the
/// same input. That release counted on a silent node, unless it was lost and held nothing.
fn released_survey(world: &World, order: &Order) -> NodeReports {
    let holds = |id: u64| world.map.groups().flat_map(|(_, of)| of).any(|it| it.node_id == id);
    let counts = |id: &&u64| match order {
        Order::Decommission(it) if !holds(it.node_id) => true,
        Order::Decommission(_) | Order::SetZones(_) => !world.lost.contains(id) || holds(**id),
        _ => false,
    };
    let mut survey = world.survey();
    survey.by_node.extend(world.silent.iter().filter(counts).map(|id| (*id, Default::default())));
    survey
}

#[test]
fn plans_without_keyspaces_are_unchanged() {
    let mut trace = Vec::new();
    for seed in 0..200 {
        let mut random = Random(seed);
        let mut world = World::new(3 + random.below(6), 1 + random.below(24));
        for node in &mut world.map.nodes {
            let zone = random.pick(&[Some("a"), Some("b"), Some("c"), None]);
            node.labels.extend(zone.map(|zone| ("zone".into(), zone.into())));
        }
        for _ in 0..6 {
            if let Some(order) = disturb(&mut world, &mut random) {
                let mut map = world.map.clone();
                let result = execute(&mut map, &released_survey(&world, &order), &order)
                    .inspect(|_| world.map = map);
                trace.push(result.unwrap_or_else(|failure| failure.message));
            }
            let policy = world.map.policy.get_or_insert_default();
            (policy.balance_off, policy.balancing) = (true, false);
            let steps = compute_schedule(&world.map, &world.survey()).steps;
            trace.extend(steps.iter().map(|it| {
                format!("{} {:?} {}", it.shard, it.change.endpoints(), it.reason.as_str())
            }));
            world.settle();
            trace.push(world.obstacles());
        }
    }
    assert_eq!(key_hash(trace.join("\n").as_bytes()), RELEASED_DIGEST, "{} lines", trace.len());
}
