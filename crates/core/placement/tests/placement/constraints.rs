//! The placement of named keyspaces: labels, read replicas, balance and refused requests.

use std::assert_matches;
use std::collections::BTreeSet;

use quorate_placement::admin::{execute, join};
use quorate_placement::{
    Faults, ReplicaChange, Tolerance, check_satisfiable, compute_schedule, count_misplaced_shards,
    forecast, groups_at_zone_risk, moves, place_new_shards, resharding,
};
use quorate_proto::order::Order;
use quorate_proto::v1::{
    DecommissionRequest, KeyspaceSettings, LabelMatch, LabelNodeRequest, MapKeyspace,
    MapKeyspaceState, MapNode, MapNodeState, MapShard, MapShardState, MergeShardsRequest,
    Partitioner, Placement, ReaderPlacement, RemoveNodeRequest, SetReplicasRequest,
    SetZonesRequest,
};
use quorate_testkit::tier::sample;

use super::{Random, World, node};

/// Matches the regions named by the letters, or any node if there are none.
fn regions(letters: &str) -> Vec<LabelMatch> {
    let values = letters.chars().map(String::from).collect();
    Vec::from_iter((!letters.is_empty()).then(|| LabelMatch { key: "region".into(), values }))
}

fn pinned(letters: &str) -> Placement {
    Placement { required: regions(letters), ..Placement::default() }
}

fn with_readers(letters: &str, count: u32) -> Placement {
    Placement { readers: vec![ReaderPlacement { labels: regions(letters), count }], ..pinned("") }
}

fn node_in(id: u64, region: char) -> MapNode {
    MapNode { labels: [("region".into(), region.into())].into(), ..node(id) }
}

fn relabel(node_id: u64, region: char) -> Order {
    let labels = node_in(node_id, region).labels;
    Order::LabelNode(LabelNodeRequest { node_id, labels, ..Default::default() })
}

fn decommission(node_id: u64) -> Order {
    Order::Decommission(DecommissionRequest { node_id, ..Default::default() })
}

impl World {
    /// One node per letter, which is its region.
    fn in_regions(letters: &str) -> Self {
        let mut world = Self::new(letters.len() as u64, 4);
        world.map.nodes = (1..).zip(letters.chars()).map(|(id, it)| node_in(id, it)).collect();
        world
    }

    /// Adds the keyspace `kID` and places its shards.
    fn create(&mut self, shards: u64, placement: Placement) -> Result<(), String> {
        let mut map = self.map.clone();
        let keyspace = map.keyspaces.len() as u32 + 1;
        map.keyspaces.push(MapKeyspace {
            id: keyspace,
            name: format!("k{keyspace}"),
            partitioner: Partitioner::Hash.into(),
            settings: Some(KeyspaceSettings { placement: Some(placement), ..Default::default() }),
            ..MapKeyspace::default()
        });
        for first in 0..shards {
            let id = map.next_shard_id + first;
            map.put_shard(MapShard { id, keyspace, first, last: first, ..MapShard::default() });
        }
        map.next_shard_id += shards;
        check_satisfiable(&map, keyspace)?;
        place_new_shards(&mut map, &self.survey());
        self.map = map;
        Ok(())
    }

    /// Changes the placement of the first keyspace.
    fn alter(&mut self, placement: Placement) -> Result<(), String> {
        let mut map = self.map.clone();
        map.keyspaces[0].settings.get_or_insert_default().placement = Some(placement);
        check_satisfiable(&map, 1).map(|()| self.map = map)
    }

    fn try_order(&mut self, order: &Order) -> Result<(), String> {
        let mut map = self.map.clone();
        execute(&mut map, &self.survey(), order).map(|_| self.map = map).map_err(|it| it.message)
    }

    /// Counts the shards of named keyspaces for which `holds` is true, by node.
    fn per_node(&self, holds: impl Fn(&MapShard, u64) -> bool) -> Vec<usize> {
        let on = |id| self.map.keyspace_shards.iter().filter(|shard| holds(shard, id)).count();
        self.map.nodes.iter().map(|node| on(node.id)).collect()
    }

