//! Sends snapshots for the groups that this node leads.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quorate_controller::{ClientLoad, LoadMonitor, is_ahead_of_log, may_throttle};
use quorate_multiraft::{ReplicaHandle, SnapshotRequest, is_repair};
use quorate_placement::moves;
use quorate_proto::v1::ClusterMap;
use quorate_raft::{GroupId, NodeId};
use quorate_router::node_context::NodeContext;
use quorate_storage::{DiskLevel, SnapshotSource as StoredSnapshot};
use quorate_transport::{CopyPace, SnapshotHeader, SnapshotSource, Transport};
use tokio::sync::mpsc;
use tracing::{info, warn};

use crate::metrics::Metrics;

/// A throttled snapshot first waits up to `CHECKPOINT_WAIT` for a new checkpoint if the log already
/// fills this fraction of `retain_bytes`.
const LOG_FRACTION_MAX: f64 = 0.125;
const CHECKPOINT_WAIT: Duration = Duration::from_secs(10);

/// The log that follows a snapshot is not rate-limited. A move first waits for a checkpoint if the
/// log is longer than this, and than the previous checkpoint divided by `SHORT_LOG_DIVISOR`.
const SHORT_LOG_BYTES: u64 = 4 << 10;
const SHORT_LOG_DIVISOR: u64 = 16;

/// How long a snapshot waits for the meta group's move to the same node.
const META_WAIT: Duration = Duration::from_secs(2);

/// The pause before each attempt to send to a node that reports a full disk, and so will refuse.
const FULL_DISK_PAUSE: Duration = Duration::from_secs(5);

/// State shared by all outgoing snapshots.
struct SnapshotSender {
    node_ctx: Arc<NodeContext>,
    transport: Transport,
    load_monitor: LoadMonitor,
    /// Bytes of log that a group retains for a snapshot's receiver.
    retain_bytes: u64,
    /// Number of transfers to voters, which may be queued behind a move.
    to_voters: AtomicUsize,
}

impl SnapshotSender {
    /// Returns the pace of a snapshot of `shard`, disregarding log growth.
    fn pace(&self, shard: &ReplicaHandle) -> CopyPace {
        let Self { node_ctx, transport, load_monitor, to_voters, .. } = self;
        let is_up = |node| {
            node == node_ctx.node.0 || transport.peer(NodeId(node)).is_some_and(|it| it.connected)
        };
        let load = load_monitor.load(node_ctx.engine.shards());
        let is_wanted = match load.clients {
            ClientLoad::Idle => false,
            ClientLoad::Busy => node_ctx
                .map
                .get()
                .is_some_and(|map| may_throttle(map.proto(), shard.group.0, is_up)),
            ClientLoad::Saturated => true,
        };
        let is_urgent = to_voters.load(Ordering::Relaxed) > 0 || shard.seal().is_some();
        if is_wanted && !is_urgent { load.pace() } else { CopyPace::Full }
    }

    /// Returns the size of the shard's log and backlog as a fraction of `retain_bytes`.
    fn log_fraction(&self, shard: &ReplicaHandle) -> f64 {
        log_bytes(shard) as f64 / self.retain_bytes as f64
    }

    /// Lets the meta group's small snapshot go first. A peer receives one snapshot at a time, and a
    /// shard's can take hours.
    async fn wait_for_meta_move(&self, group: GroupId, to: NodeId) {
        let may_start = |map: &ClusterMap| {
            group == GroupId::META
                || map
                    .move_of(GroupId::META.0)
                    .is_none_or(|replica_move| moves::endpoints(map, replica_move).1 != to.0)
        };
        let mut maps = self.node_ctx.map.watch();
        let allowed = maps.wait_for(|map| map.as_ref().is_none_or(|map| may_start(map.proto())));
        // The meta group's move may itself be stuck.
        let _ = tokio::time::timeout(META_WAIT, allowed).await;
    }

