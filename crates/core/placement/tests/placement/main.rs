//! Admin requests and moves on a simulated cluster, whose groups complete each move immediately.

#![allow(clippy::unwrap_used)]

mod constraints;
mod crdt;
mod decommission;
mod frozen;
mod joining;
mod kept_copies;
mod maintenance;
mod names;
mod planner;
mod resharding;
mod simulation;
mod small_moves;
mod tolerance;
mod transactions;
mod zones;

use std::collections::BTreeMap;

use quorate_placement::admin::{execute, join};
use quorate_placement::{BootstrapConfig, NodeReports, compute_schedule, first_map, moves};
use quorate_proto::order::Order;
use quorate_proto::raft::v1::{HeldReplica, SurveyResponse};
use quorate_proto::v1::{
    ClusterMap, DecommissionRequest, DigestMark, MapNode, Reason, SetReplicasRequest,
};
use quorate_proto::version::SMALL_MOVES_LEVEL;

fn node(id: u64) -> MapNode {
    let (peer_address, client_address) = (format!("n{id}:1"), format!("n{id}:2"));
    MapNode {
        id,
        peer_address,
        client_address,
        incarnation: vec![id as u8; 16].into(),
        ..MapNode::default()
    }
}

/// A seeded generator whose sequence never changes.
struct Random(u64);

impl Random {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.0 >> 33) % limit
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len() as u64) as usize]
    }
}

#[derive(Default)]
struct World {
    map: ClusterMap,
    silent: Vec<u64>,
    damaged: Vec<u64>,
    /// Whether the damaged replicas have intact logs.
    logs_intact: bool,
    /// Silent nodes whose replicas are rebuilt.
    lost: Vec<u64>,
    /// Nodes without free disk space.
    full: Vec<u64>,
    now_ms: u64,
}

impl World {
    fn new(nodes: u64, shards: u64) -> Self {
        let (cluster_name, nodes) = (String::new(), (1..=nodes).map(node).collect());
        let founding = BootstrapConfig {
            cluster_id: [7; 16],
            cluster_name,
            shards,
            replicas: 3,
            cluster_version: 3,
            nodes,
        };
        Self { map: first_map(&founding), ..Self::default() }
    }

    /// One node per letter, labelled after the replicas were placed; `-` is no label.
    fn in_zones(zones: &str) -> Self {
        let mut world = Self::new(zones.len() as u64, 8);
        for (node, zone) in world.map.nodes.iter_mut().zip(zones.chars()) {
            node.labels.extend((zone != '-').then(|| ("zone".to_owned(), zone.to_string())));
        }
        world
    }

    fn balance(&mut self) {
        moves::rebalance(&mut self.map);
        self.settle();
    }

    fn lose(&mut self, node: u64) {
        self.silent.push(node);
        self.lost.push(node);
        self.settle();
    }

    fn set_replicas(&mut self, replicas: u32) {
        self.order(&Order::SetReplicas(SetReplicasRequest { replicas, ..Default::default() }));
        self.settle();
    }

    fn obstacles(&self) -> String {
        compute_schedule(&self.map, &self.survey()).obstacles.join("\n")
    }

    fn survey(&self) -> NodeReports {
        let nodes =
            self.map.nodes.iter().filter(|it| !it.is_gone() && !self.silent.contains(&it.id));
        let empty = SurveyResponse { free_bytes: 1 << 40, ..SurveyResponse::default() };
        let mut answers: BTreeMap<_, _> = nodes.map(|node| (node.id, empty.clone())).collect();
        for (shard, replicas) in self.map.groups() {
            let mut term = 1;
            for replica in replicas {
                let Some(answer) = answers.get_mut(&replica.node_id) else { continue };
                let (replica_id, leads_in) = (replica.replica_id, std::mem::take(&mut term));
                let damaged = self.damaged.contains(&replica_id);
                answer.replicas.push(HeldReplica {
                    shard,
                    replica_id,
                    leads_in,
                    damaged,
                    log_intact: damaged && self.logs_intact,
                    applied: 1,
                    bytes: 100,
                    ..HeldReplica::default()
                });
            }
        }
        self.full.iter().for_each(|node| answers.get_mut(node).unwrap().free_bytes = 0);
        NodeReports {
            by_node: answers,
            lost: self.lost.iter().copied().collect(),
            down: self.silent.iter().copied().collect(),
            now_ms: self.now_ms,
            repair_enabled: true,
            ..NodeReports::default()
        }
    }

