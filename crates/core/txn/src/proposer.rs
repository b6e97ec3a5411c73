//! Proposes Resolves and Prepares on the leader of a participant, so that they share entries.
//!
//! A Prepare waits only for the steps that arrived with it. A Resolve that nobody waits for is held
//! back briefly. It then shares a disk sync with the client's next Prepare, which would otherwise
//! queue behind it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use quorate_proto::raft::v1::{Prepare, Resolution, Resolve, TxnSteps};
use quorate_proto::v1::{Failure, Reason};
use quorate_raft::GroupId;
use quorate_state_machine::{CommandResponse, LogTime, command};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::batch::{Added, Batch};
use crate::environment::{Applied, Replica};
use crate::node::{Node, Step, accepted, shard_failure, timed};

/// How long a Resolve is held back at most.
const LINGER: Duration = Duration::from_millis(1);

/// Proposes a Prepare behind the resolutions that the shard is holding back. A failure may mean
/// that it is still applied.
pub(crate) async fn prepare(
    node: &Arc<Node>,
    shard: GroupId,
    prepare: Prepare,
    after: LogTime,
) -> Result<Applied, Failure> {
    let (bytes, (reply, applied)) = (prepare.encoded_len(), oneshot::channel());
    let Added { full, .. } =
        node.to_propose.add(shard, [Step::Prepare(prepare, after, reply)], bytes);
    if let Some(full) = full {
        propose(node, shard, full);
    }
    if let Some(claim) = node.flushing.claim(shard) {
        // The task runs once the current one has started the other steps of its message.
        node.spawn(|node| async move {
            drop(claim);
            flush(&node, shard);
            flush_idle(&node);
        });
    }
    let dropped = |_| Err(shard_failure(Reason::NoLeader, shard, "did not propose the Prepare"));
    applied.await.unwrap_or_else(dropped)
}

/// Resolves attempts in a shard that this node leads. Success means that the commits among them
/// are applied. Aborts are best effort, because recovery repeats them.
pub(crate) async fn resolve(
    node: &Arc<Node>,
    shard: GroupId,
    mut resolutions: Vec<Resolution>,
) -> Result<(), Failure> {
    let (replica, _) = node.leader(shard)?;
    resolutions.retain(|it| it.commit_time != 0 || note_abort(node, &*replica, shard, &it.id));
    if resolutions.is_empty() {
        return Ok(());
    }
    let ids: Vec<Bytes> = resolutions.iter().map(|it| it.id.clone()).collect();
    let bytes = resolutions.iter().map(Message::encoded_len).sum();
    let items = resolutions.into_iter().map(|resolution| {
        let releasing = node.releasing.claim((shard, resolution.id.clone()));
        Step::Resolve(resolution, releasing)
    });
    let added = node.to_propose.add(shard, items, bytes);
    if let Some(full) = added.full {
        propose(node, shard, full);
    }
    if added.is_first {
        node.spawn(|node| async move {
            let _ = timeout(LINGER, node.waits.until_plain_waiter(shard)).await;
            flush(&node, shard);
        });
    }
    for id in &ids {
        node.waits.wake_for(shard, id);
    }
    added.completion.wait().await
}

/// Ends the waiting Prepare of an aborted attempt. Returns whether there are intents to remove.
fn note_abort(node: &Node, replica: &dyn Replica, shard: GroupId, id: &Bytes) -> bool {
    node.aborted.lock().insert(id);
    // A Prepare leaves the queue after its intents appear, so this order cannot miss both.
    let holds = node.waits.is_proposed(shard, id) || replica.watermark().intents.contains(id);
    if !holds {
        node.waits.wake_for(shard, id);
    }
    holds
}

/// Proposes the steps that a shard is holding back.
pub(crate) fn flush(node: &Arc<Node>, shard: GroupId) {
    if let Some(batch) = node.to_propose.take(shard) {
        propose(node, shard, batch);
    }
}

/// Flushes every shard that has no Resolve in flight. Busy shards keep collecting.
pub(crate) fn flush_idle(node: &Arc<Node>) {
    for shard in node.to_propose.shards() {
        if !node.resolving.contains(&shard) {
            flush(node, shard);
        }
    }
}

fn propose(node: &Arc<Node>, shard: GroupId, batch: Batch<Step>) {
    let Batch { items, replies, .. } = batch;
    let replica = match node.leader(shard) {
        Ok((replica, _)) => replica,
        Err(failure) => return replies.send(&Err(failure)),
    };
    let (mut resolutions, mut releasing, mut prepares) = (Vec::new(), Vec::new(), Vec::new());
    for step in items {
        match step {
            Step::Resolve(resolution, claim) => {
                resolutions.push(resolution);
                releasing.push(claim);
            }
            // Its abort may be among the resolutions, which are applied first.
            Step::Prepare(prepare, ..) if is_aborted(node, &prepare) => {}
            Step::Prepare(prepare, after, reply) => prepares.push((prepare, after, reply)),
        }
    }
    // A shard that was only read must pass the commit time too, or a later write could precede it.
    let after = resolutions.iter().fold(0, |after, it| it.commit_time.max(after));
    let ids: Vec<Bytes> = resolutions.iter().map(|it| it.id.clone()).collect();
    let resolving = (!ids.is_empty()).then(|| node.resolving.claim(shard));
    let resolve = (!ids.is_empty()).then_some(Resolve { resolutions });

    let mut waiting = Vec::new();
    let shared = if !prepares.is_empty() && replica.shares_entries() {
        let (mut steps, mut after) = (TxnSteps { resolve, prepares: Vec::new() }, LogTime(after));
        for (prepare, own_after, reply) in prepares.drain(..) {
            after = after.max(own_after);
            steps.prepares.push(prepare);
            waiting.push(reply);
        }
        Some(replica.propose(command::steps(steps), after))
    } else {
        resolve.map(|resolve| replica.propose(command::resolve(resolve), LogTime(after)))
    };
    for (prepare, after, reply) in prepares {
        let proposal = replica.propose(command::prepare(prepare), after);
        node.spawn(|_| async move { drop(reply.send(timed(shard, proposal).await)) });
    }
    let Some(proposal) = shared else { return };
    node.spawn(|node| async move {
        let applied = timed(shard, proposal).await;
        drop((releasing, resolving));
        for id in &ids {
            node.waits.wake_for(shard, id);
        }
        for (at, reply) in waiting.into_iter().enumerate() {
            // The caller may have given up.
            let _ = reply.send(applied.as_ref().map(|it| part_of(it, at)).map_err(Failure::clone));
        }
        replies.send(&accepted(shard, applied));
    });
}

fn is_aborted(node: &Node, prepare: &Prepare) -> bool {
    prepare.attempt.as_ref().is_some_and(|attempt| node.aborted.lock().contains(&attempt.id))
}

/// Returns the result of one Prepare in a shared entry. A rejection of the entry applies to all.
fn part_of(entry: &Applied, at: usize) -> Applied {
    let response = match &entry.response {
        CommandResponse::Steps(responses) => responses[at].clone(),
        rejection => rejection.clone(),
    };
    Applied { response, ..*entry }
}
