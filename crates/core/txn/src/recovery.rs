//! Finishes the attempts of lost coordinators. Timers decide when to ask about an attempt, but
//! never what the answer is.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_proto::raft::v1::{GetOutcomeRequest, Resolution, TxnAttempt};
use quorate_proto::v1::Failure;
use quorate_raft::GroupId;
use quorate_state_machine::Watermark;
use tokio::time::{Instant, sleep, timeout};

use crate::event::Event;
use crate::node::{Node, timed};
use crate::{barrier, delivery, proposer, routing};

/// How long a leader watches an intent before it asks for the outcome.
const RECOVERY_AGE: Duration = Duration::from_millis(200);

/// How often a leader examines its intents and decisions, while it has any.
const SWEEP_INTERVAL: Duration = Duration::from_millis(50);

/// The least pause before asking about a pending attempt again.
const PENDING_PAUSE: Duration = Duration::from_millis(75);

/// Returns how an attempt ended, if the local replica of `shard` can prove that it has.
pub(crate) fn outcome(node: &Node, shard: GroupId, attempt: &TxnAttempt) -> Option<Resolution> {
    // The order matters: an attempt leaves the running set after its decision is in the watermark.
    let is_running = node.running.lock().contains(&attempt.id);
    let replica = node.env.replica(shard)?;
    let span = replica.ownership().span;
    if span.keyspace() != attempt.keyspace || !span.contains(&attempt.anchor) {
        return None;
    }
    let coordinator = (GroupId(attempt.coordinator_shard), attempt.coordinator_term);
    let is_coordinator = replica.leader_term().is_some_and(|term| (shard, term) == coordinator);
    let watermark = replica.watermark();
    let id = attempt.id.clone();
    if let Some(decision) = watermark.decisions.get(&id) {
        let writes = decision.writes.clone();
        return Some(Resolution { id, commit_time: decision.commit_time.0, writes });
    }
    // A later term, or a child with its greater id, has every entry of the coordinator's term that
    // will ever commit.
    let is_over = (shard, watermark.term) > coordinator || (is_coordinator && !is_running);
    is_over.then(|| Resolution { id, ..Resolution::default() })
}

/// Starts the shard's recovery task, if it needs one and has none.
pub(crate) fn sweep(node: &Arc<Node>, shard: GroupId) {
    if node.sweeping.contains(&shard) || unfinished(node, shard).is_none() {
        return;
    }
    let Some(claim) = node.sweeping.claim(shard) else { return };
    node.spawn(|node| async move {
        sweep_until_finished(&node, shard).await;
        drop(claim);
        // A call just before the drop would have been ignored.
        sweep(&node, shard);
    });
}

/// Returns the watermark, if this node leads the shard and it has intents or decisions.
fn unfinished(node: &Node, shard: GroupId) -> Option<Watermark> {
    let watermark = node.leader(shard).ok()?.0.watermark();
    (!watermark.intents.is_empty() || !watermark.decisions.is_empty()).then_some(watermark)
}

async fn sweep_until_finished(node: &Arc<Node>, shard: GroupId) {
    // Log time can stall or jump, so ages come from the monotonic clock.
    let mut first_seen = BTreeMap::new();
    while let Some(watermark) = unfinished(node, shard) {
        for decision in watermark.decisions.iter() {
            delivery::start(node, shard, &decision.attempt.id);
        }
        let now = Instant::now();
        for holder in watermark.intents.iter() {
            let age_max = if holder.is_cut() { barrier::LIFETIME } else { RECOVERY_AGE };
            if now - *first_seen.entry(holder.attempt.id.clone()).or_insert(now) >= age_max {
                start_recovery(node, shard, holder.attempt.clone());
            }
        }
        first_seen.retain(|id, _| watermark.intents.contains(id));
        drop(watermark);
        sleep(SWEEP_INTERVAL).await;
    }
}

fn start_recovery(node: &Arc<Node>, shard: GroupId, attempt: TxnAttempt) {
    let Some(claim) = node.recovering.claim((shard, attempt.id.clone())) else { return };
    node.spawn(|node| async move {
        let _claim = claim;
        match recover(&node, shard, attempt).await {
            Ok(true) => return,
            Ok(false) => {}
            Err(failure) => node.env.report(shard, &failure),
        }
        sleep(PENDING_PAUSE).await;
    });
}

/// Asks for an attempt's outcome and resolves its intents. Returns `false` if they remain.
async fn recover(node: &Arc<Node>, shard: GroupId, attempt: TxnAttempt) -> Result<bool, Failure> {
    if attempt.anchor.is_empty() {
        // A strict cut has no outcome.
        let abort = Resolution { id: attempt.id, ..Resolution::default() };
        return proposer::resolve(node, shard, vec![abort]).await.map(|()| true);
    }
    let Some(mut resolution) = find_outcome(node, attempt).await? else { return Ok(false) };
    node.env.observe(Event::OutcomeLearned { committed: resolution.commit_time != 0 });
    let Some(replica) = node.env.replica(shard) else { return Ok(false) };
    let span = replica.ownership().span;
    drop(replica);
    resolution.writes.retain(|write| span.contains(&write.key));
    proposer::resolve(node, shard, vec![resolution]).await.map(|()| true)
}

async fn find_outcome(node: &Node, attempt: TxnAttempt) -> Result<Option<Resolution>, Failure> {
    let (keyspace, mut map) = (attempt.keyspace, node.env.map());
    if routing::is_unowned(&map, keyspace, &attempt.anchor) {
        map = timed(GroupId::META, node.env.current_map()).await?;
        if routing::is_unowned(&map, keyspace, &attempt.anchor) {
            return Ok(Some(Resolution { id: attempt.id, ..Resolution::default() }));
        }
    }
    let Some(owner) = map.proto().shard_in(keyspace, &attempt.anchor) else { return Ok(None) };
    match outcome(node, GroupId(owner.id), &attempt) {
        Some(resolution) => Ok(Some(resolution)),
        None => ask(node, GroupId(owner.id), attempt).await,
    }
}

/// Asks the leader of the anchor's shard. A paused leader never answers, so the question is asked
/// again meanwhile, to reach its successor as soon as there is one.
async fn ask(
    node: &Node,
    shard: GroupId,
    attempt: TxnAttempt,
) -> Result<Option<Resolution>, Failure> {
    let request = GetOutcomeRequest { shard: shard.0, attempt: Some(attempt) };
    let repeated = async {
        sleep(RECOVERY_AGE).await;
        loop {
            if let Ok(response) = timeout(RECOVERY_AGE, node.env.get_outcome(request.clone())).await
            {
                return response;
            }
        }
    };
    let response = tokio::select! {
        biased;
        response = timed(shard, node.env.get_outcome(request.clone())) => response,
        response = repeated => response,
    };
    Ok(response?.resolution)
}