    fn voters(&self) -> Vec<usize> {
        self.per_node(MapShard::has_voter_on)
    }

    fn readers(&self) -> Vec<usize> {
        self.per_node(|shard, id| shard.replicas.iter().any(|it| it.reader && it.node_id == id))
    }

    fn leaders(&self) -> Vec<usize> {
        self.per_node(|shard, id| shard.replicas[0].node_id == id)
    }
}

#[track_caller]
fn assert_says(message: &str, words: &str) {
    assert!(message.contains(words), "{message}");
}

#[test]
fn new_shards_are_spread_over_live_allowed_nodes() {
    let mut world = World::in_regions("eeeeeu");
    world.silent.push(2);
    world.create(8, pinned("e")).unwrap();
    assert_eq!(world.voters(), [6, 0, 6, 6, 6, 0]);
    assert_eq!(world.leaders(), [2, 0, 2, 2, 2, 0]);

    let mut world = World::in_regions("eeeu");
    world.silent.push(2);
    world.create(2, pinned("e")).unwrap();
    assert_eq!((world.voters(), world.leaders()), (vec![2, 2, 2, 0], vec![1, 0, 1, 0]));
}

#[test]
fn an_unsatisfiable_placement_is_refused_with_its_cause() {
    let cases = [
        (pinned("x"), "k1 needs 3 replicas on nodes with region=x, but no node qualifies"),
        (pinned("u"), "but only n4 can hold one"),
        (Placement { replicas: 5, ..pinned("") }, "needs 5 replicas"),
        (Placement { leaders: regions("u"), ..pinned("e") }, "the leader labels region=u"),
        (Placement { spread: "rack".into(), ..pinned("") }, "the label \"rack\""),
        (with_readers("e", 2), "no node for 1 of them"),
        (
            Placement { required: regions("e"), ..with_readers("", 1) },
            "1 read replica on nodes with region=e",
        ),
        (Placement { leaders: regions("u"), ..with_readers("u", 1) }, "no node for 1 of them"),
    ];
    for (placement, cause) in cases {
        assert_says(&World::in_regions("eeeu").create(1, placement).unwrap_err(), cause);
    }
}

#[test]
fn only_an_inherited_replica_count_may_exceed_the_nodes() {
    let mut world = World::in_regions("e");
    world.create(1, Placement { replicas: 3, ..pinned("") }).unwrap_err();
    world.create(1, pinned("")).unwrap();
    (2..=3).for_each(|id| join(&mut world.map, node(id)).unwrap());
    world.settle();
    assert_eq!(world.voters(), [1, 1, 1]);
}

#[test]
fn a_repair_waits_for_a_node_with_the_required_labels() {
    let mut world = World::in_regions("eeeuu");
    world.create(1, pinned("e")).unwrap();
    world.lose(3);
    assert_eq!((world.voters(), world.held()[2]), (vec![1, 1, 1, 0, 0], 0));
    assert_says(
        &world.obstacles(),
        "shard 5 is stuck: keyspace k1 needs 3 replicas on nodes with region=e",
    );
    world.order(&relabel(5, 'e'));
    world.settle();
    assert_eq!(world.voters(), [1, 1, 0, 0, 1]);
}

#[test]
fn a_replacement_with_other_labels_gets_no_pinned_data() {
    let mut world = World::in_regions("eee");
    world.create(1, pinned("e")).unwrap();
    moves::mark_node_lost(&mut world.map, 3, MapNodeState::Vacant);
    join(&mut world.map, node_in(3, 'u')).unwrap();
    world.settle();
    assert_eq!((world.voters(), world.held()), (vec![1, 1, 0], vec![4; 3]));
}

#[test]
fn an_altered_placement_takes_effect_with_balancing_off() {
    let mut world = World::in_regions("eeeuuu");
    world.map.policy.get_or_insert_default().balance_off = true;
    world.create(3, pinned("e")).unwrap();
    world.settle();
    world.alter(pinned("u")).unwrap();
    assert_eq!(count_misplaced_shards(&world.map), 3);
    assert_eq!((world.settle(), world.voters()), (9, vec![0, 0, 0, 3, 3, 3]));
    world.alter(Placement { leaders: regions("e"), ..pinned("") }).unwrap();
    assert_eq!((world.settle(), world.leaders()), (3, vec![1, 1, 1, 0, 0, 0]));
}