    /// Takes a checkpoint if the log is too long to leave time for throttling.
    async fn checkpoint_if_needed(&self, shard: &ReplicaHandle) {
        if self.log_fraction(shard) >= LOG_FRACTION_MAX && self.pace(shard) != CopyPace::Full {
            // On timeout, the previous checkpoint is used.
            let _ = tokio::time::timeout(CHECKPOINT_WAIT, shard.checkpoint()).await;
        }
    }
}

/// Returns the size of the shard's log and backlog.
fn log_bytes(shard: &ReplicaHandle) -> u64 {
    shard.log_bytes() + shard.stats.backlog_bytes.load(Ordering::Relaxed)
}

/// Returns whether much of a new replica's data would arrive as log entries.
fn has_long_log(shard: &ReplicaHandle) -> bool {
    let header = shard.reader.header();
    let short = SHORT_LOG_BYTES.max(header.applied_state.counts.bytes / SHORT_LOG_DIVISOR);
    shard.reader.applied() > header.applied().index && log_bytes(shard) > short
}

/// Sends the requested snapshots until the engine stops. `retain_bytes` is the amount of log that a
/// leader retains for a receiver.
pub async fn send_snapshots(
    node_ctx: Arc<NodeContext>,
    transport: Transport,
    retain_bytes: u64,
    metrics: Arc<Metrics>,
    mut requests: mpsc::Receiver<SnapshotRequest>,
) {
    let (load_monitor, to_voters) = Default::default();
    let sender =
        Arc::new(SnapshotSender { node_ctx, transport, load_monitor, retain_bytes, to_voters });
    while let Some(SnapshotRequest { group, from, send: request }) = requests.recv().await {
        let (sender, metrics) = (sender.clone(), metrics.clone());
        // A group has at most one request per follower, which bounds these tasks. The transport
        // runs one transfer per peer at a time.
        tokio::spawn(async move {
            let to = request.to;
            if sender.node_ctx.members.disk_level(to.node) == DiskLevel::Critical {
                tokio::time::sleep(FULL_DISK_PAUSE).await;
            }
            let shard = sender.node_ctx.engine.shards().get(group);
            let voters = usize::from(shard.is_some_and(|it| it.members().is_voter(to.id)));
            sender.to_voters.fetch_add(voters, Ordering::Relaxed);
            let sent = tokio::select! {
                sent = send_snapshot(&sender, group, from, &request) => sent,
                // A receiver that has many senders may take seconds to ask for the next chunk.
                never = sender.load_monitor.keep_sampling(sender.node_ctx.engine.shards()) => never,
            };
            sender.to_voters.fetch_sub(voters, Ordering::Relaxed);
            match &sent {
                Ok(bytes) => {
                    metrics.node.snapshots_sent.inc();
                    info!(shard = group.0, peer = to.node.0, bytes, "snapshot: sent");
                }
                Err(reason) => {
                    warn!(shard = group.0, peer = to.node.0, why = reason, "snapshot: not sent");
                }
            }
            sender.node_ctx.engine.snapshot_sent(group, to.id, request.session, sent.is_ok());
        });
    }
}

