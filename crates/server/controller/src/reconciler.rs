//! Reconciles local replicas with the cluster map: creates those assigned to this node and deletes
//! those that are tombstoned.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use quorate_bugs::{CrashPoint, crash_point};
use quorate_multiraft::{create_replicas, keep_copy};
use quorate_proto::map::voters;
use quorate_proto::v1::{ClusterMap, MapReplica, MapReplicaRole, MapShard, NodePhase};
use quorate_raft::{GroupId, Index, Membership, NodeId, Replica, ReplicaId};
use quorate_router::node_context::NodeContext;
use quorate_state_machine::voters_of;
use quorate_storage::{
    Database, DiskLevel, NodeRecords, OpenHandles, OrphanTree, RecoveredGroup, ShardInit,
    ShardSpan, StorageError,
};
use tracing::{error, info};

use crate::creation_mark::CreationMark;
use crate::recovery::Takeovers;
use crate::repair::SpareCopies;
use crate::reports::free_bytes;
use crate::split_merge::ChildBuilder;

/// How long to delete rows before checking the map again. Deletion takes a tenth of the time, or
/// half when disk space is low.
const DELETE_SLICE: Duration = Duration::from_millis(4);

/// Creates and deletes this node's replicas.
pub struct ReplicaReconciler {
    node_ctx: Arc<NodeContext>,
    database: Database,
    child_builder: ChildBuilder,
    takeovers: Takeovers,
    created: CreationMark,
    /// Replicas per shard in the initial map, and the first replica id that it did not use.
    initial: (usize, u64),
    /// Stopped replicas whose state may still have readers.
    stopping: BTreeMap<GroupId, OpenHandles>,
    /// The logs of those among them that become kept copies.
    keeping: BTreeMap<GroupId, (ReplicaId, RecoveredGroup)>,
    /// The tree being deleted, and the key to resume from.
    deleting: Option<(OrphanTree, Vec<u8>)>,
    spare_copies: SpareCopies,
}

impl ReplicaReconciler {
    /// Creates a reconciler for a cluster whose initial map gave each shard `replicas` replicas,
    /// all with ids below `next_replica_id`.
    #[must_use]
    pub fn new(
        node_ctx: Arc<NodeContext>,
        database: Database,
        records: Arc<NodeRecords>,
        replicas: usize,
        next_replica_id: u64,
    ) -> Self {
        let child_builder = ChildBuilder::new(node_ctx.clone(), database.clone());
        let created = CreationMark::load(&database, records);
        let initial = (replicas, next_replica_id);
        Self {
            node_ctx,
            database,
            child_builder,
            takeovers: Takeovers::default(),
            created,
            initial,
            stopping: BTreeMap::new(),
            keeping: BTreeMap::new(),
            deleting: None,
            spare_copies: SpareCopies::default(),
        }
    }

    /// Returns the removed replicas that leave no room for their successors.
    #[must_use]
    pub fn spare_copies(&self) -> SpareCopies {
        self.spare_copies.clone()
    }

    /// Runs one step, blocking on disk I/O. Returns `false` if work remains and the caller should
    /// call again soon.
    ///
    /// `map` must be durable on this node, because it is the tombstone of the deleted replicas.
    ///
    /// # Errors
    /// A storage operation failed.
    pub fn reconcile(&mut self, map: &ClusterMap) -> Result<bool, StorageError> {
        // The engine is about to stop.
        if self.node_ctx.lifecycle.phase() == NodePhase::Draining {
            return Ok(true);
        }
        crash_point(CrashPoint::MapStored);
        self.database.raise_cluster_version(map.cluster_version);
        self.child_builder.advance(map)?;
        let NodeContext { budget, engine, node, .. } = &*self.node_ctx;
        // Create children before removing parents: a local parent proves that its child never
        // existed on this node.
        for init in self.missing(map) {
            match map.shard(init.group.0).filter(|it| it.is_creating() && it.min_revision > 0) {
                Some(shard) => self.child_builder.create_empty(init, Index(shard.min_revision))?,
                None => create_replicas(&self.database, budget, engine, *node, vec![init])?,
            }
        }
        self.created.advance(map)?;
        let is_electing = self.elect_first_leaders(map);
        let has_ended = self.gc_replicas(map)?;
        // A new replica must wait until its predecessor on this node is gone.
        let is_recovering =
            !has_ended && self.takeovers.advance(&self.node_ctx, &self.database, map)?;
        Ok(self.delete_orphan_trees(map)?
            && !has_ended
            && !is_electing
            && !is_recovering
            && map.reshardings.is_empty())
    }

    /// Makes the preferred leader of each CREATING shard campaign until the other voters exist, so
    /// that creation does not wait for an election timeout. Returns whether any is still trying.
    fn elect_first_leaders(&self, map: &ClusterMap) -> bool {
        let (NodeContext { engine, node, .. }, mut is_electing) = (&*self.node_ctx, false);
        for shard in map.keyspace_shards.iter().filter(|shard| shard.is_creating()) {
            let (group, first_term) = (GroupId(shard.id), u64::from(shard.min_revision > 0));
            if voters(&shard.replicas).next().is_some_and(|first| first.node_id == node.0)
                && engine.shards().get(group).is_some_and(|it| it.leadership().term.0 <= first_term)
            {
                engine.campaign(group);
                is_electing = true;
            }
        }
        is_electing
    }

