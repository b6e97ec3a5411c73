//! Runs a round, which asks every open writer of a shard for its heads.

use std::collections::BTreeMap;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use quorate_crdt::replica::{Round, Step};
use quorate_crdt::{Command, Dot};
use quorate_multiraft::{ReadGrant, ReadIndexRequest};
use quorate_proto::v1::Failure;
use quorate_raft::GroupId;
use quorate_router::context::read_timeout;
use quorate_router::routing::not_led;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout_at};

use crate::backoff::BACKOFF;
use crate::context::EventualContext;
use crate::peers;
use crate::writer::Writer;

/// Returns the commands that conclude the round, or what it was waiting for at the deadline.
pub(crate) async fn run(
    ctx: &EventualContext,
    writer: &Writer,
    mut round: Round,
    deadline: Instant,
) -> Result<Vec<Command>, Failure> {
    let shard = writer.shard;
    loop {
        let changed = writer.changed();
        match round.next(&writer.replica) {
            Step::Ask { writers, min_index } => {
                let mut pending = BTreeMap::from_iter(writers);
                let asked = ask(ctx, writer, &mut round, &mut pending, min_index);
                let asked = timeout_at(deadline, asked).await;
                asked.map_err(|_| peers::silent(shard, pending.into_values()))?;
            }
            Step::ReadIndex => {
                let index = timeout_at(deadline, apply_read_index(ctx, writer)).await;
                round.confirm(index.map_err(|_| not_led(shard))?);
            }
            Step::Wait => {
                let late =
                    |_| Failure { shard: shard.0, ..read_timeout("the updates of other writers") };
                timeout_at(deadline, changed).await.map_err(late)?;
            }
            Step::Done(commands) => return Ok(commands),
        }
    }
}

/// Records the heads of the `pending` writers, until all have responded or one has closed.
async fn ask(
    ctx: &EventualContext,
    writer: &Writer,
    round: &mut Round,
    pending: &mut BTreeMap<u64, u64>,
    min_index: u64,
) {
    let mut responses = FuturesUnordered::new();
    for (&id, &node) in &*pending {
        responses.push(async move { (id, heads(ctx, node, writer.shard, id, min_index).await) });
    }
    while !pending.is_empty() {
        let closed = writer.wait_until(|it| pending.keys().any(|id| !it.ledger().is_open(*id)));
        let (id, heads) = tokio::select! {
            Some(response) = responses.next() => response,
            () = closed => return,
        };
        pending.remove(&id);
        round.record(id, heads);
    }
}

async fn heads(
    ctx: &EventualContext,
    node: u64,
    shard: GroupId,
    id: u64,
    min_index: u64,
) -> Vec<Dot> {
    let mut backoff = BACKOFF;
    loop {
        if let Ok(heads) = peers::heads(ctx, node, shard, id, min_index).await {
            return heads;
        }
        sleep(backoff.next_delay()).await;
    }
}

/// Takes a ReadIndex, and returns it once the writer has observed it.
pub(crate) async fn apply_read_index(ctx: &EventualContext, writer: &Writer) -> u64 {
    let mut backoff = BACKOFF;
    loop {
        let (grant, granted) = oneshot::channel();
        let request = ReadIndexRequest { group: writer.shard, by_lease: false, grant };
        if ctx.node_ctx.engine.read(request)
            && let Ok(ReadGrant::Ready(index)) = granted.await
        {
            writer.wait_applied(index.0).await;
            return index.0;
        }
        sleep(backoff.next_delay()).await;
    }
}
