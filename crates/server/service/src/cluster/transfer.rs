//! Operator-requested leader transfer. The request is forwarded to the current leader, and then to
//! the new leader, which responds.
//!
//! During a transfer the leader accepts no writes until the target takes over or an election
//! timeout passes. A transfer therefore starts only once the whole log has been sent to the target.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use quorate_multiraft::{Leadership, ReplicaHandle};
use quorate_proto::v1::{Failure, MapShard, Reason, TransferLeaderRequest, TransferLeaderResponse};
use quorate_raft::{GroupId, NodeId, ProgressKind, Replica, Status, Term, TransferError};
use quorate_router::context::RequestContext;
use quorate_router::forward::Forwarded;
use quorate_router::node_context::NodeContext;
use quorate_router::outcome::retry_after;
use quorate_router::peers::{self, Target};
use quorate_router::routing::{LEADER_TIMEOUT, LeaderLocation, no_leader, wait_for_change};
use quorate_state_machine::{Map, voters_of};
use tokio::time::{Instant, sleep, timeout_at};

/// The time that each hop reserves for its response, so that a failed transfer can report why.
const RESPONSE_MARGIN: Duration = Duration::from_millis(100);
/// How often a lagging target's progress is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long to keep waiting for a node's response after another has become leader. The node may
/// have made the transfer itself and be about to report it.
const RESPONSE_GRACE: Duration = Duration::from_millis(500);
/// The time allowed beyond an election timeout for learning the result of a transfer.
const END_MARGIN: Duration = Duration::from_millis(200);

/// Transfers a shard's leadership, and returns once the target is leader.
///
/// # Errors
/// BAD_REQUEST for an unknown shard or a target that is not a voter, NO_LEADER, or NOT_TRANSFERRED
/// if the target is unreachable, lags, or does not take over in time.
pub async fn transfer(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
    request: TransferLeaderRequest,
) -> Result<TransferLeaderResponse, Failure> {
    let margin = RESPONSE_MARGIN.min(context.remaining() / 10);
    let context = &RequestContext { deadline: context.deadline - margin, ..context.clone() };
    let map = node_ctx.map()?;
    let owner = group_of(&map, GroupId(request.shard))?;
    let target = target_of(&owner, request.to_node_id)?;
    let shard = node_ctx.engine.shards().get(GroupId(owner.id));
    let reaches_leader = |shard: &Arc<ReplicaHandle>| {
        let now = shard.leadership();
        !now.is_non_voter && (context.hops > 0 || !peers::is_cut_off(node_ctx, shard, now))
    };
    let Some(shard) = shard.filter(reaches_leader) else {
        return peers::call(node_ctx, context, Target::Replica(&owner), &request)
            .await
            .into_result();
    };
    let me = node_ctx.node;
    let mut leader_deadline = context.deadline.min(context.started + LEADER_TIMEOUT);
    let mut handed_over = false;
    let mut leadership = shard.watch_leadership();
    loop {
        let now = *leadership.borrow_and_update();
        let (location, cause) = match now.leader {
            Some(leader) if leader == me && !now.is_leader => {
                (LeaderLocation::LocalNotReady, "its leader has just been elected".to_owned())
            }
            Some(leader) if leader == me && target.node == me => {
                node_ctx.pinned_leaders.pin(shard.group, now.term);
                return Ok(led_by(me, now.term));
            }
            Some(leader) if leader == me => {
                hand_over(node_ctx, context, &shard, target, now.term).await?;
                handed_over = true;
                leader_deadline = context.deadline.min(Instant::now() + LEADER_TIMEOUT);
                continue;
            }
            Some(leader) => {
                // Forward even to the target, so that it pins the leadership.
                let seen = handed_over && leader == target.node;
                match forward_unless_replaced(node_ctx, context, leader, &request, &shard).await {
                    Some(Forwarded::Ok(response)) => return Ok(response),
                    Some(_) if seen => return Ok(led_by(leader, now.term)),
                    Some(Forwarded::Failed(failure) | Forwarded::Lost(failure)) => {
                        return Err(failure);
                    }
                    Some(Forwarded::NotSent(failure)) => {
                        (LeaderLocation::Remote(leader), failure.message)
                    }
                    None => continue,
                }
            }
            None => (LeaderLocation::Unknown, "it has no known leader".to_owned()),
        };
        wait_for_change(&mut leadership, location, leader_deadline).await;
        if Instant::now() >= leader_deadline {
            return Err(no_leader(&shard, &cause));
        }
    }
}

fn led_by(node: NodeId, term: Term) -> TransferLeaderResponse {
    TransferLeaderResponse { leader_node_id: node.0, term: term.0 }
}

fn bad_request(field: &str, message: String) -> Failure {
    Failure { field: field.to_owned(), ..Failure::of(Reason::BadRequest, message) }
}

