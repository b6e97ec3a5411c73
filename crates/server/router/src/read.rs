//! Point reads. The local replica is preferred.

mod consistency;
mod scope;
mod snapshot;
mod waits;

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_admission::Budget;
use quorate_multiraft::ReplicaHandle;
use quorate_proto::v1::{
    ClusterMap, Failure, GetRequest, GetResponse, MapKeyspace, MapShard, Reason, Receipt,
    SessionToken,
};
use quorate_raft::GroupId;
use quorate_state_machine::{ApplyError, Record, cached_record, latest_record};
use quorate_storage::{Lookup, RowKey, RowKind, StorageError};
use tokio::time::timeout_at;

use crate::context::{RequestContext, read_timeout};
use crate::history_mark;
use crate::keyspace;
use crate::node_context::NodeContext;
use crate::peers::{self, Target};
use crate::routing;
use crate::validate::check_key;

pub use consistency::Consistency;
pub(crate) use scope::{KeySelection, ReadScope};
pub(crate) use snapshot::{history_failure, record_at};
pub(crate) use waits::ready_for;
pub use waits::{ReadRoute, catch_up, is_current, ready};

/// Serves a Get from the local replica, or forwards it.
pub(crate) async fn get(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
    request: &GetRequest,
) -> Result<GetResponse, Failure> {
    check_key("key", &request.key)?;
    let name = &request.keyspace;
    let keyspace = keyspace::resolve(node_ctx, context, name, request.route.as_ref()).await?;
    let level = Consistency::of(node_ctx, keyspace, request.read.as_ref())?;
    history_mark::confirm(node_ctx, context, request.read.as_ref().map_or(0, |it| it.history_mark))
        .await?;
    let has_owner =
        |map: &ClusterMap, it: &MapKeyspace| keyspace::owner(map, it.id, &request.key).map(drop);
    loop {
        let map = keyspace::map_for(node_ctx, context, name, keyspace, has_owner).await?;
        let owner = keyspace::owner(map.proto(), keyspace, &request.key)?;
        routing::check_hint(node_ctx, request.route.as_ref(), owner)?;
        let shard =
            node_ctx.engine.shards().get(GroupId(owner.id)).filter(|shard| shard.is_serving());
        let Some(shard) = shard else {
            return Box::pin(forward(node_ctx, context, owner, request)).await;
        };
        return match ready_for(node_ctx, context, &shard, &level, &ReadScope::Key(&request.key))
            .await?
        {
            ReadRoute::Reroute => continue,
            ReadRoute::Local(receipt) => {
                reserve_response(node_ctx, context).await?;
                shard.stats.accesses.record(&request.key);
                if let Consistency::Snapshot(at) = level {
                    let key = request.key.clone();
                    let record =
                        Box::pin(snapshot::get(node_ctx, context, &shard, key, at)).await?;
                    return Ok(response(node_ctx.token(&receipt), receipt, record));
                }
                let key = RowKey::new(RowKind::User, keyspace, &request.key);
                match record(node_ctx, context, &shard, key).await {
                    Ok(record) => Ok(respond(node_ctx, &shard, receipt, record)),
                    // Another replica may have a good copy. It does not forward in turn.
                    Err(failure)
                        if failure.reason() == Reason::ReplicaDamaged && context.hops == 0 =>
                    {
                        let forwarded = forward(node_ctx, context, owner, request);
                        Box::pin(forwarded).await.map_err(|_| failure)
                    }
                    Err(failure) => Err(failure),
                }
            }
            // This replica is behind and the leader is not. If the leader is unknown here, another
            // replica forwards the call.
            ReadRoute::Forward => Box::pin(forward(node_ctx, context, owner, request)).await,
        };
    }
}

async fn forward(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
    owner: &MapShard,
    request: &GetRequest,
) -> Result<GetResponse, Failure> {
    reserve_response(node_ctx, context).await?;
    let mut request = request.clone();
    request.keyspace = keyspace::forwarded_name(&request.keyspace);
    request.route = keyspace::pin(request.route, owner.keyspace);
    peers::call(node_ctx, context, Target::Replica(owner), &request).await.into_result()
}

/// In a Pipeline, reserves response buffer space for a value.
async fn reserve_response(node_ctx: &NodeContext, context: &RequestContext) -> Result<(), Failure> {
    let Some(stream) = &context.stream_slot else { return Ok(()) };
    let bytes = node_ctx.rules.value_bytes_max;
    if stream.try_reserve(bytes) {
        return Ok(());
    }
    match Box::pin(timeout_at(context.deadline, stream.reserve(bytes))).await {
        Ok(()) => Ok(()),
        Err(_) => Err(read_timeout("the client to read earlier responses")),
    }
}

/// Builds the response for a record that was read after `receipt` was created.
pub fn respond(
    node_ctx: &NodeContext,
    shard: &ReplicaHandle,
    mut receipt: Receipt,
    record: Option<Record>,
) -> GetResponse {
    response(node_ctx.token_of_rows(shard, &mut receipt), receipt, record)
}

fn response(token: SessionToken, receipt: Receipt, record: Option<Record>) -> GetResponse {
    let (token, receipt) = (Some(token), Some(receipt));
    let Some(record) = record else {
        return GetResponse { found: false, receipt, token, ..GetResponse::default() };
    };
    GetResponse {
        found: true,
        value: record.value,
        revision: record.revision,
        create_revision: record.create_revision,
        log_time: record.log_time,
        expires_at_ms: record.expiry.unwrap_or(0),
        lease_id: record.lease.unwrap_or(0),
        overwrites: record.overwrites,
        takeover_revision: record.takeover.unwrap_or(0),
        receipt,
        token,
    }
}

