use std::collections::BTreeSet;
use std::time::Duration;

use quorate_proto::lane::Lane;
use quorate_proto::order::Order;
use quorate_proto::raft::v1::HeldReplica;
use quorate_proto::v1::{
    AckLevel, AlterKeyspaceRequest, CrdtType, CreateKeyspaceRequest, DropKeyspaceRequest,
    KeyspaceSettings, LabelMatch, ListPartition, MapMove, MapNode, Partitioner, Placement,
    ReadLevel, ReaderPlacement, ShardLineage, SplitShardRequest,
};

use super::*;
use crate::{BootstrapConfig, admin, first_map};

fn cluster() -> ClusterMap {
    let labels = [("region".to_owned(), "eu".to_owned())];
    let node = |id| MapNode { id, labels: labels.clone().into(), ..MapNode::default() };
    first_map(&BootstrapConfig {
        cluster_id: [7; 16],
        cluster_name: "quorate".into(),
        shards: 1,
        replicas: 3,
        cluster_version: 5,
        nodes: (1..=3).map(node).collect(),
    })
}

/// Reports every replica as healthy and led by node 1, as modified by `edit(node, replica)`.
fn reports(map: &ClusterMap, edit: impl Fn(u64, &mut HeldReplica)) -> NodeReports {
    let mut reports = NodeReports::default();
    for (shard, replicas) in map.groups() {
        for replica in replicas {
            let (replica_id, leads_in) = (replica.replica_id, (replica.node_id == 1).into());
            let mut held =
                HeldReplica { shard, replica_id, leads_in, applied: 2, ..Default::default() };
            edit(replica.node_id, &mut held);
            let node = reports.by_node.entry(replica.node_id).or_default();
            node.free_bytes = 1 << 40;
            node.replicas.push(held);
            node.replicas.sort_by_key(|held| held.shard);
        }
    }
    reports
}

fn run(map: &mut ClusterMap, order: &Order) -> Result<String, Failure> {
    let reports = reports(map, |_, _| {});
    admin::execute(map, &reports, order)
}

fn round(map: &mut ClusterMap, edit: impl Fn(u64, &mut HeldReplica)) {
    let reports = reports(map, edit);
    advance(map, &reports);
}

type Edit = fn(&mut CreateKeyspaceRequest);

fn creation(partitioner: Partitioner, edit: Edit) -> Order {
    let mut request = CreateKeyspaceRequest { name: "a".into(), ..Default::default() };
    request.set_partitioner(partitioner);
    edit(&mut request);
    Order::CreateKeyspace(request)
}

/// Returns a map in which keyspace `a` is in use, with id 1 and shards from 2.
fn created(partitioner: Partitioner, edit: Edit) -> ClusterMap {
    let mut map = cluster();
    run(&mut map, &creation(partitioner, edit)).unwrap();
    assert!(map.shards_in(1).iter().all(|it| it.is_creating() && it.replicas.len() == 3));
    let shards: BTreeSet<u64> = map.shards_in(1).iter().map(|shard| shard.id).collect();
    activate(&mut map, &shards);
    map
}

fn alteration(fields: &[&str]) -> AlterKeyspaceRequest {
    let fields = fields.iter().map(|field| (*field).into()).collect();
    AlterKeyspaceRequest { name: "a".into(), fields, ..Default::default() }
}

fn dropping(even_so: bool) -> Order {
    Order::DropKeyspace(DropKeyspaceRequest { name: "a".into(), even_so, ..Default::default() })
}

fn partition(name: &str, values: &str) -> ListPartition {
    let values = values.split_terminator(',').map(str::to_owned).collect();
    ListPartition { name: name.into(), values, placement: None }
}

fn region(value: &str) -> Vec<LabelMatch> {
    vec![LabelMatch { key: "region".into(), values: vec![value.into()] }]
}

fn settings(request: &mut CreateKeyspaceRequest) -> &mut KeyspaceSettings {
    request.settings.get_or_insert_default()
}

