//! Sends the outcomes of attempts to their participants, and forgets delivered decisions.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use quorate_proto::raft::v1::{Resolution, Resolve, ResolveShardRequest, Tick, TxnWrite};
use quorate_proto::v1::Failure;
use quorate_raft::GroupId;
use quorate_state_machine::{Decision, LogTime, command};
use tokio::task::yield_now;
use tokio::time::sleep;

use crate::batch::{Batch, Completion};
use crate::event::Event;
use crate::node::{BACKOFF, Node, accepted, timed};
use crate::routing;

/// How long delivered decisions are collected for one Tick. For as long again, the Tick waits to
/// share a disk sync with a Decide.
const FORGET_DELAY: Duration = Duration::from_millis(50);

/// Tells a participant, once, that an attempt was aborted. Recovery covers a lost message.
pub(crate) fn abort(node: &Arc<Node>, shard: GroupId, id: Bytes) {
    enqueue(node, shard, Resolution { id, ..Resolution::default() });
}

/// Delivers and then forgets a decision of `shard`, for as long as this node leads it. Does nothing
/// if that is already in progress.
pub(crate) fn start(node: &Arc<Node>, shard: GroupId, id: &Bytes) {
    let Some(claim) = node.delivering.claim((shard, id.clone())) else { return };
    let id = id.clone();
    node.spawn(|node| async move {
        let _claim = claim;
        let (mut resolved, mut backoff) = (BTreeSet::new(), BACKOFF);
        while let Some(decision) = stored_decision(&node, shard, &id) {
            let finished = async {
                deliver(&node, &decision, &mut resolved).await?;
                node.env.observe(Event::Resolved);
                forget(&node, shard, id.clone()).wait().await
            };
            match finished.await {
                Ok(()) => return,
                Err(failure) => node.env.report(shard, &failure),
            }
            sleep(backoff.next_delay()).await;
        }
    });
}

fn stored_decision(node: &Node, shard: GroupId, id: &[u8]) -> Option<Arc<Decision>> {
    let (replica, _) = node.leader(shard).ok()?;
    replica.watermark().decisions.get(id).cloned()
}

/// Succeeds when every owner in one version of the map has applied the decision. A stale map is
/// harmless, because the shards that it wrongly names are sealed and reject Resolve.
async fn deliver(
    node: &Arc<Node>,
    decision: &Decision,
    resolved: &mut BTreeSet<GroupId>,
) -> Result<(), Failure> {
    let Decision { attempt, commit_time, .. } = decision;
    let mut calls = Vec::new();
    for (shard, writes) in writes_by_owner(node, decision).await? {
        // Decide has resolved its own shard.
        if shard != GroupId(attempt.coordinator_shard) && !resolved.contains(&shard) {
            let resolution =
                Resolution { id: attempt.id.clone(), commit_time: commit_time.0, writes };
            calls.push((shard, enqueue(node, shard, resolution)));
        }
    }
    let mut result = Ok(());
    for (shard, call) in calls {
        match call.wait().await {
            Ok(()) => {
                resolved.insert(shard);
                node.env.observe(Event::ShardResolved);
            }
            Err(failure) => result = Err(failure),
        }
    }
    result
}

/// Returns every owner of the decision's locks, including those with nothing to write.
async fn writes_by_owner(
    node: &Node,
    decision: &Decision,
) -> Result<BTreeMap<GroupId, Vec<TxnWrite>>, Failure> {
    let (keyspace, mut map) = (decision.attempt.keyspace, node.env.map());
    let mut locks = Cow::Borrowed(&decision.locks);
    if routing::may_omit_shards(&map, keyspace, &locks)
        || locks.keys.iter().any(|lock| routing::is_unowned(&map, keyspace, &lock.key))
    {
        map = timed(GroupId::META, node.env.current_map()).await?;
        locks.to_mut().keys.retain(|lock| !routing::is_unowned(&map, keyspace, &lock.key));
    }
    let owners = routing::participants(&map, keyspace, &locks)?;
    let mut writes: BTreeMap<_, _> = owners.into_keys().map(|shard| (shard, Vec::new())).collect();
    for write in &decision.writes {
        if let Some(owner) = map.proto().shard_in(keyspace, &write.key) {
            writes.entry(GroupId(owner.id)).or_default().push(write.clone());
        }
    }
    Ok(writes)
}

fn enqueue(node: &Arc<Node>, shard: GroupId, resolution: Resolution) -> Completion {
    let bytes = resolution.encoded_len();
    let added = node.to_send.add(shard, [resolution], bytes);
    if let Some(full) = added.full {
        node.spawn(|node| send(node, shard, full));
    }
    if added.is_first {
        node.spawn(|node| async move {
            // Lets the decisions that were applied together share the RPC.
            yield_now().await;
            if let Some(batch) = node.to_send.take(shard) {
                send(node, shard, batch).await;
            }
        });
    }
    added.completion
}

async fn send(node: Arc<Node>, shard: GroupId, batch: Batch<Resolution>) {
    let request =
        ResolveShardRequest { shard: shard.0, resolve: Some(Resolve { resolutions: batch.items }) };
    let response = timed(shard, node.env.resolve_shard(request)).await;
    batch.replies.send(&response.and_then(|response| response.failure.map_or(Ok(()), Err)));
}

fn forget(node: &Arc<Node>, shard: GroupId, id: Bytes) -> Completion {
    let bytes = id.len();
    let added = node.to_forget.add(shard, [id], bytes);
    if let Some(full) = added.full {
        propose_tick(node, shard, full);
    }
    if added.is_first {
        node.spawn(|node| async move {
            sleep(2 * FORGET_DELAY).await;
            if let Some(batch) = node.to_forget.take_if_older(shard, 2 * FORGET_DELAY) {
                propose_tick(&node, shard, batch);
            }
        });
    }
    added.completion
}

/// Proposes a due Tick beside another entry of the shard.
pub(crate) fn forget_if_due(node: &Arc<Node>, shard: GroupId) {
    if let Some(batch) = node.to_forget.take_if_older(shard, FORGET_DELAY) {
        propose_tick(node, shard, batch);
    }
}

fn propose_tick(node: &Arc<Node>, shard: GroupId, batch: Batch<Bytes>) {
    let Batch { items: forget, replies, .. } = batch;
    match node.leader(shard) {
        Ok((replica, _)) => {
            let tick = command::tick(Tick { forget, ..Tick::default() }, 0);
            let proposal = replica.propose(tick, LogTime(0));
            node.spawn(
                |_| async move { replies.send(&accepted(shard, timed(shard, proposal).await)) },
            );
        }
        Err(failure) => replies.send(&Err(failure)),
    }
}
