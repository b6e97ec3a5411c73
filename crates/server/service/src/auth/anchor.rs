//! Anchors a node's audit log by recording its last durable line in the meta group.

use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use quorate_auth::audit::{self, AuditLog};
use quorate_proto::v1::{AuditAnchor, Failure};
use quorate_proto::version::AUTH_LEVEL;
use quorate_router::context::RequestContext;
use quorate_router::node_context::NodeContext;
use tracing::error;

use super::records;

/// The interval between anchors. Truncation of newer lines cannot be detected.
const ANCHOR_INTERVAL: Duration = Duration::from_secs(2);
const FAULTS_MAX: usize = 16;

/// The key of a node's anchor.
pub(super) fn key(node: u64) -> String {
    format!("audit/{node}")
}

/// Anchors the log periodically until the node shuts down.
pub async fn run(node_ctx: Arc<NodeContext>, log: AuditLog) {
    let mut anchored = None;
    loop {
        let is_possible = node_ctx.map.get().is_some_and(|map| map.cluster_version() >= AUTH_LEVEL);
        let durable = log.durable();
        if is_possible && anchored != Some(durable.line) {
            let line = durable.line;
            if advance(&node_ctx, &log, durable, anchored.is_none()).await == Ok(true) {
                anchored = Some(line);
            }
        }
        tokio::time::sleep(ANCHOR_INTERVAL).await;
    }
}

/// Replaces the anchor. The first one after a restart would hide offline tampering, so the log is
/// first verified against the old anchor, and any fault is recorded in the new one.
async fn advance(
    node_ctx: &Arc<NodeContext>,
    log: &AuditLog,
    durable: AuditAnchor,
    is_first: bool,
) -> Result<bool, Failure> {
    let key = key(node_ctx.node.0);
    let (revision, old) =
        records::read::<AuditAnchor>(node_ctx, &RequestContext::internal(), &key, 0).await?;
    let mut faults = old.faults.clone();
    if is_first {
        let directory = log.directory().to_owned();
        let verified = tokio::task::spawn_blocking(move || audit::verify(&directory, &old)).await;
        if let Ok(Err(reason)) = verified {
            error!(why = reason, "audit log: not as it was anchored");
            if faults.len() < FAULTS_MAX && !faults.contains(&reason) {
                faults.push(reason);
            }
        }
    }
    let anchor = AuditAnchor { faults, ..durable }.encode_to_vec();
    records::swap(node_ctx, &RequestContext::internal(), &key, revision, anchor.into()).await
}
