//! Starts the stored replicas, and creates the meta group when a cluster is bootstrapped.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_controller::ReplicaReconciler;
use quorate_datadir::ClusterIdentity;
use quorate_multiraft::scrub::{self, LastRun};
use quorate_multiraft::{Engine, ReplicaHandle, create_replicas, replica_init};
use quorate_placement::meta_replicas;
use quorate_process::{Fatal, exit_on_storage_error};
use quorate_raft::{GroupId, ReplicaId};
use quorate_router::node_context::NodeContext;
use quorate_state_machine::voters_of;
use quorate_storage::journal::RecoveredJournals;
use quorate_storage::{Database, NodeRecords, RecoveredGroup, ReplicaKey, ShardSpan, ShardStore};
use tokio::task::spawn_blocking;
use tracing::error;

/// How often a node that has lost writes checks whether its replicas are repaired.
const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Adds the stored replicas to the engine and records unusable ones as damaged. Returns those that
/// must be scrubbed before serving. `bootstrapped` is `None` unless this is an initial member.
///
/// # Errors
/// Creating the meta replica failed.
pub(crate) fn open_replicas(
    node_ctx: &NodeContext,
    sled: &Database,
    bootstrapped: Option<&ClusterIdentity>,
    stores: Vec<ShardStore>,
    mut recovered: BTreeMap<ReplicaKey, RecoveredGroup>,
    last_run: LastRun,
    mut damaged: BTreeSet<GroupId>,
) -> Result<Vec<Arc<ReplicaHandle>>, Fatal> {
    let has_lost = sled.loss().is_some();
    let mut waiting = Vec::new();
    let mut has_meta = false;
    for store in stores {
        let (group, replica) = (store.header().group, store.header().replica);
        has_meta |= group == GroupId::META;
        let scrub_first = last_run == LastRun::MayHaveLost && (has_lost || !store.is_in_tables());
        match node_ctx.engine.add(store, recovered.remove(&(group, replica)), scrub_first) {
            Ok(shard) if scrub_first => waiting.push(shard),
            Ok(_) => {}
            Err(error) => {
                error!(shard = group.0, %error, "replica: not opened, damaged");
                damaged.insert(group);
            }
        }
    }
    // State is created before a replica's first log record, so a log without state is damage.
    for (group, _) in recovered.into_keys() {
        if damaged.insert(group) {
            error!(shard = group.0, "replica: not opened, log entries but no state");
        }
    }
    has_meta |= damaged.contains(&GroupId::META);
    let map = node_ctx.map.get();
    let with_id = |group: GroupId| {
        let mut all = map.iter().flat_map(|map| map.proto().replicas_of(group.0));
        let local = all.find(|replica| replica.node_id == node_ctx.node.0 && !replica.is_lost());
        // A replica missing from the map gets id 0, which counts as tombstoned.
        (group, ReplicaId(local.map_or(0, |replica| replica.replica_id)))
    };
    *node_ctx.damaged.lock() = damaged.into_iter().map(with_id).collect();
    let initial_members =
        bootstrapped.iter().flat_map(|formed| formed.members.keys()).map(|node| node.0);
    let replicas = voters_of(&meta_replicas(initial_members));
    let wanted = replica_init(GroupId::META, &replicas, node_ctx.node, ShardSpan::ALL, 1);
    // A stored map shows that this is not the first start, so the meta group is not recreated.
    if let (false, None, Some(meta)) = (has_meta, node_ctx.map.get(), wanted) {
        create_replicas(sled, &node_ctx.budget, &node_ctx.engine, node_ctx.node, vec![meta])
            .map_err(|error| Fatal::from(&error))?;
    }
    Ok(waiting)
}

/// Scrubs the replicas that wait for it. The database keeps its record of lost writes until no
/// replica is damaged, so that no start deletes what a recovery may need.
pub(crate) async fn verify_after_loss(
    node_ctx: Arc<NodeContext>,
    database: Database,
    waiting: Vec<Arc<ReplicaHandle>>,
) {
    let engine = node_ctx.engine.clone();
    if spawn_blocking(move || scrub::scrub_before_service(&engine, &waiting)).await.is_err() {
        return;
    }
    let is_verified = || {
        let shards = node_ctx.engine.shards().all();
        shards.values().all(|it| !it.is_scrubbing() && !it.has_damage())
            && node_ctx.damaged.lock().is_empty()
    };
    while !is_verified() {
        tokio::time::sleep(REPAIR_POLL_INTERVAL).await;
    }
    spawn_blocking(move || database.clear_loss().unwrap_or_else(|it| exit_on_storage_error(&it)));
}

/// Marks the replicas whose journal is damaged, so that they are rebuilt.
pub(crate) fn stop_with_damaged_journal(engine: &Engine, journals: &RecoveredJournals) {
    for shard in engine.shards().all().values() {
        if journals.get(&(shard.group, shard.replica.id)).is_some_and(|it| it.is_damaged) {
            shard.set_damaged("its journal is damaged");
        }
    }
}

/// Returns the reconciler that creates and deletes replicas after startup.
pub(crate) fn reconciler(
    node_ctx: &Arc<NodeContext>,
    sled: &Database,
    records: Arc<NodeRecords>,
    formed: &ClusterIdentity,
) -> ReplicaReconciler {
    let replicas = formed.members.len().min(formed.replicas as usize);
    let of_meta = meta_replicas(formed.members.keys().map(|node| node.0)).len();
    let next_replica_id = of_meta + replicas * formed.shards as usize + 1;
    ReplicaReconciler::new(
        node_ctx.clone(),
        sled.clone(),
        records,
        replicas,
        next_replica_id as u64,
    )
}
