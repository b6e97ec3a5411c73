//! A member's data directory. It follows the rules of the controller's `reconciler`, `split_merge`,
//! `recovery` and `reports`.

use std::collections::BTreeMap;
use std::rc::Rc;

use quorate_proto::ids::Incarnation;
use quorate_proto::map::voters;
use quorate_proto::raft::v1::{HeldReplica, SurveyResponse, SurvivingLog};
use quorate_proto::v1::{ClusterMap, MapReplica, MapResharding};
use quorate_raft::{Index, LogId, Membership, Ticks};

use super::replica::{Replica, SEAL, State, address, keys_of};

pub struct Node {
    pub id: u64,
    pub incarnation: Incarnation,
    pub map: Option<Rc<ClusterMap>>,
    /// By group.
    pub replicas: BTreeMap<u64, Replica>,
    /// The states of tombstoned replicas that the map keeps, by replica id.
    pub kept: BTreeMap<u64, State>,
    /// The ids of the voters that are missing but may have existed, by group.
    damaged: BTreeMap<u64, u64>,
    /// The next replica id of the last reconciled map.
    created: Option<u64>,
}

pub fn all_voters(replicas: &[MapReplica]) -> Membership {
    Membership::of_voters(replicas.iter().map(address))
}

impl Node {
    pub fn new(id: u64, incarnation: Incarnation) -> Self {
        let (replicas, kept, damaged) = Default::default();
        Self { id, incarnation, map: None, replicas, kept, damaged, created: None }
    }

    pub fn epoch(&self) -> u64 {
        self.map.as_ref().map_or(0, |map| map.epoch)
    }

    pub fn offer(&mut self, map: &Rc<ClusterMap>) {
        if map.epoch > self.epoch() {
            self.map = Some(map.clone());
        }
    }

    pub fn is_in(&self, map: &ClusterMap) -> bool {
        map.node(self.id).is_some_and(|it| it.incarnation[..] == self.incarnation.to_bytes())
    }

    /// `first` is the cluster's first map.
    pub fn reconcile(&mut self, first: &ClusterMap, now: Ticks) {
        let Some(map) = self.map.clone() else { return };
        for op in map.reshardings.iter().filter(|op| op.has_begun()) {
            self.build_children(&map, op, now);
        }
        self.create_missing(&map, first, now);
        self.created = Some(map.next_replica_id);
        let ended = self.replicas.extract_if(.., |group, it| map.is_tombstoned(*group, it.id()));
        self.kept.extend(ended.map(|(_, it)| (it.id(), it.into_kept_copy())));
        self.kept.retain(|id, _| map.keeps_copy(*id));
        self.damaged.retain(|group, id| !map.is_tombstoned(*group, *id));
        self.take_over(&map, now);
    }

    fn has(&self, group: u64) -> bool {
        self.replicas.contains_key(&group) || self.damaged.contains_key(&group)
    }

