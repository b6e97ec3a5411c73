//! Reads and updates at a local writer.
//!
//! An operation first runs on the caller's thread, with the rows that are in memory. Only if it
//! needs another row does it run again, on a thread that may block.

use std::sync::Arc;

use bytes::Bytes;
use quorate_admission::{Budget, User};
use quorate_crdt::replica::{Error, Observed, Pinned, Staged};
use quorate_crdt::{Changes, Dot, Refusal, Schema, View};
use quorate_multiraft::ReplicaHandle;
use quorate_proto::v1::{Failure, KeyspaceMode, Reason};
use quorate_router::outcome::retry_after;
use quorate_router::read::read_failure;
use quorate_state_machine::wrong_mode;

use crate::rows::{RowsError, ShardRows};
use crate::writer::{Host, Writer};

/// The rows and the journal of a shard.
pub(crate) type ShardView<'a, 'r> = View<'a, &'r mut ShardRows>;

type Attempt<T> = Result<T, Error<RowsError>>;

/// Why an operation did not run.
#[derive(Debug)]
pub(crate) enum AccessError {
    /// Another writer must serve the request.
    NotOpen,
    /// The writer lacks an update that the context names.
    UnseenContext,
    /// The writer has too few escrow rights.
    NeedsRights { missing: u64 },
    /// The request fails.
    Failed(Failure),
}

/// Runs `query` on one state of the shard, perhaps more than once.
pub(crate) async fn read<T: Send + 'static>(
    writer: &Arc<Writer>,
    schema: Schema,
    threads: &Budget,
    user: User,
    query: impl Fn(&mut ShardView<'_, '_>) -> Result<T, RowsError> + Send + 'static,
) -> Result<Observed<T>, AccessError> {
    run(writer, schema, threads, user, move |writer, rows| writer.replica.read(rows, &query)).await
}

/// Makes an update and waits until it is durable. Dropping the future leaves its outcome unknown.
pub(crate) async fn update(
    writer: &Arc<Writer>,
    schema: Schema,
    changes: &Arc<Changes>,
) -> Result<Observed<Staged>, AccessError> {
    writer.host.node_ctx.map.wait_until_stored(schema.keyspace).await;
    let changes = changes.clone();
    let staged = stage(writer, schema, move |writer, rows| {
        writer.replica.write(rows, &changes, writer.host.now_ms())
    });
    let staged = staged.await?;
    writer.wait_synced(staged.value.position).await;
    Ok(staged)
}

/// Gives escrow rights to the writer `to`. Returns the durable update, if there were any to give.
pub(crate) async fn transfer(
    writer: &Arc<Writer>,
    schema: Schema,
    key: Bytes,
    to: u64,
    wanted: u64,
) -> Result<Option<Dot>, AccessError> {
    let staged = stage(writer, schema, move |writer, rows| {
        writer.replica.transfer(rows, &key, to, wanted, writer.host.now_ms())
    });
    let Some(staged) = staged.await? else { return Ok(None) };
    writer.wait_synced(staged.position).await;
    Ok(Some(staged.update.dot))
}

/// Runs an operation that adds to the journal, and starts the disk write.
async fn stage<T: Send + 'static>(
    writer: &Arc<Writer>,
    schema: Schema,
    operation: impl Fn(&Writer, &mut Pinned<ShardRows>) -> Attempt<T> + Send + 'static,
) -> Result<T, AccessError> {
    let lock = writer.write_lock.clone().lock_owned().await;
    let mode = writer.local_shard().ok_or(AccessError::NotOpen)?.mode();
    if mode != KeyspaceMode::Active {
        return Err(AccessError::Failed(wrong_mode(mode)));
    }
    check_room(writer).map_err(AccessError::Failed)?;
    run(writer, schema, &writer.host.node_ctx.read_threads, None, move |writer, rows| {
        // The closure holds the lock and flushes, because it can outlive a cancelled request.
        let _lock = &lock;
        operation(writer, rows).inspect(|_| writer.flush())
    })
    .await
}

fn check_room(writer: &Writer) -> Result<(), Failure> {
    let Host { node_ctx, budget, metrics, .. } = &*writer.host;
    if budget.free() > 0 {
        return Ok(());
    }
    metrics.counts.journal_full.inc();
    let message = format!(
        "the journals of node {} have reached their limit of {} bytes (--journal-bytes); they \
         drain while their shards have a leader",
        node_ctx.node.0, budget.limit
    );
    let failure = Failure { shard: writer.shard.0, ..Failure::of(Reason::JournalFull, message) };
    Err(retry_after(failure, 100))
}

async fn run<T: Send + 'static>(
    writer: &Arc<Writer>,
    schema: Schema,
    threads: &Budget,
    user: User,
    operation: impl Fn(&Arc<Writer>, &mut Pinned<ShardRows>) -> Attempt<T> + Send + 'static,
) -> Result<T, AccessError> {
    let shard = writer.local_shard().ok_or(AccessError::NotOpen)?;
    let attempt = operation(writer, &mut ShardRows::cached(shard.clone(), schema));
    if let Some(result) = conclude(writer, &shard, attempt) {
        return result;
    }
    let writer = writer.clone();
    let blocking = threads.take(user, 1).await.run(move || {
        loop {
            let rows = ShardRows::pin(&shard, schema).map_err(Error::Rows);
            let attempt = rows.and_then(|mut rows| operation(&writer, &mut rows));
            if let Some(result) = conclude(&writer, &shard, attempt) {
                return result;
            }
        }
    });
    // A panic ends the process, so the task was cancelled by a shutdown before it ran.
    blocking.await.unwrap_or(Err(AccessError::NotOpen))
}

/// Returns `None` if the operation must be repeated on a new pin.
fn conclude<T>(
    writer: &Writer,
    shard: &ReplicaHandle,
    attempt: Attempt<T>,
) -> Option<Result<T, AccessError>> {
    let error = match attempt {
        Ok(value) => return Some(Ok(value)),
        Err(Error::Stale | Error::Rows(RowsError::NotCached)) => return None,
        Err(Error::NotOpen) => AccessError::NotOpen,
        Err(Error::UnseenContext) => AccessError::UnseenContext,
        Err(Error::Refused(Refusal::Failed(failure))) => AccessError::Failed(failure),
        Err(Error::Refused(Refusal::NeedsRights { missing })) => {
            AccessError::NeedsRights { missing }
        }
        Err(Error::Rows(RowsError::Failed(error))) => {
            AccessError::Failed(read_failure(&writer.host.node_ctx, shard, &error))
        }
    };
    Some(Err(error))
}
