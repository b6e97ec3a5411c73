//! The task of one writer, from its registration to the deletion of its journal.

use std::sync::Arc;
use std::time::Duration;

use quorate_crdt::replica::{Phase, Replica};
use quorate_crdt::{Command, Rejected};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::backoff::BACKOFF;
use crate::context::EventualContext;
use crate::outbox::Urgency;
use crate::writer::Writer;
use crate::{leader, peers};

/// How often to check whether a restarted replica has applied its log.
pub(crate) const RESTORE_INTERVAL: Duration = Duration::from_millis(20);
/// The least time between two collections.
const UPKEEP_PAUSE: Duration = Duration::from_millis(20);
/// How often an idle journal checks whether others need the memory of its settled updates.
const RETENTION_INTERVAL: Duration = Duration::from_secs(1);
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(3);

/// Creates the journal of a new writer, and then runs it.
pub(crate) async fn create(ctx: Arc<EventualContext>, writer: Arc<Writer>) {
    if durably(|done| ctx.host.journal.create(writer.key(), done)).await {
        run(ctx, writer).await;
    }
}

/// Runs a writer whose journal exists.
pub(crate) async fn run(ctx: Arc<EventualContext>, writer: Arc<Writer>) {
    tokio::select! {
        () = maintain(&ctx, &writer) => {}
        () = open_and_close(&ctx, &writer) => {}
        _ = async { tokio::join!(follow_log(&writer), leader::run(&ctx, &writer)) } => {}
    }
    writer.stop();
    if durably(|done| ctx.host.journal.delete(writer.key(), done)).await {
        ctx.remove(&writer);
        info!(shard = writer.shard.0, replica = writer.id, "journal: deleted");
    }
}

/// Waits for an operation on the journal. Returns `false` if the node is shutting down.
async fn durably(start: impl FnOnce(Box<dyn FnOnce() + Send>)) -> bool {
    let (done, synced) = oneshot::channel();
    start(Box::new(move || {
        let _ = done.send(());
    }));
    synced.await.is_ok()
}

/// Reports applied entries and leader changes, until the replica is removed or damaged.
async fn follow_log(writer: &Writer) {
    let mut replicas = writer.host.node_ctx.engine.shards().watch();
    while let Some(shard) = writer.raft_replica().filter(|shard| !shard.is_damaged()) {
        if !shard.is_restored() {
            sleep(RESTORE_INTERVAL).await;
            continue;
        }
        let (mut leadership, applied) = (shard.watch_leadership(), shard.applied_index.applied());
        writer.observe(&shard);
        writer.notify();
        tokio::select! {
            () = shard.applied_index.wait(applied.next()) => {}
            _ = leadership.changed() => {}
            _ = replicas.changed() => {}
        }
    }
}

/// Collects the journal and has it sent to the peers, until the writer is closed or stopped.
async fn maintain(ctx: &EventualContext, writer: &Arc<Writer>) {
    loop {
        let changed = writer.changed();
        if writer.is_stopped() || writer.replica.phase() == Phase::Closed {
            return;
        }
        writer.collect();
        if writer.bytes() == 0 {
            changed.await;
        } else {
            ctx.outboxes.schedule(writer, Urgency::Batched);
            sleep(UPKEEP_PAUSE).await;
            let _ = timeout(RETENTION_INTERVAL, changed).await;
        }
    }
}

/// Has OpenWriter and CloseWriter committed when they are due. Returns once the writer is closed.
async fn open_and_close(ctx: &EventualContext, writer: &Writer) {
    let mut backoff = BACKOFF;
    loop {
        let command = writer.wait_for(|replica| due_command(writer, replica)).await;
        let outcome = timeout(PROPOSAL_TIMEOUT, peers::propose(ctx, writer.shard, &command)).await;
        match outcome.ok().and_then(Result::ok).map(|committed| committed.result) {
            Some(Ok(_)) if matches!(command, Command::CloseWriter { .. }) => return,
            Some(Ok(_) | Err(Rejected::WriterClosed)) => {
                writer.wait_until(|replica| replica.phase() != Phase::Opening).await;
            }
            Some(Err(error @ Rejected::TooManyWriters)) => {
                warn!(shard = writer.shard.0, replica = writer.id, %error, "writer: not opened");
            }
            Some(Err(_)) | None => {}
        }
        sleep(backoff.next_delay()).await;
    }
}

fn due_command(writer: &Writer, replica: &Replica) -> Option<Command> {
    if replica.phase() == Phase::Opening {
        // The rows may show that it is open already. And a writer that opened before its first
        // snapshot would block exact reads.
        let shard = writer.local_shard()?;
        if writer.observe(&shard).0 == 0 || shard.leadership().leader.is_none() {
            return None;
        }
    } else if writer.is_damaged {
        // Until the replica is removed, `kvnode recover` may repair the journal under the same id.
        let map = writer.host.node_ctx.map.stored()?;
        if !map.proto().is_tombstoned(writer.shard.0, writer.id) {
            return None;
        }
    }
    replica.lifecycle_command()
}
