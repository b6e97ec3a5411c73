//! Detects damaged and divergent replicas by comparing digests and verifying rows.
//!
//! Digests are sent in node reports, not through the Raft log. A log entry would wake a quiesced
//! shard and would carry only the leader's digest, whereas it takes a majority to identify the
//! faulty replica.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures::future::join_all;
use quorate_multiraft::panic_guard::guarded;
use quorate_multiraft::{Engine, ReplicaHandle};
use quorate_placement::NodeReports;
use quorate_proto::raft::v1::{AuditRequest, AuditResponse, OutvoteRequest};
use quorate_proto::v1::{ClusterMap, MapReplica, MapReplicaRole, ReplicaCheck, ReplicaVerdict};
use quorate_raft::GroupId;
use tokio::time::{sleep, timeout};

use crate::context::{ControllerContext, RPC_TIMEOUT};
use crate::reports;

/// Delay between rounds of background checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(4);
/// After verifying all rows of a replica, pause for this multiple of the time taken.
const PAUSE_FACTOR: u32 = 200;
/// Larger replicas would flush the cache, so they are left to the daily scrub.
const CHECKED_BYTES_MAX: u64 = 16 << 20;

/// Marks replicas whose digest differs from the majority's as damaged, so that they are rebuilt.
pub(crate) async fn stop_diverged(
    ctx: &ControllerContext,
    map: &ClusterMap,
    reports: &NodeReports,
) {
    for (shard, all) in map.groups() {
        for replica in all.iter().filter(|it| reports.is_healthy(shard, it)) {
            let Some((index, false)) = reports.compare_digest(shard, all, replica) else {
                continue;
            };
            let request = OutvoteRequest { shard, replica_id: replica.replica_id, index };
            if replica.node_id == ctx.node_id() {
                mark_diverged(ctx, request);
            } else {
                // On failure, the next round finds the replica again.
                ctx.call_peer(replica.node_id, request, |mut client, request| async move {
                    client.outvote(request).await
                })
                .await;
            }
        }
    }
}

/// Marks a local replica as damaged because its digest differs from the majority's.
pub(crate) fn mark_diverged(
    ctx: &ControllerContext,
    OutvoteRequest { shard, replica_id, index }: OutvoteRequest,
) {
    let here = ctx.node_ctx.engine.shards().get(GroupId(shard));
    if let Some(shard) = here.filter(|shard| shard.replica.id.0 == replica_id) {
        shard.set_damaged(&format!("the digest differs from the majority's at index {index}"));
    }
}

/// Verifies the rows of a local replica, unless another verification is running. Returns the
/// result so far for `run`.
pub(crate) async fn check_replica(
    ctx: &ControllerContext,
    AuditRequest { shard: group, run }: AuditRequest,
) -> AuditResponse {
    let result = || ctx.observed.lock().checked.get(&group).copied().filter(|it| it.0 == run);
    if result().is_none()
        && let Ok(guard) = ctx.checking.clone().try_lock_owned()
        && let Some(shard) = ctx.node_ctx.engine.shards().get(GroupId(group))
    {
        let (observed, engine) = (ctx.observed.clone(), ctx.node_ctx.engine.clone());
        let reading = tokio::task::spawn_blocking(move || {
            if let Some(is_sound) = verify_rows(&engine, &shard) {
                observed.lock().checked.insert(group, (run, !is_sound));
            }
            drop(guard);
        });
        // A large replica takes longer; the caller polls.
        let _ = timeout(RPC_TIMEOUT / 2, reading).await;
    }
    result().map(|(_, damaged)| AuditResponse { done: true, damaged }).unwrap_or_default()
}

/// Returns whether a replica's rows match its digest, and records the damage if not. Returns `None`
/// if the check could not run.
pub(crate) fn verify_rows(engine: &Engine, shard: &ReplicaHandle) -> Option<bool> {
    match guarded(|| shard.reader.verify()) {
        Ok(Ok(())) => return Some(true),
        Ok(Err(error)) if error.is_transient() => return None,
        Ok(Err(error)) => engine.report(shard, &error),
        Err(panicked) => shard.set_damaged(&panicked.to_string()),
    }
    Some(false)
}

