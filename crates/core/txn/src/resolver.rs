//! Proposes Resolve on the leader of a participant.
//!
//! A Resolve that nobody waits for is held back briefly. It then shares an entry with others, and a
//! disk sync with the client's next Prepare, which would otherwise queue behind it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use quorate_proto::raft::v1::{Resolution, Resolve};
use quorate_proto::v1::Failure;
use quorate_raft::GroupId;
use quorate_state_machine::{LogTime, command};
use tokio::time::timeout;

use crate::batch::Batch;
use crate::environment::Replica;
use crate::node::{Node, QueuedResolution, accepted};

/// How long a Resolve is held back at most.
const LINGER: Duration = Duration::from_millis(1);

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
        (resolution, releasing)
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

/// Proposes the resolutions that a shard is holding back.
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

fn propose(node: &Arc<Node>, shard: GroupId, batch: Batch<QueuedResolution>) {
    let Batch { items, replies, .. } = batch;
    let replica = match node.leader(shard) {
        Ok((replica, _)) => replica,
        Err(failure) => return replies.send(&Err(failure)),
    };
    let (resolutions, releasing): (Vec<_>, Vec<_>) = items.into_iter().unzip();
    // A shard that was only read must pass the commit time too, or a later write could precede it.
    let after = resolutions.iter().fold(0, |after, it| it.commit_time.max(after));
    let ids: Vec<Bytes> = resolutions.iter().map(|it| it.id.clone()).collect();
    let resolving = node.resolving.claim(shard);
    let proposal = replica.propose(command::resolve(Resolve { resolutions }), LogTime(after));
    node.spawn(|node| async move {
        let result = accepted(shard, proposal).await;
        drop((releasing, resolving));
        for id in &ids {
            node.waits.wake_for(shard, id);
        }
        replies.send(&result);
    });
}
