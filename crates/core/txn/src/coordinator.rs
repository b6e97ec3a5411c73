//! Coordinates a transaction on the leader of its anchor: runs attempts until one is decided.

mod abort;
mod admission;
mod attempt;
mod decision;
mod prepare;
mod request;

use std::sync::Arc;

use quorate_proto::v1::Failure;
use quorate_state_machine::LogTime;
use quorate_state_machine::program::lock_set;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::ceiling;
use crate::event::{AbortCause, Event};
use crate::node::{BACKOFF, Node};
use abort::{Abort, Next, unknown};
use attempt::Attempt;
use request::Request;
pub use request::{Committed, Transaction};

pub(crate) async fn commit<G>(
    node: &Arc<Node>,
    mut transaction: Transaction,
    while_queued: impl FnOnce() -> G,
) -> Result<Committed, Failure> {
    let (shard, arrived_us) = (transaction.shard, node.env.now_us());
    limit_after(node, &mut transaction).await?;
    let locks = Arc::new(lock_set(&transaction.program, transaction.guards.fence.as_ref()));
    let turn = admission::wait_for_turn(node, &transaction, locks.clone(), while_queued).await?;
    let (reply, result) = oneshot::channel();
    // In its own task, an attempt is finished even if the caller goes away.
    node.spawn(|node| async move {
        let mut request = Request::new(transaction, locks, turn, arrived_us, reply);
        let result = coordinate(&node, &mut request).await;
        request.answer(result);
    });
    result.await.unwrap_or_else(|_| Err(unknown(shard, "the node stopped")))
}

async fn coordinate(node: &Arc<Node>, request: &mut Request) -> Result<Committed, Failure> {
    let deadline = request.prepare_deadline;
    let mut backoff = BACKOFF;
    let (mut previous, mut refusal) = (None, None);
    loop {
        let attempt = Attempt::begin(node, request)?;
        let Abort { cause, next } = match attempt.run(previous.as_ref(), refusal.take()).await {
            Ok(result) => return result,
            Err(abort) => abort,
        };
        let failure = match next {
            Next::Answer(result) => return *result,
            // An earlier request of the session may have committed, which only Decide can tell.
            Next::Refuse(found) if request.txn.session.is_some() => refusal.insert(found).failure(),
            Next::Refuse(found) => return Err(found.failure()),
            Next::Retry(failure) => {
                // After a conflict, the next attempt waits in the participant's queue instead.
                if cause != AbortCause::Conflict {
                    sleep_until(deadline.min(Instant::now() + backoff.next_delay())).await;
                }
                *failure
            }
        };
        if request.is_abandoned() {
            return Err(failure);
        }
        previous = Some(failure);
    }
}

/// Ignores a client's lower bound that is far ahead of the clocks, as a plain write does.
async fn limit_after(node: &Node, txn: &mut Transaction) -> Result<(), Failure> {
    let (replica, _) = node.leader(txn.shard)?;
    if let Ok(Err(_)) = timeout_at(txn.deadline, ceiling::reach(&*replica, txn.after)).await {
        node.env.observe(Event::AfterIgnored);
        txn.after = LogTime(0);
    }
    Ok(())
}