    fn order(&mut self, order: &Order) {
        let survey = self.survey();
        execute(&mut self.map, &survey, order).unwrap();
    }

    fn refusal(&self, order: &Order) -> String {
        let failure = execute(&mut self.map.clone(), &self.survey(), order).unwrap_err();
        assert_eq!(failure.reason(), Reason::ChangeRefused);
        failure.message
    }

    fn leave(&mut self, node_id: u64) {
        self.order(&Order::Decommission(DecommissionRequest { node_id, ..Default::default() }));
    }

    /// Moves until nothing does. Returns how many replicas of shards were copied.
    fn settle(&mut self) -> usize {
        let mut copied = 0;
        for _ in 0..1_000 {
            let (before, survey) = (self.map.clone(), self.survey());
            for one in &before.moves {
                moves::end(&mut self.map, one, !one.cancelled);
                copied += usize::from(one.shard != 0 && one.add_replica_id != 0);
            }
            moves::advance(&mut self.map, &survey);
            let changes = before.changes_to(&self.map);
            if changes.is_empty() {
                return copied;
            }
            self.map.epoch += 1;
            self.check_new_voters();
            assert_eq!(
                before.changed_by(changes).as_ref(),
                Some(&self.map),
                "it travels as changes"
            );
            let is_older = self.map.cluster_version < SMALL_MOVES_LEVEL;
            let limit = if is_older { moves::MOVES_PER_NODE } else { moves::SMALL_MOVES_MAX };
            for node in &self.map.nodes {
                let gets = self
                    .map
                    .moves
                    .iter()
                    .filter(|one| moves::endpoints(&self.map, one).1 == node.id);
                assert!(gets.count() <= limit);
            }
        }
        panic!("the moves never end");
    }

    /// Checks that no move copies a voter to a node without the required labels.
    fn check_new_voters(&self) {
        for one in self.map.moves.iter().filter(|one| !one.cancelled) {
            if let Some(shard) = self.map.shard(one.shard)
                && let Some(new) = self.map.replica(one.shard, one.add_replica_id)
            {
                let required = self.map.placement_of(shard).required;
                assert!(new.reader || self.map.node(new.node_id).unwrap().matches(&required));
            }
        }
    }

    /// The replicas of shards on each node.
    fn held(&self) -> Vec<usize> {
        let on = |id| self.map.shards.iter().filter(|shard| shard.has_voter_on(id)).count();
        self.map.nodes.iter().map(|node| on(node.id)).collect()
    }
}

/// Of the MIT labs: only new nodes get replicas, and each of these is copied once. There no two
/// nodes differ by more than one; here none differs by more from its share.
#[test]
fn test_minimal_transfers_after_joins() {
    let mut world = World::new(3, 10);
    (4..=5).for_each(|id| join(&mut world.map, node(id)).unwrap());
    let (copied, held) = (world.settle(), world.held());
    assert_eq!(copied, held[3] + held[4]);
    assert!(held.iter().all(|held| held.abs_diff(6) <= 1), "{held:?}");
    assert_eq!(world.map.meta_replicas.len(), 5);
}

#[test]
fn test_minimal_transfers_after_leaves() {
    let mut world = World::new(5, 10);
    let theirs: usize = world.held()[..2].iter().sum();
    (1..=2).for_each(|id| world.leave(id));
    assert_eq!((world.settle(), world.held()), (theirs, vec![0, 0, 10, 10, 10]));
    assert!(world.map.nodes[0].is_gone() && world.map.meta_replicas.len() == 3);
}