fn placement(request: &mut CreateKeyspaceRequest) -> &mut Placement {
    settings(request).placement.get_or_insert_default()
}

fn owner(map: &ClusterMap, key: impl AsRef<[u8]>) -> Option<u64> {
    map.shard_in(1, key.as_ref()).map(|shard| shard.id)
}

#[test]
fn each_partitioner_lays_out_its_shards() {
    let hash = created(Partitioner::Unspecified, |_| {});
    assert_eq!((hash.keyspaces[0].partitioner(), hash.shards_in(1).len()), (Partitioner::Hash, 4));
    let range = created(Partitioner::Range, |it| it.split_at = vec!["p".into(), "g".into()]);
    assert_eq!(["f", "g", "o", "p"].map(|key| owner(&range, key)), [2, 3, 3, 4].map(Some));
    let lanes = created(Partitioner::RoundRobin, |it| it.lanes = 2);
    assert_eq!([0, 1, 2].map(|lane| owner(&lanes, Lane(lane).tail())), [Some(2), Some(3), None]);
    let list = created(Partitioner::List, |it| it.partitions = vec![partition("eu", "de-x,de")]);
    assert_eq!(["de/1", "de-x/1", "de"].map(|key| owner(&list, key)), [Some(2), Some(3), None]);
}

#[test]
fn an_invalid_definition_is_rejected_with_its_cause() {
    use Partitioner::{Hash, List, Range, RoundRobin};
    let cases: &[(Partitioner, Edit, &str)] = &[
        (Hash, |it| it.name = "A\n".into(), r#""A\n" is not a valid keyspace name"#),
        (Hash, |it| it.name.clear(), "not a valid keyspace name"),
        (Hash, |it| it.name = "default".into(), "already exists"),
        (Hash, |it| settings(it).delete_in_parts = true, "created with --etcd"),
        (Hash, |it| it.partitioner = 9, "not a partitioner"),
        (Hash, |it| it.shards = u32::MAX, "at most 4096 shards"),
        (Hash, |it| it.lanes = 2, "--partition round-robin"),
        (Range, |it| it.shards = 2, "--shards does not apply"),
        (Range, |it| it.split_at = vec!["a".into(); 2], "twice"),
        (Range, |it| it.split_at = vec!["{a}b".into()], "--split-at: "),
        (RoundRobin, |it| it.lanes = u32::MAX, "at most 1024 lanes"),
        (List, |_| {}, "at least one partition"),
        (List, |it| it.partitions = vec![partition("eu", "")], "has no values"),
        (List, |it| it.partitions = vec![partition("EU", "de")], "partition name"),
        (List, |it| it.partitions = vec![partition("eu", "d/e")], "cannot be listed"),
        (List, |it| it.partitions = vec![partition("a", "x"), partition("b", "x")], "twice"),
        (Hash, |it| settings(it).set_ack(AckLevel::Leader), "--async-lag"),
        (Hash, |it| settings(it).async_lag.get_or_insert_default().seconds = -1, "between 0"),
        (Hash, |it| settings(it).async_lag.get_or_insert_default().seconds = i64::MIN, "between"),
        (Hash, |it| settings(it).set_default_read(ReadLevel::Eventual), "not a read level"),
        (Hash, |it| settings(it).set_default_read(ReadLevel::Bounded), "bounded:5s"),
        (Hash, |it| placement(it).replicas = 2, "1, 3, 5 or 7"),
        (Hash, |it| placement(it).leaders = region("a b"), "not a label"),
        (Hash, |it| placement(it).required = region("us"), "region=us"),
        (Hash, |it| placement(it).readers = vec![ReaderPlacement::default()], "at least one"),
    ];
    for (partitioner, edit, cause) in cases {
        let failure = run(&mut cluster(), &creation(*partitioner, *edit)).expect_err(cause);
        assert!(failure.message.contains(cause), "{cause}: {}", failure.message);
    }
}

#[test]
fn a_moved_value_keeps_its_shard_and_a_new_one_gets_its_own() {
    let mut map = created(Partitioner::List, |it| {
        it.partitions = vec![partition("eu", "de,uk"), partition("old", "us")];
    });
    let partitions = vec![partition("west", "us,uk,ca")];
    let order = Order::AlterKeyspace(AlterKeyspaceRequest { partitions, ..alteration(&[]) });
    run(&mut map, &order).unwrap();
    assert_eq!(map.keyspaces[0].partitions, [partition("eu", "de"), partition("west", "ca,uk,us")]);
    assert_eq!(["de/", "uk/", "us/", "ca/"].map(|key| owner(&map, key)), [2, 3, 4, 5].map(Some));
    let before = map.clone();
    run(&mut map, &order).unwrap();
    assert_eq!(map, before, "a retry changes nothing");
}

#[test]
fn only_the_named_fields_are_altered() {
    let mut map = created(Partitioner::List, |it| {
        (placement(it).replicas, placement(it).required) = (3, region("eu"));
        let placement = settings(it).placement.clone();
        it.partitions = vec![ListPartition { placement, ..partition("eu", "de") }];
    });
    let mut request = alteration(&["placement.replicas", "partitions.eu.placement.required"]);
    request.partitions = vec![partition("eu", "")];
    request.settings.get_or_insert_default().max_bytes = 1;
    run(&mut map, &Order::AlterKeyspace(request)).unwrap();
    let placement = Some(Placement { required: region("eu"), ..Default::default() });
    assert_eq!(*map.keyspaces[0].settings(), KeyspaceSettings { placement, ..Default::default() });
    let of_partition = Some(Placement { replicas: 3, ..Default::default() });
    assert_eq!(map.keyspaces[0].partitions[0].placement, of_partition);
    for fields in [&[][..], &["lanes"], &["partitions.us.placement"]] {
        let failure = run(&mut map, &Order::AlterKeyspace(alteration(fields))).unwrap_err();
        assert_eq!(failure.field, "fields");
    }
}

#[test]
fn a_full_quota_clears_at_95_percent_or_when_it_is_raised() {
    let mut map = created(Partitioner::Range, |it| settings(it).max_bytes = 100);
    for (bytes, is_over) in [(99, false), (100, true), (96, true), (95, false), (100, true)] {
        // Node 3 lags, and still holds deleted keys.
        round(&mut map, |node, it| {
            (it.applied, it.bytes) = if node == 3 { (1, 500) } else { (2, bytes) }
        });
        assert_eq!(map.keyspaces[0].over_quota, is_over, "{bytes}");
    }
    advance(&mut map, &NodeReports::default());
    assert!(map.keyspaces[0].over_quota, "unknown usage is not zero");
    let (mut request, full) = (alteration(&["max_bytes"]), reports(&map, |_, it| it.bytes = 100));
    request.settings.get_or_insert_default().max_bytes = 101;
    alter(&mut map, &full, &request).unwrap();
    assert!(!map.keyspaces[0].over_quota);
}

#[test]
fn a_drop_waits_for_every_seal_and_leaves_nothing_behind() {
    let mut map = created(Partitioner::Hash, |_| {});
    // Shard 4 descends from shards 3 and 2, and is being split. Shard 5 is moving.
    map.keyspace_shards.drain(..2);
    map.lineage =
        [3, 4].map(|child| ShardLineage { child, parent: child - 1, ..Default::default() }).into();
    run(&mut map, &Order::SplitShard(SplitShardRequest { shard: 4, ..Default::default() }))
        .unwrap();
    map.moves.push(MapMove { shard: 5, ..MapMove::default() });
    run(&mut map, &dropping(false)).unwrap();
    assert!(map.reshardings.is_empty() && map.moves[0].cancelled);
    round(&mut map, |_, it| it.sealed_at = (it.shard == 4).into());
    let again = creation(Partitioner::Hash, |_| {});
    assert!(run(&mut map, &again).unwrap_err().message.contains("still being dropped"));
    round(&mut map, |_, it| it.sealed_at = 1);
    assert!(map.keyspace_shards.is_empty() && map.moves.is_empty() && map.lineage.is_empty());
    run(&mut map, &again).unwrap();
    assert_eq!(find(&map, "a").unwrap().id, 2);

    run(&mut map, &dropping(false)).unwrap();
    advance(&mut map, &NodeReports::default());
    assert_eq!(map.keyspaces, [], "shards that never served need no seal");
}

#[test]
fn a_reused_name_starts_above_the_revisions_of_the_dropped_keyspace() {
    for (version, is_sealed, floor) in [(5, true, 0), (6, true, 501), (6, false, (1 << 42) + 3)] {
        let mut map = ClusterMap { cluster_version: version, ..created(Partitioner::Hash, |_| {}) };
        run(&mut map, &dropping(true)).unwrap();
        round(&mut map, |_, it| match is_sealed {
            true => it.sealed_at = it.shard * 100,
            false => it.damaged = true,
        });
        let first_revision = |edit: Edit| {
            let mut map = map.clone();
            run(&mut map, &creation(Partitioner::Hash, edit)).unwrap();
            map.shards_in(2).iter().map(|shard| shard.min_revision).min().unwrap()
        };
        assert_eq!(first_revision(|_| {}), floor);
        assert_eq!(first_revision(|it| it.name = "other".into()), 0);
    }
}

#[test]
fn a_forced_drop_skips_only_the_shards_without_a_majority() {
    let mut map = created(Partitioner::Hash, |it| it.shards = 2);
    let damage = |node, it: &mut HeldReplica| it.damaged = it.shard == 2 && node > 1;
    let damaged = reports(&map, damage);
    let failure = admin::execute(&mut map, &damaged, &dropping(false)).unwrap_err();
    assert!(failure.message.contains("--even-so"));
    admin::execute(&mut map, &damaged, &dropping(true)).unwrap();
    advance(&mut map, &damaged);
    assert_eq!(to_seal(&map, &damaged), [2, 3]);
    round(&mut map, |node, it| {
        damage(node, it);
        it.sealed_at = (it.shard == 3).into();
    });
    assert_eq!(map.keyspaces, []);
}

#[test]
fn a_shard_is_not_created_without_a_reachable_majority() {
    let (order, mut reports) =
        (creation(Partitioner::Hash, |_| {}), reports(&cluster(), |_, _| {}));
    reports.by_node.remove(&3);
    admin::execute(&mut cluster(), &reports, &order).unwrap();
    reports.by_node.remove(&2);
    let failure = admin::execute(&mut cluster(), &reports, &order).unwrap_err();
    assert!(failure.message.contains("would have no majority"), "{failure:?}");
}

#[test]
fn a_value_is_unpinned_only_on_request() {
    let mut map = created(Partitioner::List, |it| {
        let placement = Some(Placement { required: region("eu"), ..Default::default() });
        it.partitions = vec![ListPartition { placement, ..partition("eu", "de") }];
    });
    let order = |fields| {
        let partitions = vec![partition("ue", "de")];
        Order::AlterKeyspace(AlterKeyspaceRequest { partitions, ..alteration(fields) })
    };
    let failure = run(&mut map, &order(&[])).unwrap_err();
    assert!(failure.message.contains("pinned partition eu to ue"), "{failure:?}");
    run(&mut map, &order(&["partitions.ue.placement.required"])).unwrap();
}

fn retaining(millis: u64, retention_bytes: u64) -> Order {
    let retention = Duration::from_millis(millis).try_into().ok();
    let settings = Some(KeyspaceSettings { retention, retention_bytes, ..Default::default() });
    let request = alteration(&["retention", "retention_bytes"]);
    Order::AlterKeyspace(AlterKeyspaceRequest { settings, ..request })
}

fn counters() -> ClusterMap {
    created(Partitioner::Hash, |it| it.set_crdt_type(CrdtType::Counter))
}

#[test]
fn a_retention_must_be_in_range_and_needs_plain_values() {
    let plain = || created(Partitioner::Hash, |_| {});
    for (mut map, order, field) in [
        (plain(), retaining(999, 0), "retention"),
        (plain(), retaining(u64::MAX, 0), "retention"),
        (plain(), retaining(1_000, 4_095), "retention_bytes"),
        (counters(), retaining(1_000, 0), "retention"),
        (counters(), retaining(0, 4_096), "retention_bytes"),
    ] {
        assert_eq!(run(&mut map, &order).unwrap_err().field, field);
    }
}

#[test]
fn a_shard_starts_once_it_has_the_mode_of_its_keyspace() {
    let mut map = created(Partitioner::Hash, |_| {});
    map.keyspaces.last_mut().unwrap().mode_epoch = 2;
    let shard = &map.shards_in(1)[0];
    for epoch in [1, 2] {
        let reports = reports(&map, |_, held| held.mode_epoch = epoch);
        assert_eq!(has_started(&map, &reports, shard, &shard.replicas[0]), epoch == 2);
    }
}

#[test]
fn a_shard_with_a_retention_starts_once_it_records() {
    let mut map = created(Partitioner::Hash, |_| {});
    run(&mut map, &retaining(1_000, 4_096)).unwrap();
    let shard = &map.shards_in(1)[0];
    for recording in [false, true] {
        let reports = reports(&map, |_, held| held.recording = recording);
        assert_eq!(has_started(&map, &reports, shard, &shard.replicas[0]), recording);
    }
}

#[test]
fn the_default_retention_spares_crdts_and_keyspaces_that_turned_it_off() {
    let recorded = |map: &mut ClusterMap| {
        apply_default_retention(map, Duration::from_secs(600));
        [0, 1].map(|id| map.keyspace(id).unwrap().settings().history_retention().is_some())
    };
    assert_eq!(recorded(&mut counters()), [true, false]);
    let mut map = created(Partitioner::Hash, |_| {});
    assert_eq!(recorded(&mut map), [true, true]);
    let message = run(&mut map, &Order::AlterKeyspace(alteration(&["retention"]))).unwrap();
    assert!(message.contains("history is deleted"), "{message}");
    assert_eq!(recorded(&mut map), [true, false]);
}

#[test]
fn clearing_the_history_limit_of_an_etcd_keyspace_restores_its_own_default() {
    let mut map = created(Partitioner::Hash, |it| {
        it.etcd = true;
        it.settings.get_or_insert_default().retention_bytes = 2 << 30;
    });
    run(&mut map, &Order::AlterKeyspace(alteration(&["retention_bytes"]))).unwrap();
    assert_eq!(map.keyspace(1).unwrap().settings().retention_bytes, 1 << 30);
}

#[test]
fn a_keyspace_has_its_first_mode_before_it_serves() {
    use quorate_proto::v1::KeyspaceMode::{Promoting, Restoring};
    let mut map = cluster();
    let refused = run(&mut map, &creation(Partitioner::Hash, |it| it.set_mode(Promoting)));
    assert_eq!(refused.unwrap_err().field, "mode");
    run(&mut map, &creation(Partitioner::Hash, |it| it.set_mode(Restoring))).unwrap();
    assert_eq!(map.keyspace(1).unwrap().mode(), Restoring);
    let shard = &map.shards_in(1)[0];
    for epoch in [0, 1] {
        let reports = reports(&map, |_, it| (it.applied, it.mode_epoch) = (u64::MAX, epoch));
        assert_eq!(has_started(&map, &reports, shard, &shard.replicas[0]), epoch == 1);
    }
}