/// Like [`row`], for a user row and its value.
///
/// # Errors
/// As [`row`].
pub fn record<'a>(
    node_ctx: &'a NodeContext,
    context: &'a RequestContext,
    shard: &'a ReplicaHandle,
    key: RowKey,
) -> BoxFuture<'a, Result<Option<Record>, Failure>> {
    Box::pin(async move {
        if let Some(record) = cached_record(&shard.reader, &key) {
            return Ok(record);
        }
        let reader = shard.reader.clone();
        let read = move || latest_record(&reader, &key);
        match Box::pin(from_disk(context, &node_ctx.read_threads, read)).await {
            Ok(record) => record.map_err(|error| read_failure(node_ctx, shard, &error)),
            Err(failure) => Err(Failure { shard: shard.group.0, ..failure }),
        }
    })
}

/// Reads the latest version of a row, from memory if possible and otherwise on a blocking thread.
///
/// # Errors
/// READ_TIMEOUT if the disk is too slow, or REPLICA_DAMAGED. A disk failure terminates the process.
pub fn row<'a>(
    node_ctx: &'a NodeContext,
    context: &'a RequestContext,
    shard: &'a ReplicaHandle,
    key: RowKey,
) -> BoxFuture<'a, Result<Option<Bytes>, Failure>> {
    Box::pin(async move {
        match shard.reader.try_get(&key) {
            Lookup::Found(row) => return Ok(Some(row)),
            Lookup::Absent => return Ok(None),
            Lookup::Tree => {}
        }
        let reader = shard.reader.clone();
        match Box::pin(from_disk(context, &node_ctx.read_threads, move || reader.get(&key))).await {
            Ok(Ok(row)) => Ok(row),
            Ok(Err(error)) => Err(storage_failure(node_ctx, shard, &error)),
            Err(failure) => Err(Failure { shard: shard.group.0, ..failure }),
        }
    })
}

/// Runs `read` on a blocking thread. The deadline, or dropping the future, interrupts it.
///
/// # Errors
/// READ_TIMEOUT if it does not start and finish before the deadline.
pub async fn from_disk<T: Send + 'static>(
    context: &RequestContext,
    threads: &Budget,
    read: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Failure> {
    let on_a_thread = async { threads.take(context.principal, 1).await.run(read).await };
    match timeout_at(context.deadline, on_a_thread).await {
        Ok(Some(read)) => Ok(read),
        Ok(None) => Err(Failure::of(Reason::Internal, "the reader was stopped")),
        Err(_) => Err(read_timeout("the disk")),
    }
}

/// Handles a storage error during a read: records the damage, or stops the node if it is fatal.
pub fn storage_failure(
    node_ctx: &NodeContext,
    shard: &ReplicaHandle,
    error: &StorageError,
) -> Failure {
    if matches!(error, StorageError::Interrupted) {
        return read_timeout("the disk");
    }
    if error.is_transient() {
        return Failure {
            shard: shard.group.0,
            ..Failure::of(Reason::Overloaded, error.to_string())
        };
    }
    node_ctx.engine.report(shard, error);
    damaged_failure(shard)
}

/// Like [`storage_failure`], but also for a row that does not decode.
pub fn read_failure(node_ctx: &NodeContext, shard: &ReplicaHandle, error: &ApplyError) -> Failure {
    if let ApplyError::Storage(error) = error {
        return storage_failure(node_ctx, shard, error);
    }
    shard.set_damaged(&error.to_string());
    damaged_failure(shard)
}

/// The failure of a read of a damaged replica.
pub fn damaged_failure(shard: &ReplicaHandle) -> Failure {
    let message = format!(
        "this node's replica of shard {} is damaged; if no other can repair it, use \
         `kvnode recover`",
        shard.group.0
    );
    Failure { shard: shard.group.0, ..Failure::of(Reason::ReplicaDamaged, message) }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tonic::metadata::MetadataMap;

    use super::*;

    #[tokio::test]
    async fn a_read_that_gets_no_thread_in_time_ends_with_its_call() {
        let threads = Budget::new(1);
        let (release, busy) = std::sync::mpsc::channel::<()>();
        let hangs = {
            let (threads, context) = (threads.clone(), context("50m"));
            tokio::spawn(async move { from_disk(&context, &threads, move || busy.recv()).await })
        };
        let outlasted = hangs.await.expect("it ends").expect_err("the disk hangs");
        assert_eq!(outlasted.reason(), Reason::ReadTimeout);
        // The first call has ended, and its thread still waits for the disk.
        let context = context("50m");
        let read = from_disk(&context, &threads, || ());
        let read = tokio::time::timeout(Duration::from_secs(5), read).await;
        let refused = read.expect("it ends in time").expect_err("no thread was free");
        assert_eq!(refused.reason(), Reason::ReadTimeout);
        drop(release);
    }

    fn context(timeout: &str) -> RequestContext {
        let mut metadata = MetadataMap::new();
        metadata.insert("grpc-timeout", timeout.parse().expect("ascii"));
        RequestContext::of(&metadata)
    }
}
