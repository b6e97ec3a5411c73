//! The accepted time, and the space that intents, decisions and the expiry index need.

use quorate_placement::admin::{execute, join};
use quorate_placement::{NodeReports, compute_schedule, resharding};
use quorate_proto::order::Order;
use quorate_proto::v1::{
    AcceptTimeRequest, BalanceOrder, Reason, SetBalanceRequest, SetZonesRequest, SplitShardRequest,
};

use super::resharding::offer_middle;
use super::{World, node};

fn accept(time_ms: u64) -> Order {
    Order::AcceptTime(AcceptTimeRequest { time_ms, ..Default::default() })
}

#[test]
fn the_accepted_time_outlasts_other_policy_changes_until_it_is_replaced() {
    let mut world = World::new(3, 2);
    let policy = |world: &World| world.map.policy.clone().unwrap();
    world.order(&accept(5_000));
    assert!(!policy(&world).balancing);
    world.order(&Order::SetZones(SetZonesRequest::default()));
    for order in [BalanceOrder::Off, BalanceOrder::On].map(i32::from) {
        world.order(&Order::SetBalance(SetBalanceRequest { order, ..Default::default() }));
    }
    world.settle();
    assert_eq!(policy(&world).accepted_time_ms, 5_000);
    world.order(&accept(0));
    assert_eq!(policy(&world).accepted_time_ms, 0);
}

#[test]
fn a_time_in_microseconds_is_not_accepted() {
    let (mut map, order) = (World::new(1, 1).map, accept(1_800_000_000_000_000));
    let failure = execute(&mut map, &NodeReports::default(), &order).unwrap_err();
    assert_eq!((failure.reason(), &failure.field[..]), (Reason::BadRequest, "time_ms"));
}

/// Every node has 1 MiB free, and shard 1 has 100 bytes of keys and values.
fn survey(world: &World, other_bytes: u64) -> NodeReports {
    let mut reports = world.survey();
    for report in reports.by_node.values_mut() {
        report.free_bytes = 1 << 20;
        let held = report.replicas.iter_mut().filter(|held| held.shard == 1);
        held.for_each(|held| held.other_bytes = other_bytes);
    }
    reports
}

#[test]
fn moves_and_splits_need_room_for_other_rows() {
    let mut world = World::new(3, 1);
    join(&mut world.map, node(4)).unwrap();
    world.leave(1);
    let split = Order::SplitShard(SplitShardRequest { shard: 1, ..Default::default() });
    for (other_bytes, fits) in [(1 << 10, true), (2 << 20, false)] {
        let reports = survey(&world, other_bytes);
        let steps = compute_schedule(&world.map, &reports).steps;
        assert_eq!(steps.iter().any(|step| step.shard == 1), fits);
        assert_eq!(execute(&mut world.map.clone(), &reports, &split).is_ok(), fits);
    }
}

#[test]
fn other_rows_do_not_count_towards_the_split_size() {
    for (split_bytes, splits) in [(99, 1), (100, 0)] {
        let mut world = World::new(3, 1);
        let mut reports = survey(&world, 1 << 10);
        reports.limits.split_bytes = split_bytes;
        offer_middle(&world.map, &mut reports, 1, false);
        resharding::advance(&mut world.map, &reports);
        assert_eq!(world.map.reshardings.len(), splits);
    }
}