fn not_transferred(shard: GroupId, message: String) -> Failure {
    let failure = Failure { shard: shard.0, ..Failure::of(Reason::NotTransferred, message) };
    retry_after(failure, 500)
}

/// Looks up a shard in the map. Shard 0 is the meta group.
fn group_of(map: &Map, group: GroupId) -> Result<MapShard, Failure> {
    let GroupId(shard) = group;
    if group == GroupId::META {
        let replicas = map.proto().meta_replicas.clone();
        return Ok(MapShard { replicas, ..MapShard::default() });
    }
    map.shard(group).cloned().ok_or_else(|| {
        if !map.proto().children_of(shard).is_empty() {
            let message = format!("shard {shard} has been split or merged; see `kvctl shards`");
            return bad_request("shard", message);
        }
        let ids = || map.proto().all_shards().map(|shard| shard.id);
        let (first, last) = (ids().min().unwrap_or_default(), ids().max().unwrap_or_default());
        let message = format!(
            "there is no shard {shard}: the shards are {first} to {last}, and 0 is the meta group"
        );
        bad_request("shard", message)
    })
}

/// Finds the voter on `node`, or the preferred leader if `node` is 0.
fn target_of(owner: &MapShard, node: u64) -> Result<Replica, Failure> {
    let voters = voters_of(&owner.replicas);
    let found = match node {
        0 => voters.first(),
        node => voters.iter().find(|replica| replica.node.0 == node),
    };
    found.copied().ok_or_else(|| {
        let nodes: Vec<String> = voters.iter().map(|r| r.node.0.to_string()).collect();
        let message = format!(
            "node {node} holds no replica of shard {} that votes; nodes {} do",
            owner.id,
            nodes.join(", ")
        );
        bad_request("to_node_id", message)
    })
}

/// Forwards the request to the leader. Returns `None` if it is replaced without responding, as a
/// paused node would be.
async fn forward_unless_replaced(
    node_ctx: &NodeContext,
    context: &RequestContext,
    leader: NodeId,
    request: &TransferLeaderRequest,
    shard: &ReplicaHandle,
) -> Option<Forwarded<TransferLeaderResponse>> {
    let mut leadership = shard.watch_leadership();
    let replaced = async {
        let other = |now: &Leadership| now.leader.is_some_and(|node| node != leader);
        if leadership.wait_for(other).await.is_err() {
            // The local replica is gone, so no change of leader will be seen.
            pending::<()>().await;
        }
        sleep(RESPONSE_GRACE).await;
    };
    tokio::select! {
        biased;
        passed = peers::call(node_ctx, context, Target::Node(leader), request) => Some(passed),
        () = replaced => None,
    }
}

/// Transfers the leadership that this node holds in `term`. Returns once it has stepped down; the
/// new leader need not be the target.
async fn hand_over(
    node_ctx: &NodeContext,
    context: &RequestContext,
    shard: &ReplicaHandle,
    target: Replica,
    term: Term,
) -> Result<(), Failure> {
    let (group, to) = (shard.group, target.node.0);
    let failed = |message: String| Err(not_transferred(group, message));
    let Ok(_permit) =
        timeout_at(context.deadline, node_ctx.pinned_leaders.permits.take(None, 1)).await
    else {
        return failed(format!("node {} has too many transfers in progress", node_ctx.node.0));
    };
    let silent_until = context.deadline.min(Instant::now() + LEADER_TIMEOUT);
    let mut leadership = shard.watch_leadership();
    while leads(*leadership.borrow_and_update(), node_ctx.node, term) {
        let status = node_ctx.engine.status().await;
        let status = status.iter().find(|(id, _)| *id == group);
        let (until, reason) = match status.and_then(|(_, status)| blocker(status, group, target)) {
            None => match node_ctx.engine.transfer(group, target.id).await {
                Ok(Ok(())) => {
                    return wait_for_step_down(node_ctx, context, shard, target, term).await;
                }
                Ok(Err(TransferError::NotVoter(_))) => {
                    let message = format!("node {to} has no vote in shard {}", group.0);
                    return Err(bad_request("to_node_id", message));
                }
                // This node has just lost the leadership, or is shutting down.
                Ok(Err(TransferError::NotLeader { .. } | TransferError::AlreadyLeader(_)))
                | Err(_) => (context.deadline, "the leader has just changed".to_owned()),
            },
            Some(TransferBlocker::Unreachable) => {
                let message = format!("node {to} does not answer node {}", node_ctx.node.0);
                (silent_until, message)
            }
            Some(TransferBlocker::Lagging(message)) => (context.deadline, message),
        };
        if Instant::now() >= until {
            return failed(still_led(&reason, node_ctx, shard));
        }
        let next_poll = until.min(Instant::now() + POLL_INTERVAL);
        // The loop checks again in either case.
        let _ = timeout_at(next_poll, leadership.changed()).await;
    }
    Ok(())
}

