//! A node's part in the [recovery of shards](quorate_placement::recovery).

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures::future::join_all;
use quorate_multiraft::create_replicas;
use quorate_multiraft::panic_guard::guarded;
use quorate_placement::NodeReports;
use quorate_proto::map::voters;
use quorate_proto::raft::v1::{AssessRequest, AssessResponse, SurvivingLog};
use quorate_proto::v1::{ClusterMap, MapKeptCopy, MapKeyspace};
use quorate_raft::{GroupId, Membership, NodeId, ReplicaId};
use quorate_router::node_context::NodeContext;
use quorate_router::time;
use quorate_state_machine::command::encode_seal;
use quorate_storage::{
    AppliedState, Database, DiskLevel, ReshardCopy, ShardInit, ShardStore, StorageError,
};
use tracing::{error, warn};

use crate::context::ControllerContext;

/// How long a peer counts as reachable after its last message. It also lets the clocks pass the log
/// time of every lost entry, which can be 2 s ahead of them.
const SILENCE_MIN: Duration = Duration::from_secs(3);

/// How long to copy rows before checking the map again.
const COPY_SLICE: Duration = Duration::from_millis(400);

/// Describes this node's links and logs.
pub(crate) async fn assess(ctx: &ControllerContext) -> AssessResponse {
    let NodeContext { engine, map, .. } = &*ctx.node_ctx;
    let logs = engine.status().await.into_iter().filter_map(|(group, status)| {
        let shard = engine.shards().get(group)?;
        let watermark = shard.watermark();
        let log = SurvivingLog {
            last_term: status.last.term.0,
            last_index: status.last.index.0,
            commit: status.commit.0,
            log_time: watermark.log_time.0,
            keys: shard.reader.status().counts.keys,
            prepared: watermark.intents.iter().filter(|it| !it.is_cut()).count() as u64,
        };
        Some((shard.replica.id.0, log))
    });
    let is_reached = |id: &u64| {
        ctx.transport.peer(NodeId(*id)).is_some_and(|peer| {
            peer.connected || peer.silent_for.is_some_and(|silence| silence < SILENCE_MIN)
        })
    };
    let map = map.get();
    let nodes = map.iter().flat_map(|map| &map.proto().nodes).map(|node| node.id);
    let reaches = nodes.filter(is_reached).collect();
    AssessResponse { reaches, logs: logs.collect(), now: time::now(&ctx.node_ctx).0 }
}

/// Asks the nodes that have sent a report.
pub(crate) async fn assess_all(
    ctx: &ControllerContext,
    reports: &NodeReports,
) -> BTreeMap<u64, AssessResponse> {
    let asked = reports.by_node.keys().copied().map(|node| async move {
        if node == ctx.node_id() {
            return Some((node, assess(ctx).await));
        }
        let response = ctx.call_peer(node, AssessRequest {}, |mut client, request| async move {
            client.assess(request).await
        });
        Some((node, response.await?))
    });
    join_all(asked).await.into_iter().flatten().collect()
}

/// Takes over the shards that are recovered on this node.
#[derive(Default)]
pub(crate) struct Takeovers {
    /// The replicas that are being created from kept copies, with the state that they will have.
    copies: BTreeMap<(GroupId, ReplicaId), (ReshardCopy, AppliedState)>,
}

impl Takeovers {
    /// Takes the next step for each shard. Returns whether there are any.
    ///
    /// `map` must be durable and installed in the transport, so that no lost node is heard again.
    pub(crate) fn advance(
        &mut self,
        node_ctx: &NodeContext,
        database: &Database,
        map: &ClusterMap,
    ) -> Result<bool, StorageError> {
        let (NodeContext { budget, damaged, engine, node, .. }, mut has_any) = (node_ctx, false);
        self.copies.retain(|(group, replica), _| !map.is_tombstoned(group.0, replica.0));
        for shard in map.all_shards().filter(|shard| shard.is_recovering()) {
            let voter = voters(&shard.replicas).find(|it| it.node_id == node.0);
            let Some((voter, recovery)) = voter.zip(shard.recovery) else { continue };
            let (group, replica) = (GroupId(shard.id), ReplicaId(voter.replica_id));
            let (membership, span) = (Membership::default(), shard.span());
            let init = ShardInit { group, replica, membership, span, shard_epoch: shard.epoch };
            let is_damaged = damaged.lock().contains_key(&group);
            has_any = true;
            match (engine.shards().get(group), recovery.source) {
                (Some(local), _) if local.replica.id == replica => {
                    let is_crdt = map.keyspace(shard.keyspace).is_some_and(MapKeyspace::is_crdt);
                    engine.force_sole_member(group, (!is_crdt).then(|| encode_seal(shard.id)));
                }
                _ if is_damaged => {}
                (None, Some(source)) if node_ctx.disk.level() < DiskLevel::Critical => {
                    self.try_copy(node_ctx, database, source, init)?;
                }
                (None, None) if recovery.empty => {
                    create_replicas(database, budget, engine, *node, vec![init])?;
                }
                _ => {}
            }
        }
        Ok(has_any)
    }

    /// Like [`Self::copy`], but reports the new replica as damaged if the kept copy is unusable.
    fn try_copy(
        &mut self,
        node_ctx: &NodeContext,
        database: &Database,
        source: MapKeptCopy,
        init: ShardInit,
    ) -> Result<(), StorageError> {
        let (group, replica) = (init.group, init.replica);
        let error = match guarded(|| self.copy(node_ctx, database, source, init)) {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) if error.is_fatal() => return Err(error),
            Ok(Err(error)) if error.is_transient() => return Ok(()),
            Ok(Err(error)) => error.to_string(),
            Err(panicked) => panicked.to_string(),
        };
        error!(shard = group.0, error, "replica: its kept copy is damaged; repeat the recovery");
        node_ctx.damaged.lock().insert(group, replica);
        Ok(())
    }

    /// Copies some rows of a kept copy into a new replica, and starts it once it has them all.
    fn copy(
        &mut self,
        node_ctx: &NodeContext,
        database: &Database,
        source: MapKeptCopy,
        init: ShardInit,
    ) -> Result<(), StorageError> {
        let (key, started) = ((init.group, init.replica), Instant::now());
        let (mut copy, state) = match self.copies.remove(&key) {
            Some(running) => running,
            // One at a time, because each has buffers and delays the next map.
            None if !self.copies.is_empty() => return Ok(()),
            None => {
                let kept = ReplicaId(source.replica_id);
                let rows = ShardStore::read_detached(database, kept, node_ctx.budget.clone())?;
                let state = rows.header().applied_state;
                // A copy whose log was corrupt ends at its checkpoint, but may be the last one.
                let missing = source.last_index.saturating_sub(state.applied.index.0);
                if missing > 0 {
                    warn!(shard = init.group.0, missing, "replica: its kept copy lacks entries");
                }
                (ReshardCopy::exact(database, rows, init)?, state)
            }
        };
        if !copy.copy(|_| started.elapsed() < COPY_SLICE)? {
            self.copies.insert(key, (copy, state));
            return Ok(());
        }
        for store in copy.finish((state.applied, state.log_time), &[], &node_ctx.budget)? {
            let added = node_ctx.engine.add(store, None, false);
            added.map_err(|error| StorageError::Damaged { what: error.to_string() })?;
        }
        Ok(())
    }
}
