//! Writes a recovery plan to the survivors' directories.

use std::path::Path;
use std::sync::Arc;

use prost::Message;
use quorate_auth::AUTH_KEY;
use quorate_config::Key;
use quorate_multiraft::clock::Clock;
use quorate_multiraft::{replica_init, reset_conflicting_logs, restored};
use quorate_placement::moves::{mark_node_lost, rebalance};
use quorate_placement::recovery::start_from_copy;
use quorate_process::Fatal;
use quorate_proto::raft::v1::TxnAttempt;
use quorate_proto::v1::{ClusterMap, MapNodeState, MapReplica};
use quorate_proto::version::SHAPE_LEVEL;
use quorate_raft::{
    Entry, EntryKind, GroupId, HardState, Index, LogId, Membership, NodeId, Replica, Term,
};
use quorate_state_machine::{LogTime, Record, RowValue, row_destination, rows_of_map, voters_of};
use quorate_storage::{
    DataLoss, Database, DeltaBudget, NodeRecords, OrphanTree, RecordLog, ReshardCopy, RowKey,
    RowKind, Section, SectionKind, ShardInit, ShardSpan, ShardStore, Space, StorageError,
    log_backend,
};
use quorate_util::pinned::Shown;

use super::salvage::Salvaged;
use super::{Recovery, Saved, journals, keyspaces, mark_recovered, transactions};
use crate::offline::migrate::fatal;
use crate::{MAP_RECORD, open_offline, replaced_error, superseded};

/// Added to the epochs and the next replica id. Lost nodes may have advanced further than any
/// survivor knows, and the values that they and their clients hold must compare as older.
const ID_JUMP: u64 = 1_000_000;

/// Memory for the rows of the map.
const BUDGET_BYTES: u64 = 64 << 20;

/// The disk space for sled's next segments, besides that of the rows and entries to be written.
const SPARE_BYTES: u64 = 32 << 20;

impl Recovery {
    /// Applies the plan. If this is interrupted, plan and apply again before starting any survivor.
    ///
    /// # Errors
    /// A node has run or a directory was replaced since the plan was made, a disk has no room for
    /// the salvaged shards, or disk I/O fails.
    pub fn apply(&self) -> Result<(), Fatal> {
        let mut dirs = Vec::new();
        for (id, survivor) in &self.survivors {
            let (record, dir) = open_offline(&survivor.path)?;
            if record.incarnation.to_string() != survivor.report.incarnation {
                return Err(replaced_error(&survivor.path, Key::DataDir));
            }
            if record.boot_counter != survivor.report.boot_counter {
                return Err(Fatal::InUse(format!("node {id} has run since it was read")));
            }
            dirs.push((NodeId(*id), dir));
        }
        dirs.iter().try_for_each(|(id, dir)| self.check_room(*id, dir.path()))?;
        // The new map tombstones the other replicas, which a repeated salvage would still need.
        let databases = dirs.iter().map(|(id, dir)| self.repair(*id, dir.path()));
        let databases: Vec<_> = databases.collect::<Result<_, _>>().map_err(fatal)?;
        let map = self.new_map();
        for ((id, dir), database) in dirs.iter().zip(&databases) {
            self.write(*id, dir.path(), database, &map).map_err(fatal)?;
        }
        // Every replica that remains was verified, and the new map records what may be lost.
        databases.iter().try_for_each(Database::clear_loss).map_err(fatal)?;
        drop(databases);
        dirs.iter().try_for_each(|(_, dir)| superseded::clear(dir.path()))?;
        dirs.iter().try_for_each(|(_, dir)| dir.check_in_place())
    }

    /// Returns the salvaged states that `node` continues from.
    fn salvaged_on(&self, node: NodeId) -> impl Iterator<Item = &Salvaged> {
        let is_used = |saved: &Option<Saved>| saved.as_ref().is_some_and(|it| it.is_salvaged);
        let used = self.shards.iter().filter(move |(_, saved)| is_used(saved));
        used.filter_map(move |(shard, _)| self.survivors[&node.0].salvaged.get(shard))
    }

    /// Fails unless the disk has room for the repaired data beside the damaged data.
    fn check_room(&self, node: NodeId, path: &Path) -> Result<(), Fatal> {
        let survivor = &self.survivors[&node.0];
        let of_states = self.salvaged_on(node).map(Salvaged::bytes).sum::<Result<u64, _>>();
        let bytes = of_states.map_err(fatal)? + survivor.mend.bytes(path);
        let (need, free) = (bytes + SPARE_BYTES, Space::of(path).map_err(fatal)?.free);
        if bytes > 0 && free < need {
            return Err(Fatal::Usage(format!(
                "{} needs {need} bytes for its salvaged data, but only {free} are free there; \
                 make room, or move the directory (--data-dir). Nothing was changed",
                survivor.path.display()
            )));
        }
        Ok(())
    }