    /// Stops tombstoned replicas and detaches their trees. Returns whether there were any.
    fn gc_replicas(&mut self, map: &ClusterMap) -> Result<bool, StorageError> {
        let engine = &self.node_ctx.engine;
        let mut here: Vec<_> = engine
            .shards()
            .all()
            .values()
            .map(|it| (it.group, it.replica.id, it.reader.open_handles()))
            .collect();
        here.extend(
            self.node_ctx
                .damaged
                .lock()
                .iter()
                .map(|(group, id)| (*group, *id, OpenHandles::default())),
        );
        // `is_tombstoned` searches the whole map, so it is asked only about the others.
        let replicas = map.groups().flat_map(|(_, replicas)| replicas);
        let local = replicas.filter(|replica| replica.node_id == self.node_ctx.node.0);
        let listed: BTreeSet<u64> = local.map(|replica| replica.replica_id).collect();
        let ends = |(group, id, _): &(GroupId, ReplicaId, OpenHandles)| {
            !listed.contains(&id.0) && map.is_tombstoned(group.0, id.0)
        };
        for (group, id, users) in here.into_iter().filter(ends) {
            if map.keeps_copy(id.0) {
                self.keeping.insert(group, (id, engine.suspend(group)));
            } else {
                engine.remove(group, id);
            }
            crash_point(CrashPoint::ReplicaEnded);
            self.node_ctx.damaged.lock().remove(&group);
            self.stopping.insert(group, users);
            info!(shard = group.0, replica = id.0, "replica: ended");
        }
        self.stopping.keys().for_each(|group| engine.staged().discard(*group));
        let has_ended = !self.stopping.is_empty();
        let mut stopped = Vec::new();
        let unused = self.stopping.extract_if(.., |_, users| users.all_dropped());
        for (group, users) in Vec::from_iter(unused) {
            let Some((id, log)) = self.keeping.remove(&group) else {
                stopped.push(group);
                continue;
            };
            match keep_copy(&self.database, &self.node_ctx.budget, group, log.clone()) {
                Err(error) if error.is_transient() => {
                    self.stopping.insert(group, users);
                    self.keeping.insert(group, (id, log));
                    continue;
                }
                kept => kept?,
            }
            engine.remove(group, id);
        }
        OrphanTree::detach_all(&self.database, &stopped)?;
        Ok(has_ended)
    }

    fn missing(&self, map: &ClusterMap) -> Vec<ShardInit> {
        // Skip shards in an unknown state, whose replicas this version cannot initialize.
        let shards = map.all_shards().filter(|shard| {
            shard.is_creating() || shard.is_settled() && !is_initializing(map, shard.id)
        });
        // A renewal may begin before this node has the parent. Once created, the parent proves that
        // the child never existed here.
        let begun = map.reshardings.iter().filter(|it| it.has_begun());
        let parents = begun.flat_map(|it| &it.parents).filter_map(|id| map.shard(*id));
        let missed = parents.filter(|shard| {
            let mut local = voters(&shard.replicas).filter(|it| it.node_id == self.node_ctx.node.0);
            local.any(|it| self.created.precedes(&shard.replicas, it))
        });
        let shards = shards.chain(missed).map(|it| (it.id, &it.replicas, it.span(), it.epoch));
        let groups = [(0, &map.meta_replicas, ShardSpan::ALL, 1)].into_iter().chain(shards);
        groups
            .filter_map(|(group, replicas, range, shard_epoch)| {
                let (group, node_ctx) = (GroupId(group), &self.node_ctx);
                let local =
                    replicas.iter().find(|it| it.node_id == node_ctx.node.0 && !it.is_lost())?;
                let is_taken = node_ctx.engine.shards().get(group).is_some()
                    || self.stopping.contains_key(&group)
                    || node_ctx.damaged.lock().contains_key(&group);
                let membership =
                    (!is_taken).then(|| self.initial_membership(map, group, local))??;
                Some(ShardInit {
                    group,
                    replica: ReplicaId(local.replica_id),
                    membership,
                    span: range,
                    shard_epoch,
                })
            })
            .collect()
    }