#[test]
fn many_shards_end_near_their_shares_and_stay() {
    let mut world = World::new(3, 256);
    (4..=6).for_each(|id| join(&mut world.map, node(id)).unwrap());
    let (copied, held) = (world.settle(), world.held());
    assert!(
        copied <= 384 * 105 / 100 && held.iter().all(|it| it.abs_diff(128) <= 13),
        "{copied}: {held:?}"
    );
    moves::rebalance(&mut world.map);
    assert_eq!(world.settle(), 0);
}

#[test]
fn the_silent_replica_goes_before_one_that_the_majority_needs() {
    let mut world = World::new(3, 4);
    world.silent = vec![3];
    world.order(&Order::SetReplicas(SetReplicasRequest { replicas: 1, ..Default::default() }));
    world.leave(2);
    world.settle();
    assert_eq!(world.held(), [4, 0, 0]);
    assert!(world.map.nodes[1].is_gone());
}

#[test]
fn damage_is_repaired_only_from_a_sound_majority() {
    let mut world = World::new(3, 2);
    let id = |shard: usize, at: usize| world.map.shards[shard].replicas[at].replica_id;
    world.damaged = vec![id(0, 1), id(1, 1), id(1, 2)];
    assert_eq!((world.settle(), world.held()), (1, vec![2; 3]));
    let buried = [(1, 0), (2, 1), (2, 2)]
        .map(|(shard, at)| world.map.is_tombstoned(shard, world.damaged[at]));
    assert_eq!(buried, [true, false, false]);
    let obstacles = compute_schedule(&world.map, &world.survey()).obstacles;
    assert_eq!(
        obstacles,
        ["shard 2 cannot change until a majority of replicas is healthy and reachable"]
    );
}

#[test]
fn a_damaged_replica_with_an_intact_log_stays_and_votes() {
    let mut world = World::new(4, 1);
    let voters = world.map.shards[0].replicas.clone();
    (world.damaged, world.logs_intact) = (vec![voters[1].replica_id], true);
    assert_eq!(world.settle(), 0);
    world.lose(voters[2].node_id);
    let buried = voters.iter().map(|it| world.map.is_tombstoned(1, it.replica_id));
    assert_eq!(Vec::from_iter(buried), [false, false, true]);

    world.damaged = world.map.shards[0].replicas.iter().map(|it| it.replica_id).collect();
    assert!(world.obstacles().contains("every replica of shard 1 is damaged"));
}

#[test]
fn a_move_says_whether_it_repairs() {
    let begun = |mut world: World| {
        let survey = world.survey();
        moves::advance(&mut world.map, &survey);
        world.map.moves.first().map(|one| one.repairs)
    };
    let (mut damaged, mut emptied) = (World::new(3, 1), World::new(4, 4));
    damaged.damaged = vec![damaged.map.shards[0].replicas[1].replica_id];
    emptied.leave(1);
    assert_eq!([damaged, emptied].map(begun), [Some(true), Some(false)]);
}

#[test]
fn only_a_majority_at_the_same_index_outvotes_a_replica() {
    let world = World::new(3, 1);
    let all = &world.map.meta_replicas;
    let compared = |digests: [(u64, &'static str); 3]| {
        let mut survey = world.survey();
        for (answer, (applied, digest)) in survey.by_node.values_mut().zip(digests) {
            answer.replicas[0].digests = vec![DigestMark { applied, digest: digest.into() }];
        }
        [0, 1, 2].map(|at| survey.compare_digest(0, all, &all[at]).map(|(_, agrees)| agrees))
    };
    assert_eq!(compared([(5, "x"), (5, "a"), (5, "a")]), [Some(false), Some(true), Some(true)]);
    assert_eq!(compared([(4, "x"), (5, "a"), (5, "a")]), [None, Some(true), Some(true)]);
    assert_eq!(compared([(5, "x"), (5, "a"), (6, "a")]), [None; 3]);
}

#[test]
fn labels_never_leave_the_meta_group_on_one_node() {
    let mut world = World::new(3, 1);
    world.map.nodes[0].labels.insert("zone".into(), "a".into());
    world.map.policy.get_or_insert_default().replica_zones = vec!["a".into()];
    world.settle();
    assert_eq!(world.map.meta_replicas.len(), 3);
}