    /// Replaces what is damaged in a directory, and returns its database.
    fn repair(&self, node: NodeId, path: &Path) -> Result<Database, StorageError> {
        let database = self.survivors[&node.0].mend.apply(path)?;
        database.raise_cluster_version(self.map.cluster_version);
        for salvaged in self.salvaged_on(node) {
            if salvaged.loss.has_writes() && database.loss() != Some(DataLoss::Tail) {
                // After a loss, a closing record no longer stands in for damaged older records.
                // A further record makes the log independent of those.
                if let Some(backend) = log_backend(path)? {
                    RecordLog::open(backend, &database, path)?.0.close()?;
                }
                // The new state shows no sign of the loss, which a repeated recovery must know.
                database.record_loss()?;
            }
            salvaged.write(&database)?;
        }
        Ok(database)
    }

    /// Returns the transaction attempts that may hold intents in the kept replicas.
    fn attempts(&self) -> Vec<&TxnAttempt> {
        let kept = self.shards.iter().flat_map(|(_, saved)| saved);
        // A strict cut has no anchor, and each leader aborts it without asking for its outcome.
        kept.flat_map(|saved| &saved.tip.attempts).filter(|it| !it.anchor.is_empty()).collect()
    }

    fn new_map(&self) -> ClusterMap {
        let mut map = self.map.clone();
        self.lost_nodes()
            .into_iter()
            .for_each(|id| mark_node_lost(&mut map, id, MapNodeState::Vacant));
        // An interrupted recovery may have used ids that are not in any map.
        let groups = self.survivors.values().flat_map(|survivor| &survivor.report.groups);
        let mut next_id =
            groups.filter_map(|group| group.replica_id).fold(map.next_replica_id, u64::max)
                + ID_JUMP;
        let first = self.survivors.keys().next().copied().unwrap_or_default();
        let alone =
            |replica_id, node_id| vec![MapReplica { replica_id, node_id, ..MapReplica::default() }];
        let mut new = |node| {
            next_id += 1;
            alone(next_id, node)
        };

        for (shard, (_, saved)) in map.all_shards_mut().zip(&self.shards) {
            shard.replicas = match saved {
                Some(saved) => alone(saved.replica.0, saved.node),
                None => new(self.host_of_empty(shard)),
            };
        }
        map.meta_replicas = new(first);
        map.moves.clear();
        // Any shard may have lost writes, so no earlier history mark stays valid.
        map.policy.iter_mut().for_each(|policy| policy.runs.clear());
        for (shard, (_, saved)) in self.map.all_shards().zip(&self.shards) {
            if let Some(saved) = saved {
                keyspaces::adopt_mode(&mut map, shard.keyspace, saved.tip.mode);
            }
        }
        let shards = self.map.all_shards().zip(&self.shards);
        let losses = shards.filter_map(|(shard, (_, saved))| match saved {
            Some(saved) => {
                let kept = saved.loss.after.map_or(saved.tip.stamp, |(_, stamp)| stamp);
                (!saved.is_complete).then_some((shard.keyspace, kept))
            }
            None => Some((shard.keyspace, 0)),
        });
        let now = LogTime::from_millis(Clock.unix_millis());
        keyspaces::mark_losses(&mut map, &Vec::from_iter(losses), now.0);
        // This also stops a running restore or mirror, whose earlier imports may be lost.
        for keyspace in map.keyspaces.iter_mut().filter(|keyspace| keyspace.mode_epoch > 0) {
            keyspace.mode_epoch += ID_JUMP;
            keyspace.mode_change_id = 0;
        }
        let empty = self.shards.iter().filter(|(_, saved)| saved.is_none()).map(|(id, _)| *id);
        transactions::renew_owners(&mut map, &self.attempts(), &empty.collect());
        map.next_replica_id = next_id + 1;
        for (id, saved) in &self.shards {
            if let Some(copy) = saved.as_ref().and_then(|it| it.source) {
                start_from_copy(&mut map, *id, copy, LogTime::from_millis(Clock.unix_millis()).0);
            }
        }
        rebalance(&mut map);
        mark_recovered(&mut map);
        map.events.last_mut().into_iter().for_each(|event| event.clock_ms = Clock.unix_millis());
        ClusterMap {
            epoch: map.epoch + ID_JUMP,
            history: rand::random::<[u8; 16]>().to_vec().into(),
            cluster_version: map.cluster_version.max(SHAPE_LEVEL),
            ..map
        }
    }