/// Checks recently used replicas until the node exits. Covers every delta, as their total size is
/// bounded, and all rows of small replicas.
pub async fn run(ctx: Arc<ControllerContext>) {
    let deltas = check_periodically(&ctx.node_ctx.engine, 0, |_, shard| {
        if let Err(error) = shard.reader.verify_delta() {
            shard.report(&error);
        }
    });
    let rows = check_periodically(&ctx.node_ctx.engine, PAUSE_FACTOR, |engine, shard| {
        if shard.reader.status().counts.total_bytes() <= CHECKED_BYTES_MAX {
            verify_rows(engine, shard);
        }
    });
    tokio::join!(deltas, rows);
}

/// Checks each recently used replica in turn, pausing for `pause_factor` times the time taken.
async fn check_periodically(
    engine: &Arc<Engine>,
    pause_factor: u32,
    audit: fn(&Engine, &ReplicaHandle),
) {
    let mut checked = BTreeMap::new();
    loop {
        sleep(CHECK_INTERVAL).await;
        let groups: Vec<GroupId> = engine.shards().all().keys().copied().collect();
        checked.retain(|group, _| groups.binary_search(group).is_ok());
        for group in groups {
            let Some(shard) = engine.shards().get(group).filter(|shard| shard.is_serving()) else {
                continue;
            };
            let used = (shard.reader.applied().0, shard.stats.reads.load(Ordering::Relaxed));
            // Entries applied before the first round may predate this process, so they do not count
            // as use.
            if checked.insert(group, used).unwrap_or((used.0, 0)) != used {
                let (engine, started) = (engine.clone(), Instant::now());
                // This fails only during shutdown.
                let _ = tokio::task::spawn_blocking(move || audit(&engine, &shard)).await;
                sleep(started.elapsed() * pause_factor).await;
            }
        }
    }
}

/// Starts or polls the verification of a shard and returns the current verdict for each voter and
/// read replica.
pub(crate) async fn verify(
    ctx: &ControllerContext,
    map: &ClusterMap,
    request: AuditRequest,
) -> Vec<ReplicaCheck> {
    let mut all = map.replicas_of(request.shard).to_vec();
    all.retain(|replica| replica.reader || replica.role() != MapReplicaRole::Learner);
    let read = join_all(all.iter().map(|replica| check_on_node(ctx, replica, request))).await;
    let reports = reports::collect(ctx, map).await;
    let checks = all.iter().zip(read).map(|(replica, read)| {
        let read = read.unwrap_or_default();
        let compared = reports.compare_digest(request.shard, &all, replica);
        let verdict = match (reports.replica(request.shard, replica), compared) {
            _ if read.damaged => ReplicaVerdict::Damaged,
            (None, _) => ReplicaVerdict::Silent,
            (Some(held), _) if held.damaged => ReplicaVerdict::Damaged,
            (_, Some((_, false))) => ReplicaVerdict::Differs,
            _ if !read.done => ReplicaVerdict::Reading,
            (_, Some((_, true))) => ReplicaVerdict::Sound,
            (_, None) => ReplicaVerdict::Uncompared,
        };
        let index = compared.map_or(0, |(index, _)| index);
        ReplicaCheck { node_id: replica.node_id, verdict: verdict.into(), index }
    });
    checks.collect()
}

/// Starts or polls the verification of one replica.
pub(crate) async fn check_on_node(
    ctx: &ControllerContext,
    replica: &MapReplica,
    request: AuditRequest,
) -> Option<AuditResponse> {
    if replica.node_id == ctx.node_id() {
        return Some(check_replica(ctx, request).await);
    }
    ctx.call_peer(replica.node_id, request, |mut client, request| async move {
        client.audit(request).await
    })
    .await
}
