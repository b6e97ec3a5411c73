//! Decides when a starting node becomes ready.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_auth::Authorizer;
use quorate_proto::v1::NodePhase;
use quorate_raft::GroupId;
use quorate_store::node_context::NodeContext;
use tracing::info;

/// Interval at which a starting node checks whether it is ready.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A node is ready after this time even if some shards have no leader.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

/// Waits until the node has caught up once with every shard that has a leader, then makes it ready.
pub async fn become_ready(node_ctx: Arc<NodeContext>, authorizer: Arc<Authorizer>) {
    let started = Instant::now();
    let mut reports = 0;
    while !matches!(node_ctx.lifecycle.phase(), NodePhase::Draining | NodePhase::StorageFailed) {
        let waiting = match caught_up(&node_ctx).await {
            None => "the cluster map is not known yet".to_owned(),
            Some(_) if !authorizer.is_confirmed() && started.elapsed() < CATCH_UP_TIMEOUT => {
                "the meta group has not confirmed users and roles yet".to_owned()
            }
            Some((have, all)) => {
                // One shard without a quorum must not keep the node from serving the others.
                let keep_waiting = started.elapsed() < CATCH_UP_TIMEOUT;
                if (have == all || !keep_waiting)
                    && node_ctx.lifecycle.advance(NodePhase::Starting, NodePhase::Ready, "")
                {
                    info!("node: serving");
                }
                if have == all {
                    info!("ready: {all} of {all} shards have leaders");
                    return;
                }
                format!("{have} of {all} shards have leaders and are caught up here")
            }
        };
        node_ctx.lifecycle.advance(NodePhase::Starting, NodePhase::Starting, waiting.as_str());
        if started.elapsed().as_secs() / 2 > reports {
            reports = started.elapsed().as_secs() / 2;
            info!(why = waiting, "node: waiting");
        }
        tokio::time::sleep(READY_POLL_INTERVAL).await;
    }
}

/// Returns how many assigned shards know a leader and have applied their commit index, and how many
/// are assigned. Excludes the meta group. Returns `None` if there is no map yet.
async fn caught_up(node_ctx: &NodeContext) -> Option<(usize, usize)> {
    let map = node_ctx.map.get()?;
    let here = node_ctx.engine.shards().all();
    let status: BTreeMap<_, _> = node_ctx.engine.status().await.into_iter().collect();
    let (mut have, mut all) = (0, 0);
    for shard in map.assigned_to(node_ctx.node) {
        all += 1;
        let group = GroupId(shard.id);
        let known = here.get(&group).zip(status.get(&group));
        have += usize::from(known.is_some_and(|(shard, raft)| {
            shard.leadership().leader.is_some() && shard.applied_index.applied() >= raft.commit
        }));
    }
    Some((have, all))
}
