//! Checks that the cluster still descends from the state in which a client got its position.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_proto::v1::{ClusterMap, Failure, Reason};
use quorate_proto::version::MARK_LEVEL;
use tokio::time::timeout_at;

use crate::context::RequestContext;
use crate::node_context::NodeContext;
use crate::outcome::retry_after;

/// Whether this node must start a run with its next change to `map`, because its directory may have
/// been rolled back before its start.
#[must_use]
pub fn needs_run(node_ctx: &NodeContext, map: &ClusterMap) -> bool {
    let own = node_ctx.map.own_run().load(Ordering::Relaxed);
    map.cluster_version >= MARK_LEVEL && map.runs().iter().all(|run| run.first_mark != own)
}

/// Starts this node's run in a map that it is about to propose.
pub fn start_run(node_ctx: &NodeContext, map: &mut ClusterMap) {
    map.start_run(node_ctx.clock.unix_millis(), rand::random());
    node_ctx.map.own_run().store(map.history_mark(), Ordering::Relaxed);
}

/// Checks a mark against this node's map, for requests that must work without the meta group. A
/// mark above that map's passes.
///
/// # Errors
/// TOKEN_FOREIGN.
pub fn check(node_ctx: &NodeContext, mark: u64) -> Result<(), Failure> {
    let is_lost = mark != 0 && node_ctx.map.get().is_some_and(|map| map.proto().rules_out(mark));
    if is_lost { Err(discarded()) } else { Ok(()) }
}

/// Like [`check`], but asks the meta group about a mark above that of this node's map.
///
/// # Errors
/// TOKEN_FOREIGN, or NO_LEADER if the meta group does not respond.
pub async fn confirm(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
    mark: u64,
) -> Result<(), Failure> {
    let is_known = || node_ctx.map.get().is_some_and(|map| map.proto().descends_from(mark));
    if mark == 0 || is_known() {
        return Ok(());
    }
    check(node_ctx, mark)?;
    let sync = node_ctx.map_sync.sync(node_ctx, context.started);
    let is_current = Box::pin(timeout_at(context.deadline, sync)).await == Ok(true);
    if is_known() {
        Ok(())
    } else if is_current {
        Err(discarded())
    } else {
        let message = "the request's position is newer than this node's map, and the meta group \
                       does not respond; retry later";
        Err(retry_after(Failure::of(Reason::NoLeader, message), 100))
    }
}

fn discarded() -> Failure {
    let message = "the token or position is from another cluster, or from a history that a \
                   rollback or recovery has discarded; start again without it";
    Failure::of(Reason::TokenForeign, message)
}