fn forecast_copies(world: &World) -> usize {
    let steps = forecast(&world.map, &world.survey()).steps;
    let changes = steps.iter().filter(|step| step.shard != 0).map(|step| step.change);
    changes.filter(|it| matches!(it, ReplicaChange::Add(_) | ReplicaChange::Replace(..))).count()
}

#[test]
fn a_dry_run_lists_every_copy_that_a_placement_needs() {
    let mut world = World::in_regions("eeeuuu");
    world.map.policy.get_or_insert_default().balance_off = true;
    world.create(3, pinned("e")).unwrap();
    world.settle();
    for (placement, copies) in [
        (pinned("u"), 9),
        (Placement { required: regions("u"), ..with_readers("e", 2) }, 6),
        (pinned("e"), 9),
        (Placement { replicas: 5, ..pinned("") }, 6),
    ] {
        world.alter(placement).unwrap();
        assert_eq!((forecast_copies(&world), world.settle()), (copies, copies));
        assert_eq!(forecast(&world.map, &world.survey()).steps, []);
    }
}

#[test]
fn a_dry_run_lists_the_read_replicas_of_a_new_keyspace() {
    let mut world = World::in_regions("eeeuuu");
    world.create(2, Placement { required: regions("e"), ..with_readers("u", 2) }).unwrap();
    world.map.keyspace_shards.iter_mut().for_each(|it| it.set_state(MapShardState::Creating));
    assert_eq!(forecast_copies(&world), 4);
}

#[test]
fn a_move_to_a_node_that_is_no_longer_allowed_is_cancelled() {
    let mut world = World::in_regions("eeeuuu");
    world.create(1, pinned("e")).unwrap();
    for (region, is_cancelled) in [("u", false), ("e", true)] {
        world.alter(pinned(region)).unwrap();
        let survey = world.survey();
        moves::advance(&mut world.map, &survey);
        assert_eq!(world.map.move_of(5).unwrap().cancelled, is_cancelled);
    }
}

#[test]
fn requests_that_strand_a_keyspace_are_refused() {
    let mut world = World::in_regions("eeeuu");
    for node in &mut world.map.nodes[1..] {
        node.labels.insert("zone".into(), "a".into());
    }
    world.create(1, pinned("e")).unwrap();
    let remove = |even_so| {
        Order::RemoveNode(RemoveNodeRequest { node_id: 1, even_so, ..Default::default() })
    };
    for order in [
        decommission(1),
        remove(false),
        relabel(1, 'u'),
        Order::SetReplicas(SetReplicasRequest { replicas: 5, ..Default::default() }),
        Order::SetZones(SetZonesRequest { zones: vec!["a".into()], ..Default::default() }),
    ] {
        assert_says(&world.try_order(&order).unwrap_err(), "keyspace k1 needs");
    }
    world.order(&remove(true));
    world.try_order(&decommission(5)).expect("it does not worsen the shortage");
}

#[test]
fn shards_that_are_being_created_or_dropped_are_not_moved() {
    let mut world = World::in_regions("eeeu");
    (0..2).for_each(|_| world.create(1, pinned("e")).unwrap());
    world.map.keyspace_shards[0].set_state(MapShardState::Creating);
    world.map.keyspaces[1].set_state(MapKeyspaceState::Dropping);
    let before = world.map.keyspace_shards.clone();
    world.order(&relabel(4, 'e'));
    world.lose(1);
    assert_eq!(world.map.keyspace_shards, before);
}

#[test]
fn a_small_keyspace_is_spread_beside_a_large_one() {
    let mut world = World::new(3, 128);
    world.create(8, pinned("")).unwrap();
    (4..=6).for_each(|id| join(&mut world.map, node(id)).unwrap());
    world.settle();
    assert!(world.voters().iter().all(|it| it.abs_diff(4) <= 1), "{:?}", world.voters());
    assert!(world.leaders().iter().all(|it| *it <= 2), "{:?}", world.leaders());
}