    fn write(
        &self,
        node: NodeId,
        path: &Path,
        database: &Database,
        map: &ClusterMap,
    ) -> Result<(), StorageError> {
        let budget = Arc::new(DeltaBudget::new(BUDGET_BYTES));
        self.force_single_voters(node, path, database, &budget)?;
        for (shard, _) in
            map.all_shards().zip(&self.shards).filter(|(_, (_, saved))| saved.is_none())
        {
            let voters = voters_of(&shard.replicas);
            let init = replica_init(GroupId(shard.id), &voters, node, shard.span(), shard.epoch);
            if let Some(init) = init {
                create_empty(database, init, keyspaces::initial_index(map, shard), &budget)?;
            }
        }
        // This drops the updates that the log settles, so the log must be committed first.
        let local = &self.survivors[&node.0].journals;
        journals::write(&self.unsettled, map, node.0, local, database, path)?;
        let voters = voters_of(&map.meta_replicas);
        if let Some(init) = replica_init(GroupId::META, &voters, node, ShardSpan::ALL, 1) {
            OrphanTree::detach(database, init.group)?;
            let mut meta = ShardStore::create(database, init, budget)?;
            let mut rows = meta.begin(LogId { term: Term(1), index: Index(1) }, 1);
            rows_of_map(map).iter().try_for_each(|(key, row)| rows.put(key, row.to_vec()))?;
            if let Some(auth) = &self.auth {
                let value = RowValue::Inline(auth.encode_to_vec().into());
                let record = Record {
                    create_revision: 1,
                    revision: 1,
                    log_time: 1,
                    expiry: None,
                    lease: None,
                    overwrites: 0,
                    takeover: None,
                    value,
                };
                rows.put(&RowKey::new(RowKind::User, 0, AUTH_KEY.as_bytes()), record.encode())?;
            }
            rows.commit();
            meta.freeze().map(|checkpoint| checkpoint.run()).transpose()?;
        }
        NodeRecords::open(database)?.put(MAP_RECORD, &map.encode_to_vec())
    }

    /// Appends a membership entry to each chosen replica on `node` that makes it the only voter.
    fn force_single_voters(
        &self,
        node: NodeId,
        path: &Path,
        database: &Database,
        budget: &Arc<DeltaBudget>,
    ) -> Result<(), StorageError> {
        let changed = || StorageError::Damaged {
            what: format!("{} has changed since it was read", path.shown()),
        };
        let (mut log, mut logs) =
            RecordLog::open(log_backend(path)?.ok_or_else(changed)?, database, path)?;
        let mut stores = ShardStore::open_all(database, budget)?;
        let attempts = self.attempts();
        for (shard, saved) in &self.shards {
            let Some(saved) = saved.as_ref().filter(|it| it.node == node.0 && it.source.is_none())
            else {
                continue;
            };
            let (group, replica) = (GroupId(*shard), saved.replica);
            let store = stores.remove(&group).ok_or_else(changed)??;
            let last = if saved.is_salvaged { store.applied() } else { saved.tip.last };
            if saved.is_salvaged {
                // The new state has the effects of all entries that could be used.
                log.append(&[Section { group, replica, kind: SectionKind::Reset(last) }])?;
                logs.entry((group, replica)).or_default().entries.clear();
            }
            reset_conflicting_logs(&mut log, [store.header()], &mut logs)?;
            let state = restored(store.header(), logs.entry((group, replica)).or_default())
                .map_err(|_| changed())?;
            log.purge(group, replica, state.base.index);
            let used = last.term.max(transactions::last_coordinator_term(&attempts, *shard));
            let (term, index) = (state.hard_state.term.max(used).next(), last.index.next());
            let payload = Membership::of_voters([Replica { id: replica, node }]).encode();
            let entry = Entry {
                term,
                index,
                kind: EntryKind::Membership,
                stamp: saved.tip.stamp.max(store.log_time()) + 1,
                payload,
            };
            let kinds = [
                SectionKind::HardState(HardState { term, vote: Some(replica), commit: index }),
                SectionKind::Append(vec![entry]),
            ];
            log.append(&kinds.map(|kind| Section { group, replica, kind }))?;
        }
        log.close()
    }
}

/// Replaces any state of a shard with an empty one, whose log begins after `index`.
fn create_empty(
    database: &Database,
    init: ShardInit,
    index: u64,
    budget: &Arc<DeltaBudget>,
) -> Result<(), StorageError> {
    OrphanTree::detach(database, init.group)?;
    if index == 0 {
        return ShardStore::create(database, init, budget.clone()).map(drop);
    }
    // A child without parents has no rows, and can start at any index.
    let copy = ReshardCopy::start(database, Vec::new(), vec![init], row_destination)?;
    copy.finish((LogId::new(Term(1), Index(index)), 0), &[], budget).map(drop)
}