    /// Returns the membership of a new replica, or `None` if it must not be created. Only replicas
    /// of the initial map and the first voters of new shards start with members; the others learn
    /// them through Raft.
    fn initial_membership(
        &self,
        map: &ClusterMap,
        group: GroupId,
        local: &MapReplica,
    ) -> Option<Membership> {
        let ((count, next_id), all) = (self.initial, map.replicas_of(group.0));
        if !local.is_voter() {
            return (local.role() == MapReplicaRole::Learner).then(Membership::default);
        }
        if let Some(shard) = map.shard(group.0)
            && (shard.is_creating() || self.created.has_missed(map, shard, local))
        {
            return Some(first_voters(map, shard));
        }
        let line = map.lineage.iter().find(|line| line.child == group.0);
        let is_here = |id| {
            self.node_ctx.engine.shards().get(id).is_some()
                || self.node_ctx.damaged.lock().contains_key(&id)
        };
        if line
            .is_some_and(|line| is_here(GroupId(line.parent)) || self.created.precedes(all, local))
        {
            // This node missed the split, merge or renewal, and will receive a snapshot.
            return Some(Membership::default());
        }
        if group.0 == 0 || local.replica_id >= next_id {
            // The replica may have voted or acknowledged entries, so it must not start empty.
            error!(shard = group.0, replica = local.replica_id, "replica: missing, damaged");
            self.node_ctx.damaged.lock().insert(group, ReplicaId(local.replica_id));
            return None;
        }
        let is_first =
            all.len() == count && all.iter().all(|it| it.is_voter() && it.replica_id < next_id);
        Some(if is_first { Membership::of_voters(voters_of(all)) } else { Membership::default() })
    }

    /// Deletes some rows of removed replicas. Returns `true` if nothing is due. Rows are kept until
    /// their group is fully replicated again, so a damaged replica's data outlasts its repair.
    /// Without room for both, they are kept only until another replica has been verified.
    fn delete_orphan_trees(&mut self, map: &ClusterMap) -> Result<bool, StorageError> {
        let here = self.node_ctx.engine.shards().all();
        let is_empty = |id| here.get(&GroupId(id)).is_some_and(|it| it.reader.applied().0 == 0);
        let is_due = |orphan: &OrphanTree| {
            let (group, replicas) = (orphan.group.0, map.replicas_of(orphan.group.0));
            let count = voters(replicas).count();
            match group {
                0 => count % 2 == 1,
                _ if is_initializing(map, group) => !self.child_builder.fills(orphan),
                _ if replicas.is_empty() => !map.children_of(group).into_iter().any(is_empty),
                _ => map.shard(group).is_some_and(|it| {
                    !it.is_recovering() && count >= map.placement_of(it).replicas as usize
                }),
            }
        };
        let is_in_use = |group: GroupId, generation: u64| {
            here.get(&group).is_some_and(|it| it.reader.header().generation == generation)
        };
        let orphans = OrphanTree::all_except(&self.database, is_in_use)?;
        let (mut due, early): (Vec<_>, Vec<_>) = orphans.into_iter().partition(is_due);
        let mut in_the_way = Vec::new();
        for orphan in early.iter().filter(|it| !is_initializing(map, it.group.0)) {
            let Some(header) = orphan.header(&self.database)? else { continue };
            let successor = here.get(&orphan.group);
            let received =
                successor.map_or(0, |it| it.stats.received_bytes.load(Ordering::Relaxed));
            let room = free_bytes(&self.node_ctx).saturating_add(received);
            if room < header.applied_state.counts.total_bytes() && !map.keeps_copy(header.replica.0)
            {
                in_the_way.push(*orphan);
            }
        }
        due.extend(self.spare_copies.update(&in_the_way, &early));
        let Some(orphan) = first_not_kept(&self.database, map, due.into_iter())? else {
            // Keep polling: the map does not change when a child receives its snapshot, or when a
            // copy has been verified.
            let awaits_snapshot = map.lineage.iter().any(|line| is_empty(line.child));
            return Ok(!awaits_snapshot && in_the_way.is_empty());
        };
        let started = Instant::now();
        let slice = DELETE_SLICE * if self.node_ctx.disk.level() == DiskLevel::Ok { 1 } else { 10 };
        self.deleting.take_if(|(tree, _)| *tree != orphan);
        let (_, from) = self.deleting.get_or_insert((orphan, Vec::new()));
        orphan.delete(&self.database, from, || started.elapsed() < slice)?;
        Ok(false)
    }
}

fn first_not_kept(
    database: &Database,
    map: &ClusterMap,
    orphans: impl Iterator<Item = OrphanTree>,
) -> Result<Option<OrphanTree>, StorageError> {
    for orphan in orphans {
        if orphan.header(database)?.is_none_or(|header| !map.keeps_copy(header.replica.0)) {
            return Ok(Some(orphan));
        }
    }
    Ok(None)
}

/// Returns the membership with which a first voter of a new shard starts. Lost voters count, as
/// all must start with the same one. If the voters have changed since, a majority of them has the
/// entry that says so: a late voter cannot win an election before it has that entry too.
fn first_voters(map: &ClusterMap, shard: &MapShard) -> Membership {
    let learner = map.move_of(shard.id).map(|it| it.add_replica_id);
    let voters = shard.replicas.iter().filter(|it| !it.reader && Some(it.replica_id) != learner);
    Membership::of_voters(
        voters.map(|it| Replica::new(ReplicaId(it.replica_id), NodeId(it.node_id))),
    )
}

/// Returns whether `shard` is a child of an unfinished split or merge.
fn is_initializing(map: &ClusterMap, shard: u64) -> bool {
    map.reshardings.iter().any(|resharding| resharding.children.contains(&shard))
}