#[test]
fn keyspaces_of_one_shard_are_balanced_together() {
    let mut world = World::new(3, 4);
    (0..40).for_each(|_| world.create(1, pinned("")).unwrap());
    join(&mut world.map, node(4)).unwrap();
    world.settle();
    assert!(world.voters().iter().all(|it| it.abs_diff(30) <= 2), "{:?}", world.voters());
    assert!(world.leaders().iter().all(|it| it.abs_diff(10) <= 3), "{:?}", world.leaders());
}

#[test]
fn readers_are_added_spread_repaired_and_removed() {
    let mut world = World::in_regions("eeeu");
    world.create(4, pinned("")).unwrap();
    world.alter(with_readers("u", 1)).unwrap();
    world.settle();
    assert_eq!((world.voters(), world.readers()), (vec![4, 4, 4, 0], vec![0, 0, 0, 4]));
    world.alter(Placement { required: regions("e"), ..with_readers("u", 1) }).unwrap();
    join(&mut world.map, node_in(5, 'u')).unwrap();
    world.settle();
    assert_eq!(world.readers()[3..], [2, 2]);
    world.damaged.push(world.map.keyspace_shards[0].replicas[3].replica_id);
    assert_eq!(world.settle(), 1);
    world.lose(4);
    assert_eq!(world.readers()[3..], [0, 4]);
    world.lose(5);
    assert_says(
        &world.obstacles(),
        "1 read replica on nodes with region=u, but n4 n5 are unreachable",
    );
    world.silent.clear();
    world.settle();
    assert_eq!(world.readers()[3..], [2, 2]);
    world.alter(pinned("e")).unwrap();
    world.settle();
    assert_eq!(world.readers(), [0; 5]);
}

#[test]
fn a_reader_gives_way_to_the_repair_of_a_voter() {
    let mut world = World::in_regions("eeeu");
    world.create(2, with_readers("u", 1)).unwrap();
    world.settle();
    world.lose(1);
    assert_eq!((world.voters(), world.readers()), (vec![0, 2, 2, 2], vec![0; 4]));
    world.silent.clear();
    world.settle();
    assert_eq!(world.readers(), [0, 0, 0, 2]);
}

#[test]
fn readers_count_in_no_majority() {
    let mut world = World::in_regions("eeeeeuuu");
    world.create(1, Placement { required: regions("u"), ..with_readers("e", 3) }).unwrap();
    world.settle();
    world.map.shards.clear();
    world.silent = vec![6];
    let remove = RemoveNodeRequest { node_id: 7, even_so: true, ..Default::default() };
    assert_says(
        &world.try_order(&Order::RemoveNode(remove)).unwrap_err(),
        "shard 5 would have no majority",
    );
    let reader = world.map.keyspace_shards[0].replicas[3].node_id;
    moves::mark_node_lost(&mut world.map, reader, MapNodeState::Removed);
    assert_eq!(Tolerance::of(&world.map, &Faults::default()).node_failures, 1);
}

#[test]
fn a_merge_drops_readers_and_copies_nothing_to_excluded_nodes() {
    let mut world = World::in_regions("eeeeeeuuu");
    world.create(2, Placement { required: regions("e"), ..with_readers("e", 1) }).unwrap();
    world.settle();
    world.alter(Placement { required: regions("u"), ..with_readers("e", 1) }).unwrap();
    world.order(&Order::MergeShards(MergeShardsRequest { shard: 5, ..Default::default() }));
    world.settle();
    assert_eq!((&world.voters()[6..], world.readers()), (&[2; 3][..], vec![0; 9]));
    resharding::end(&mut world.map, 7, "a test");
    world.settle();
    assert_eq!(world.readers().iter().sum::<usize>(), 2);
}