async fn send_snapshot(
    sender: &Arc<SnapshotSender>,
    group: GroupId,
    from: quorate_raft::Replica,
    request: &quorate_raft::SnapshotSend,
) -> Result<u64, String> {
    let (engine, transport) = (&sender.node_ctx.engine, &sender.transport);
    // Before it has a permit, so that the moves of many small replicas wait at the same time.
    if group != GroupId::META
        && let Some(shard) = engine.shards().get(group)
        && !shard.members().is_voter(request.to.id)
        && has_long_log(&shard)
    {
        let _ = tokio::time::timeout(CHECKPOINT_WAIT, shard.checkpoint()).await;
    }
    sender.wait_for_meta_move(group, request.to.node).await;
    let permit =
        transport.snapshot_permit(request.to.node).await.map_err(|error| error.to_string())?;
    let shard = engine.shards().get(group).ok_or("the replica was removed")?;
    if is_repair(request.session) {
        // The receiver accepts nothing older than its damaged state.
        let _ = tokio::time::timeout(CHECKPOINT_WAIT, shard.checkpoint()).await;
    } else {
        sender.checkpoint_if_needed(&shard).await;
    }
    let source = engine.pin_snapshot(group).await.map_err(|error| error.to_string())?;
    let meta = source.meta();
    if meta.last.index < request.at_least {
        return Err(format!(
            "the checkpoint ends at {}, before the first entry the leader still has",
            meta.last
        ));
    }
    if !engine.snapshot_begins(group, request.to.id, request.session, meta.last.index).await {
        return Err(format!("the receiver no longer needs the checkpoint at {}", meta.last));
    }
    let header = SnapshotHeader {
        group,
        from,
        to: request.to,
        term: request.term,
        session: request.session,
        meta,
    };
    let chunks =
        SnapshotTransfer { sender: sender.clone(), chunks: Chunks { source, shard }, sent: 0 };
    permit.send(&header, chunks).await.map_err(|error| error.to_string())
}

/// Reads a checkpoint in chunks.
struct Chunks {
    source: StoredSnapshot,
    /// The replica to mark as damaged if the checkpoint is.
    shard: Arc<ReplicaHandle>,
}

impl Chunks {
    fn read(&mut self) -> Result<Option<Bytes>, String> {
        self.source.next_chunk().map_err(|error| {
            if error.is_fatal() {
                quorate_process::exit_on_storage_error(&error);
            }
            self.shard.report(&error);
            error.to_string()
        })
    }
}

/// An outgoing snapshot.
struct SnapshotTransfer {
    sender: Arc<SnapshotSender>,
    chunks: Chunks,
    /// Bytes read so far.
    sent: u64,
}

impl SnapshotSource for SnapshotTransfer {
    fn next_chunk(&mut self) -> Result<Option<Bytes>, String> {
        let chunk = self.chunks.read()?;
        self.sent += chunk.as_ref().map_or(0, |chunk| chunk.len() as u64);
        Ok(chunk)
    }

    fn pace(&self) -> CopyPace {
        let Self { sender, chunks: Chunks { source, shard }, sent } = self;
        let sent = *sent as f64 / source.header().applied_state.counts.bytes.max(1) as f64;
        let has_time = is_ahead_of_log(sent, sender.log_fraction(shard));
        if has_time { sender.pace(shard) } else { CopyPace::Full }
    }
}

#[cfg(test)]
mod tests {
    use quorate_multiraft::testing::{self, GROUP};

    use super::*;

    #[test]
    fn a_checkpoint_that_is_not_due_is_written_for_who_awaits_it() {
        let node = testing::small();
        let shard = node.lead(GROUP, 1);
        node.propose(GROUP, testing::put(GROUP, "key", 1)).blocking_recv().unwrap();
        let applied = shard.reader.applied();
        assert!(shard.reader.header().applied().index < applied);
        let awaited = async { tokio::time::timeout(CHECKPOINT_WAIT * 6, shard.checkpoint()).await };
        tokio::runtime::Runtime::new().unwrap().block_on(awaited).unwrap();
        assert_eq!(shard.reader.header().applied().index, applied);
        node.engine.stop();
    }

    #[test]
    fn damage_found_while_a_snapshot_is_sent_marks_its_replica_damaged() {
        let node = testing::small();
        let shard = node.lead(GROUP, 1);
        testing::checkpoint(&node, &shard);
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let pinned = runtime.block_on(node.engine.pin_snapshot(GROUP));
        let mut chunks = Chunks { source: pinned.unwrap(), shard: shard.clone() };
        testing::damage(&node, GROUP);
        let mut ended = std::iter::from_fn(|| chunks.read().transpose());
        assert!(ended.any(|chunk| chunk.is_err()) && shard.has_damage());
        node.engine.stop();
    }
}