fn leads(now: Leadership, node: NodeId, term: Term) -> bool {
    now.term == term && now.leader == Some(node)
}

/// Waits for this node to step down after a transfer has started.
async fn wait_for_step_down(
    node_ctx: &NodeContext,
    context: &RequestContext,
    shard: &ReplicaHandle,
    target: Replica,
    term: Term,
) -> Result<(), Failure> {
    let started = Instant::now();
    let until = context.deadline.min(started + node_ctx.config.election_min + END_MARGIN);
    let mut leadership = shard.watch_leadership();
    let left = leadership.wait_for(|now| !leads(*now, node_ctx.node, term));
    if timeout_at(until, left).await.is_ok() {
        return Ok(());
    }
    let took = started.elapsed().as_millis();
    let reason = format!("node {} did not take over within {took} ms", target.node.0);
    Err(not_transferred(shard.group, still_led(&reason, node_ctx, shard)))
}

fn still_led(why: &str, node_ctx: &NodeContext, shard: &ReplicaHandle) -> String {
    format!("{why}; node {} still leads shard {}", node_ctx.node.0, shard.group.0)
}

/// Why a transfer cannot start yet.
#[derive(Debug, PartialEq, Eq)]
enum TransferBlocker {
    /// The target has not responded within an election timeout.
    Unreachable,
    /// The target needs a snapshot, or entries that have not been sent.
    Lagging(String),
}

/// Why the target could not take over immediately. The Raft core rejects an unknown target.
fn blocker(status: &Status, group: GroupId, target: Replica) -> Option<TransferBlocker> {
    let other = status.progress.iter().find(|other| other.replica == target.id)?;
    let (node, shard) = (target.node.0, group.0);
    if !other.active {
        return Some(TransferBlocker::Unreachable);
    }
    if other.state == ProgressKind::Snapshot {
        return Some(TransferBlocker::Lagging(format!(
            "node {node} is receiving a snapshot of shard {shard}"
        )));
    }
    let lacks = status.last.index.0.saturating_sub(other.matched.0);
    let all_sent = other.state == ProgressKind::Replicate && other.next > status.last.index;
    match all_sent || lacks == 0 {
        true => None,
        false => Some(TransferBlocker::Lagging(format!(
            "node {node} lacks {lacks} entries of shard {shard}"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use quorate_raft::{Index, LogId, ProgressStatus, ReplicaId, RoleKind};

    use quorate_proto::v1::MapReplica;

    use super::*;

    #[test]
    fn only_a_voter_gets_the_leadership() {
        let replica =
            |id, role| MapReplica { replica_id: id, node_id: id, role, ..Default::default() };
        let replicas = vec![replica(1, 1), replica(2, 0), replica(3, 0)];
        let owner = MapShard { id: 7, replicas, ..MapShard::default() };
        let target = |node| target_of(&owner, node).map(|replica| replica.node.0);
        assert_eq!((target(0).ok(), target(3).ok()), (Some(2), Some(3)));
        let refused = target(1).expect_err("a learner");
        let expected = "node 1 holds no replica of shard 7 that votes; nodes 2, 3 do";
        assert_eq!(refused.message, expected);
    }

    #[test]
    fn a_transfer_waits_for_what_the_target_lacks() {
        let target = Replica { id: ReplicaId(7), node: NodeId(3) };
        let at = |index| LogId { term: Term(2), index: Index(index) };
        let lacks = |active, state, matched, next| {
            let progress = ProgressStatus {
                replica: target.id,
                state,
                matched: Index(matched),
                next: Index(next),
                inflight: 0,
                active,
            };
            let status = Status {
                term: Term(2),
                role: RoleKind::Leader,
                leader: None,
                commit: Index(90),
                applied: Index(90),
                persisted: Index(90),
                last: at(100),
                base: at(0),
                log_bytes: 0,
                transferring: None,
                installing: false,
                progress: vec![progress],
            };
            blocker(&status, GroupId(4), target)
        };
        let entries = |text: &str| Some(TransferBlocker::Lagging(text.to_owned()));
        use ProgressKind::{Probe, Replicate, Snapshot};
        assert_eq!(lacks(true, Replicate, 80, 101), None, "all is on its way");
        assert_eq!(lacks(true, Probe, 100, 101), None);
        assert_eq!(lacks(false, Replicate, 100, 101), Some(TransferBlocker::Unreachable));
        let behind = "node 3 lacks 20 entries of shard 4";
        assert_eq!(lacks(true, Replicate, 80, 95), entries(behind));
        assert_eq!(lacks(true, Probe, 80, 101), entries(behind));
        let installs = "node 3 is receiving a snapshot of shard 4";
        assert_eq!(lacks(true, Snapshot, 80, 101), entries(installs));
    }
}