    /// Returns the replica of a group that the map places here and that does not exist.
    fn missing<'a>(&self, map: &'a ClusterMap, group: u64) -> Option<&'a MapReplica> {
        let all = if self.has(group) { &[] } else { map.replicas_of(group) };
        all.iter().find(|it| it.node_id == self.id && !it.is_lost())
    }

    /// Creates the missing replica of a group, with those rows of `state` that it owns.
    fn create(&mut self, map: &ClusterMap, group: u64, mut state: State, now: Ticks) {
        let Some(local) = self.missing(map, group) else { return };
        let keys = map.shard(group).into_iter().flat_map(keys_of);
        state.rows = keys.map(|key| (key, state.rows.get(&key).copied().unwrap_or(0))).collect();
        self.replicas.insert(group, Replica::new(group, local, state, now));
    }

    fn build_children(&mut self, map: &ClusterMap, op: &MapResharding, now: Ticks) {
        if !op.parents.iter().all(|id| self.replicas.contains_key(id)) {
            return;
        }
        let (mut rows, mut seals) = (BTreeMap::new(), Vec::new());
        for (_, parent) in self.replicas.iter_mut().filter(|it| op.parents.contains(it.0)) {
            parent.copied_for = op.id();
            rows.extend(&parent.state.rows);
            seals.extend(parent.state.seal);
        }
        if seals.len() < op.parents.len() {
            return;
        }
        for child in op.children.iter().filter_map(|id| map.shard(*id)) {
            let index = seals.iter().map(|it| it.index).fold(Index(child.min_revision), Ord::max);
            let applied = LogId::new(seals.iter().max().unwrap().term, index);
            let members = all_voters(&child.replicas);
            let state = State { applied, members, rows: rows.clone(), ..State::default() };
            self.create(map, child.id, state, now);
        }
    }

    fn create_missing(&mut self, map: &ClusterMap, first: &ClusterMap, now: Ticks) {
        for group in map.groups().map(|it| it.0).chain(map.standby().map(|it| it.id)) {
            let Some(local) = self.missing(map, group) else { continue };
            let all = map.replicas_of(group);
            let never_existed = self.created.is_some_and(|next| local.replica_id >= next)
                && all.iter().filter(|it| !it.reader).count() >= 3;
            let is_due = match map.resharding_of(group).filter(|op| op.has_begun()) {
                Some(op) => op.parents.contains(&group) && never_existed,
                None => map.shard(group).is_none_or(|it| it.is_settled()),
            };
            if !is_due {
                continue;
            }
            let line = map.lineage.iter().find(|line| line.child == group);
            let has_missed = line.is_some_and(|line| self.has(line.parent) || never_existed);
            let is_first = |it: &MapReplica| group != 0 && first.replicas_of(group).contains(it);
            if local.is_voter() && !has_missed && !is_first(local) {
                self.damaged.insert(group, local.replica_id);
                continue;
            }
            let starts = all.len() == first.replicas_of(group).len() && all.iter().all(is_first);
            let members = if starts { all_voters(all) } else { Membership::default() };
            self.create(map, group, State { members, ..State::default() }, now);
        }
    }

    fn take_over(&mut self, map: &ClusterMap, now: Ticks) {
        for shard in map.all_shards().filter(|shard| shard.is_recovering()) {
            let Some(voter) = voters(&shard.replicas).find(|it| it.node_id == self.id) else {
                continue;
            };
            match self.replicas.get_mut(&shard.id) {
                Some(it) if it.id() == voter.replica_id => {
                    it.raft.force_sole_member(now, Some(SEAL));
                }
                None if shard.recovery.is_some_and(|it| it.empty) => {
                    self.create(map, shard.id, State::default(), now);
                }
                None if !self.damaged.contains_key(&shard.id) => {
                    let source =
                        shard.recovery.and_then(|it| self.kept.get(&it.source?.replica_id));
                    self.create(map, shard.id, source.expect("the copy is kept").clone(), now);
                }
                _ => {}
            }
        }
    }

    pub fn report(&self) -> SurveyResponse {
        let recovers =
            |id| self.map.iter().flat_map(|it| it.shard(id)).any(|it| it.is_recovering());
        let open = self.replicas.iter().map(|(&shard, Replica { raft, state, copied_for, .. })| {
            let is_alone = || state.members.replicas().eq([raft.me()]);
            HeldReplica {
                shard,
                replica_id: raft.me().id.0,
                leads_in: if raft.is_leader() { raft.term().0 } else { 0 },
                applied: state.applied.index.0,
                bytes: state.rows.len() as u64 * 20_000,
                sole_member: raft.is_leader() && recovers(shard) && is_alone(),
                sealed_at: state.seal.map_or(0, |seal| seal.index.0),
                copied_for: *copied_for,
                ..HeldReplica::default()
            }
        });
        let damaged = self.damaged.iter().map(|(&shard, &replica_id)| HeldReplica {
            shard,
            replica_id,
            damaged: true,
            ..HeldReplica::default()
        });
        let mut replicas: Vec<_> = open.chain(damaged).collect();
        replicas.sort_by_key(|it| it.shard);
        let (map_epoch, free_bytes) = (self.epoch(), 1 << 40);
        SurveyResponse { replicas, map_epoch, free_bytes, ..SurveyResponse::default() }
    }

    pub fn logs(&self) -> impl Iterator<Item = (u64, SurvivingLog)> {
        self.replicas.values().map(|replica| {
            let status = replica.raft.status();
            let log = SurvivingLog {
                last_term: status.last.term.0,
                last_index: status.last.index.0,
                commit: status.commit.0,
                keys: replica.state.rows.values().filter(|it| **it > 0).count() as u64,
                ..SurvivingLog::default()
            };
            (replica.id(), log)
        })
    }
}
