//! CRDT keyspaces: their options, their fixed shards, and the journals that outlive replicas.

use quorate_placement::admin::execute;
use quorate_placement::{NodeReports, compute_schedule, keyspaces, moves, resharding};
use quorate_proto::order::Order;
use quorate_proto::v1::{
    AckLevel, CrdtType, CreateKeyspaceRequest, JournalStatus, KeyspaceSettings, MergeShardsRequest,
    Partitioner, ReadLevel, RemoveNodeRequest, SplitShardRequest, WriterState,
};

use super::World;
use super::resharding::offer_middle;

const SHARD: u64 = 2;

fn votes() -> CreateKeyspaceRequest {
    let crdt_type = CrdtType::Counter.into();
    CreateKeyspaceRequest { name: "votes".into(), shards: 1, crdt_type, ..Default::default() }
}

fn world() -> World {
    let mut world = World::new(4, 1);
    world.order(&Order::CreateKeyspace(votes()));
    keyspaces::activate(&mut world.map, &[SHARD].into());
    world.settle();
    world
}

fn with_journal(world: &World, node: u64, state: WriterState, writers: &[u64]) -> NodeReports {
    let mut survey = world.survey();
    let replica = world.map.replicas_of(SHARD).iter().find(|it| it.node_id == node);
    survey.by_node.get_mut(&node).unwrap().journals.push(JournalStatus {
        shard: SHARD,
        replica_id: replica.map_or(0, |it| it.replica_id),
        state: state.into(),
        writer_nodes: writers.to_vec(),
        ..Default::default()
    });
    survey
}

#[test]
fn options_that_do_not_fit_the_type_are_refused() {
    let world = World::new(3, 1);
    let with = |settings| CreateKeyspaceRequest { settings: Some(settings), ..votes() };
    let none = KeyspaceSettings::default;
    let unconfirmed = with(KeyspaceSettings { serve_unconfirmed: Some(true), ..none() });
    for (request, words) in [
        (CreateKeyspaceRequest { crdt_type: 99, ..votes() }, "99 is not a CRDT type"),
        (
            CreateKeyspaceRequest { partitioner: Partitioner::Range.into(), shards: 0, ..votes() },
            "omit --partition",
        ),
        (with(KeyspaceSettings { ack: AckLevel::All.into(), ..none() }), "--copies"),
        (with(KeyspaceSettings { default_read: ReadLevel::Stale.into(), ..none() }), "--exact"),
        (CreateKeyspaceRequest { crdt_type: 0, ..unconfirmed }, "only to CRDT keyspaces"),
    ] {
        let order = Order::CreateKeyspace(request);
        let message = execute(&mut world.map.clone(), &world.survey(), &order).unwrap_err().message;
        assert!(message.contains(words), "{message}");
    }
}

#[test]
fn a_new_shard_waits_for_its_writers() {
    let world = world();
    let shard = world.map.shard(SHARD).unwrap();
    for (state, expected) in [(WriterState::Opening, false), (WriterState::Open, true)] {
        let replica = &shard.replicas[0];
        let survey = with_journal(&world, replica.node_id, state, &[]);
        assert_eq!(keyspaces::has_started(&world.map, &survey, shard, replica), expected);
    }
}

#[test]
fn shards_neither_split_nor_merge() {
    let mut world = world();
    let mut survey = world.survey();
    for order in [
        Order::SplitShard(SplitShardRequest { shard: SHARD, ..Default::default() }),
        Order::MergeShards(MergeShardsRequest { shard: SHARD, ..Default::default() }),
    ] {
        let message = execute(&mut world.map, &survey, &order).unwrap_err().message;
        assert!(message.contains("neither split nor merge"), "{message}");
    }
    for (busy, splits) in [(SHARD, 0), (1, 1)] {
        survey.too_busy.insert(busy);
        offer_middle(&world.map, &mut survey, busy, true);
        resharding::advance(&mut world.map, &survey);
        assert_eq!(world.map.reshardings.len(), splits);
    }
}

#[test]
fn a_decommission_waits_for_the_handover_of_journals() {
    let mut world = world();
    world.leave(4);
    world.lose(4);
    let is_done = |world: &World, survey: &NodeReports| {
        let mut map = world.map.clone();
        moves::advance(&mut map, survey);
        map.nodes[3].is_gone()
    };
    assert!(!is_done(&world, &world.survey()));
    assert!(is_done(&world, &with_journal(&world, 1, WriterState::Open, &[1, 2, 3])));

    let survey = with_journal(&world, 1, WriterState::Open, &[1, 2, 3, 4]);
    assert!(!is_done(&world, &survey));
    let obstacles = compute_schedule(&world.map, &survey).obstacles.join("\n");
    assert!(obstacles.contains("only copy of CRDT updates of shard 2"), "{obstacles}");
    let remove = Order::RemoveNode(RemoveNodeRequest { node_id: 4, ..Default::default() });
    let message = execute(&mut world.map.clone(), &survey, &remove).unwrap();
    assert!(message.ends_with("only n4 has are lost (shard 2)"), "{message}");

    world.silent.clear();
    assert!(!is_done(&world, &with_journal(&world, 4, WriterState::HandingOver, &[])));
    assert!(is_done(&world, &world.survey()));
}
