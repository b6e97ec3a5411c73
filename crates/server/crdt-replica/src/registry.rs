//! Keeps the node's writers in line with the cluster map and the local replicas.
//!
//! Only the durable map counts. A writer that began its handover under any other could restart
//! without that map, and accept updates after it was closed.

use std::sync::Arc;

use quorate_crdt::replica::Phase;
use quorate_multiraft::ReplicaHandle;
use quorate_proto::v1::{ClusterMap, MapShard};
use quorate_raft::GroupId;
use quorate_storage::journal::RecoveredJournal;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::info;

use crate::context::EventualContext;
use crate::lifecycle::{self, RESTORE_INTERVAL};
use crate::writer::Writer;

/// Runs the tasks of all writers, until it is dropped.
pub(crate) async fn run(ctx: Arc<EventualContext>) {
    let mut maps = ctx.node_ctx.map.watch_stored();
    let mut replicas = ctx.node_ctx.engine.shards().watch();
    let mut tasks: JoinSet<()> =
        ctx.writers().into_iter().map(|writer| lifecycle::run(ctx.clone(), writer)).collect();
    loop {
        let mut is_restoring = false;
        if let Some(map) = ctx.node_ctx.map.stored() {
            ctx.writers().iter().for_each(|writer| follow_map(writer, map.proto()));
            for shard in without_writer(&ctx, map.proto()) {
                if !shard.is_restored() {
                    is_restoring = true;
                } else if let Some(writer) = add_writer(&ctx, &shard) {
                    tasks.spawn(lifecycle::create(ctx.clone(), writer));
                }
            }
        }
        tokio::select! {
            _ = maps.changed() => {}
            _ = replicas.changed() => {}
            Some(_) = tasks.join_next() => {}
            () = sleep(RESTORE_INTERVAL), if is_restoring => {}
        }
        while tasks.try_join_next().is_some() {}
    }
}

/// Ends a writer whose replica the map has removed.
pub(crate) fn follow_map(writer: &Writer, map: &ClusterMap) {
    if map.is_tombstoned(writer.shard.0, writer.id) {
        if map.shard(writer.shard.0).is_none() {
            // Its keyspace was dropped.
            writer.stop();
        } else if matches!(writer.replica.phase(), Phase::Opening | Phase::Open) {
            writer.replica.hand_over(false);
            let (shard, updates) = (writer.shard, writer.replica.status().unsettled);
            info!(shard = shard.0, replica = writer.id, updates, "journal: handing over");
        }
    }
    writer.notify();
}

/// Returns the local voters and read replicas of CRDT shards that have no journal.
fn without_writer(ctx: &EventualContext, map: &ClusterMap) -> Vec<Arc<ReplicaHandle>> {
    let local = |shard: &MapShard| {
        let local = ctx.node_ctx.engine.shards().get(GroupId(shard.id))?;
        let replica = shard.replicas.iter().find(|it| it.replica_id == local.replica.id.0)?;
        let should_write = (replica.is_voter() || replica.reader) && !local.is_damaged();
        (should_write && ctx.find(GroupId(shard.id), replica.replica_id).is_none()).then_some(local)
    };
    let keyspaces = map.keyspaces.iter().filter(|keyspace| keyspace.is_crdt());
    keyspaces.flat_map(|keyspace| map.shards_in(keyspace.id)).filter_map(local).collect()
}

/// Adds a writer for a replica, unless it has had one. Such a replica is rebuilt under a new id.
fn add_writer(ctx: &EventualContext, shard: &ReplicaHandle) -> Option<Arc<Writer>> {
    let (ledger, id) = (shard.watermark().crdt.unwrap_or_default(), shard.replica.id);
    if ledger.is_open(id.0) {
        shard.set_damaged("its journal is missing");
        return None;
    }
    if ledger.is_closed(id.0) {
        shard.set_damaged("its writer is closed");
        return None;
    }
    let empty = RecoveredJournal { records: Vec::new(), is_damaged: false };
    let writer = Writer::new(ctx.host.clone(), (shard.group, id), empty);
    ctx.insert(writer.clone());
    Some(writer)
}