#[test]
fn a_keyspace_that_limits_its_own_tolerance_is_named_but_is_no_zone_risk() {
    let required = vec![LabelMatch { key: "zone".into(), values: vec!["a".into()] }];
    for (placement, cause) in [
        (Placement { required, ..pinned("") }, "keyspace k1 has too few zones"),
        (Placement { replicas: 1, ..pinned("") }, "keyspace k1 has one replica"),
    ] {
        let (mut world, faults) = (World::in_zones("aaabc"), Faults::default());
        world.create(1, placement).unwrap();
        world.balance();
        assert_eq!(groups_at_zone_risk(&world.map), [].into());
        let blockers = Tolerance::of(&world.map, &faults).blockers(&world.map, &faults);
        assert_matches!(&blockers[..], [only] if only.contains(cause), "{blockers:?}");
    }
}

fn random_placement(random: &mut Random) -> Placement {
    let labels = |random: &mut Random| regions(random.pick(&["", "", "", "a", "e", "u", "eu"]));
    Placement {
        replicas: random.pick(&[0, 0, 1, 3, 5]),
        required: labels(random),
        leaders: labels(random),
        spread: random.pick(&["", "region"]).into(),
        readers: (0..random.pick(&[0, 0, 1, 2]))
            .map(|_| ReaderPlacement { labels: labels(random), count: random.pick(&[1, 2]) })
            .collect(),
    }
}

/// Checks a settled shard against its placement, on a cluster whose nodes are all up.
fn assert_placed(world: &World, shard: &MapShard, seed: u64) {
    let placement = world.map.placement_of(shard);
    let nodes = |reader| -> Vec<&MapNode> {
        let replicas = shard.replicas.iter().filter(|it| it.reader == reader);
        replicas.map(|it| world.map.node(it.node_id).unwrap()).collect()
    };
    let (voters, readers) = (nodes(false), nodes(true));
    let case = format!("seed {seed}: {shard:?} {placement:?}");
    assert!(shard.replicas.iter().all(|it| it.is_voter() != it.reader), "{case}");
    assert_eq!(voters.len(), placement.replicas as usize, "{case}");
    assert_eq!(readers.len() as u32, placement.readers.iter().map(|it| it.count).sum(), "{case}");
    let is_allowed = |node: &&MapNode| node.is_member() && node.matches(&placement.required);
    assert!(voters.iter().all(is_allowed), "{case}");
    let allowed: Vec<_> = world.map.nodes.iter().filter(is_allowed).collect();
    let leads = |node: &&MapNode| node.matches(&placement.leaders);
    assert_eq!(leads(&voters[0]), allowed.iter().any(leads), "{case}");
    if !placement.spread.is_empty() && readers.is_empty() {
        let count = |of: &[&MapNode]| {
            of.iter().map(|it| &it.labels["region"]).collect::<BTreeSet<_>>().len()
        };
        assert_eq!(count(&voters), count(&allowed).min(voters.len()), "{case}");
    }
}

fn check_random_history(seed: u64) {
    let mut random = Random(seed);
    let region = |random: &mut Random| random.pick(&['a', 'e', 'u']);
    let letters: String = (0..4 + random.below(7)).map(|_| region(&mut random)).collect();
    let mut world = World::in_regions(&letters);
    while world.map.keyspaces.len() < 3 {
        let _refused = world.create(1 + random.below(6), random_placement(&mut random));
    }
    for _ in 0..8 {
        let nodes = world.map.nodes.len() as u64;
        let id = 1 + random.below(nodes);
        let _refused = match random.below(5) {
            0 => join(&mut world.map, node_in(nodes + 1, region(&mut random))),
            1 => world.alter(random_placement(&mut random)),
            2 => world.try_order(&relabel(id, region(&mut random))),
            3 => world.try_order(&decommission(id)),
            _ => {
                moves::rebalance(&mut world.map);
                world.lose(id);
                (world.silent, world.lost) = Default::default();
                Ok(())
            }
        };
        world.balance();
        world.map.all_shards().for_each(|shard| assert_placed(&world, shard, seed));
        assert_eq!(count_misplaced_shards(&world.map), 0, "seed {seed}");
        moves::rebalance(&mut world.map);
        assert_eq!(
            compute_schedule(&world.map, &world.survey()),
            Default::default(),
            "seed {seed}"
        );
    }
}

#[test]
fn every_accepted_placement_is_reached_and_stays() {
    (0..sample(8, 600)).for_each(check_random_history);
}
