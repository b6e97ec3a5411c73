//! Decides when a starting node becomes ready.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_auth::Authorizer;
use quorate_proto::v1::NodePhase;
use quorate_proto::version::MARK_LEVEL;
use quorate_raft::{GroupId, Term};
use quorate_router::history_mark::needs_run;
use quorate_router::node_context::NodeContext;
use tracing::info;

/// Interval at which a starting node checks whether it is ready.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The interval grows to this during a slow start, which may be short of CPU.
const READY_POLL_INTERVAL_MAX: Duration = Duration::from_millis(250);
/// A node is ready after this time even if some shards have no leader.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

/// How long another node gets to start a run after its election in the meta group.
const RUN_DELAY: Duration = Duration::from_millis(250);

/// Waits until the node has caught up once with every shard that has a leader, then makes it ready.
pub async fn become_ready(node_ctx: Arc<NodeContext>, authorizer: Arc<Authorizer>) {
    let started = Instant::now();
    let mut reports = 0;
    // The shards must also serve without the meta group.
    let run_timeout = CATCH_UP_TIMEOUT.min(node_ctx.config.election_max * 2);
    let mut run = RunWait::new(&node_ctx);
    while !matches!(node_ctx.lifecycle.phase(), NodePhase::Draining | NodePhase::StorageFailed) {
        let awaits_run = started.elapsed() < run_timeout && run.is_pending(&node_ctx);
        let waiting = match count_current(&node_ctx).await {
            _ if !node_ctx.lifecycle.is_member() => node_ctx.lifecycle.detail(),
            None => "the cluster map is not known yet".to_owned(),
            Some(_) if !authorizer.is_confirmed() && started.elapsed() < CATCH_UP_TIMEOUT => {
                "the meta group has not confirmed users and roles yet".to_owned()
            }
            Some((have, all)) if have == all && awaits_run => {
                "the meta group has not recorded this start yet".to_owned()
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
        let pause = (started.elapsed() / 25).clamp(READY_POLL_INTERVAL, READY_POLL_INTERVAL_MAX);
        tokio::time::sleep(pause).await;
    }
}

/// The wait for the run that follows a restart of all nodes. Until then, positions get the history
/// mark from before the restart, which a copy of the stopped directories also has.
struct RunWait {
    /// The history mark and the meta group's term at this node's start.
    mark: u64,
    term: Option<Term>,
    leader_known: Option<Instant>,
}

impl RunWait {
    fn new(node_ctx: &NodeContext) -> Self {
        let term = node_ctx.engine.shards().get(GroupId::META).map(|meta| meta.leadership().term);
        Self { mark: node_ctx.map.history_mark(), term, leader_known: None }
    }

    fn is_pending(&mut self, node_ctx: &NodeContext) -> bool {
        let (Some(map), Some(meta)) =
            (node_ctx.map.get(), node_ctx.engine.shards().get(GroupId::META))
        else {
            return false;
        };
        if map.cluster_version() < MARK_LEVEL || map.proto().history_mark() != self.mark {
            return false;
        }
        let leadership = meta.leadership();
        match leadership.leader {
            None => true,
            Some(leader) if leader == node_ctx.node => needs_run(node_ctx, map.proto()),
            // A leader that has led before starts no run.
            Some(_) => {
                self.term != Some(leadership.term)
                    && self.leader_known.get_or_insert_with(Instant::now).elapsed() < RUN_DELAY
            }
        }
    }
}

/// Returns how many assigned shards know a leader and have applied their commit index, and how many
/// are assigned. Excludes the meta group. Returns `None` if there is no map yet.
async fn count_current(node_ctx: &NodeContext) -> Option<(usize, usize)> {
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
