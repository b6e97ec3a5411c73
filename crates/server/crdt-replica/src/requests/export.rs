//! Exports of whole shards, for backups.
//!
//! An export is one read. A read keeps old rows and journal records in memory, so it runs at the
//! speed of the disk, and leaves what the client has not yet received in a [`Spool`].

use std::time::Duration;
use std::{future, io};

use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use parking_lot::Mutex;
use prost::Message;
use quorate_admission::Budget;
use quorate_crdt::limits::{PAGE_BYTES, PAGE_MAX};
use quorate_crdt::replica::Round;
use quorate_proto::method::Method;
use quorate_proto::v1::backup_client::BackupClient;
use quorate_proto::v1::{
    ExportCrdtRequest, ExportCrdtResponse, Failure, KeyspaceMode, ListKeysRequest, Reason,
};
use quorate_raft::GroupId;
use quorate_router::connections::{Pool, StreamGuard};
use quorate_router::context::RequestContext;
use quorate_router::forward::{Forward, LostResponse, Patience, another_writer_may_serve};
use quorate_router::keyspace;
use quorate_router::metrics::ShedReason;
use quorate_router::outcome::retry_after;
use quorate_router::validate::invalid;
use quorate_state_machine::wrong_mode;
use quorate_storage::DiskLevel;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::transport::Channel;
use tonic::{Request, Status};

use super::list::shards_of;
use super::local::Local;
use super::mode;
use super::route::route_as;
use super::target::{Target, schema_of};
use crate::access::{self, AccessError, ShardView};
use crate::context::EXPORTS_MAX;
use crate::rounds;
use crate::rows::RowsError;
use crate::service::CrdtReplicaService;
use crate::spool::Spool;

/// How long to wait for the leader and every writer, and then for those that are reachable.
const GATHER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a client may leave a response unread.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

type Pages = BoxStream<'static, Result<ExportCrdtResponse, Failure>>;

/// Streams one causally closed state of a shard, in at least one response. The deadline does not
/// apply to the stream.
///
/// # Errors
/// The request is invalid, the keyspace is being restored, or no writer can be reached.
pub async fn export(
    service: &CrdtReplicaService,
    context: &RequestContext,
    request: ExportCrdtRequest,
) -> Result<Pages, Failure> {
    if request.shard == 0 {
        return Err(invalid(Reason::BadRequest, "shard", "an export needs the id of a shard"));
    }
    let (ctx, shard) = (service.ctx()?, request.shard);
    let target = keyspace::query(&ctx.node_ctx, context, &request.keyspace, |map, keyspace| {
        let target = Target {
            ctx,
            context,
            map: map.clone(),
            schema: schema_of(keyspace)?,
            shard: GroupId(shard),
        };
        shards_of(map.proto(), keyspace, &ListKeysRequest { shard, ..Default::default() })?;
        // A peer's request may come from `is_empty`.
        if keyspace.mode() == KeyspaceMode::Restoring && !target.is_forwarded() {
            return Err(wrong_mode(keyspace.mode()));
        }
        Ok(target)
    });
    open(&target.await?, request).await
}

/// Returns whether a keyspace has no content in any row or journal. If its shards enforce a mode
/// without updates, no writer accepts one afterwards.
///
/// # Errors
/// A leader or writer does not respond.
pub async fn is_empty(
    service: &CrdtReplicaService,
    context: &RequestContext,
    name: &str,
) -> Result<bool, Failure> {
    // Unlike the caller's context, this one may always be forwarded.
    let context = &RequestContext { deadline: context.deadline, ..RequestContext::internal() };
    let ctx = service.ctx()?;
    let (map, schema, shards) = keyspace::query(&ctx.node_ctx, context, name, |map, keyspace| {
        let shards = shards_of(map.proto(), keyspace, &ListKeysRequest::default())?;
        Ok((map.clone(), schema_of(keyspace)?, shards))
    })
    .await?;
    let checks = stream::iter(shards).map(|shard| {
        is_shard_empty(
            Target { ctx, context, map: map.clone(), schema, shard: GroupId(shard) },
            name,
        )
    });
    checks.buffer_unordered(EXPORTS_MAX / 2).try_all(future::ready).await
}

async fn is_shard_empty(target: Target<'_>, name: &str) -> Result<bool, Failure> {
    let shard = target.shard;
    let request =
        ExportCrdtRequest { shard: shard.0, keyspace: name.to_owned(), ..Default::default() };
    let mut pages = open(&target, request).await?;
    let first = timeout_at(target.deadline(), pages.try_next()).await.unwrap_or(Ok(None))?;
    let conclusive = first.filter(|page| page.exact || !page.rows.is_empty());
    conclusive.map(|page| page.rows.is_empty()).ok_or_else(|| {
        let message = format!(
            "cannot tell whether the keyspace \"{name}\" is empty, because the leader or a writer \
             of shard {shard} does not respond",
            shard = shard.0
        );
        target.failure(Reason::WriterSilent, message)
    })
}

async fn open(target: &Target<'_>, request: ExportCrdtRequest) -> Result<Pages, Failure> {
    let permit =
        timeout_at(target.halfway(), target.ctx.exports.take(target.context.principal, 1)).await;
    let permit = permit.map_err(|_| {
        target.node_ctx().metrics.shed.record(ShedReason::Exports);
        let message = format!("this node is serving its limit of {EXPORTS_MAX} CRDT exports");
        retry_after(target.failure(Reason::Overloaded, message), 1_000)
    })?;
    let (request, seen) = (RemoteExport(request), Default::default());
    let pages =
        Box::pin(route_as(Method::ExportCrdt, None, target, &request, &seen, serve)).await?;
    let lifecycle = target.node_ctx().lifecycle.clone();
    Ok(relay(pages, STALL_TIMEOUT, async move {
        let _permit = permit;
        lifecycle.wait_until_rejecting().await;
    }))
}

async fn serve(local: Local<'_>) -> Result<Pages, Failure> {
    let exact = gather(&local).await;
    // The rows may be only a part of a restore. If this replica is behind, another may have all.
    if let Err(failure) = mode::check_applied(&local, false) {
        return Err(if exact { failure } else { local.target.no_writer() });
    }
    let Local { target, writer, .. } = local;
    let (schema, no_writer) = (target.schema, target.no_writer());
    let (spool, pages) = Spool::new(target.node_ctx().config.data_dir.clone());
    let (spool, disk) = (Mutex::new(spool), target.node_ctx().disk.clone());
    let reading = tokio::spawn(async move {
        // A node that is short of space must still allow backups, so it waits for the client.
        let push = move |page: &ExportCrdtResponse| {
            spool.lock().push(page.encode_to_vec().into(), disk.level() == DiskLevel::Ok)
        };
        // The read is repeated only before its first row, and must not occupy a thread of scans.
        let thread = Budget::new(1);
        match access::read(&writer, schema, &thread, None, move |view| paginate(view, exact, &push))
            .await
        {
            Ok(observed) => observed.value.map_err(spool_failure),
            Err(AccessError::Failed(failure)) => Err(failure),
            Err(_) => Err(no_writer),
        }
    });
    let pages = pages.map(|page| Ok::<_, io::Error>(ExportCrdtResponse::decode(page?)?));
    Ok(with_result(pages.map_err(spool_failure).boxed(), reading))
}

/// Fetches the updates of as many writers as possible. Returns whether none is missing.
async fn gather(local: &Local<'_>) -> bool {
    let (Local { target, writer, .. }, _parked) = (local, local.park());
    let deadline = || target.halfway().min(Instant::now() + GATHER_TIMEOUT);
    let nodes = local.writer_nodes();
    let reachable = nodes.iter().filter(|node| target.can_reach(**node)).count();
    let read_index = rounds::apply_read_index(target.ctx, writer);
    if target.reaches_majority()
        && let Ok(index) = timeout_at(deadline(), read_index).await
        && reachable == nodes.len()
        // Each writer thus enforces the current mode before it reports.
        && rounds::run(target.ctx, writer, Round::exact_read_after(index), deadline()).await.is_ok()
    {
        // An unfinished erase would also delete the rows of a restore that follows.
        let is_active = writer.local_shard().is_some_and(|shard| shard.is_active());
        let erased = writer.wait_until(|it| is_active || it.ledger().erasing.is_empty());
        return timeout_at(deadline(), erased).await.is_ok();
    }
    // A failure only leaves the view as it is.
    let _ = local.consult(reachable, deadline()).await;
    false
}

fn paginate(
    view: &mut ShardView<'_, '_>,
    exact: bool,
    push: impl Fn(&ExportCrdtResponse) -> io::Result<()>,
) -> Result<io::Result<()>, RowsError> {
    let mut page = ExportCrdtResponse { rows: Vec::new(), exact };
    let (mut bytes, mut pushed) = (0, Ok(()));
    view.export(|row| {
        if page.rows.len() == PAGE_MAX || bytes >= PAGE_BYTES {
            (bytes, pushed) = (0, push(&page));
            page.rows.clear();
        }
        bytes += row.encoded_len();
        page.rows.push(row);
        pushed.is_ok()
    })?;
    Ok(pushed.and_then(|()| push(&page)))
}

fn spool_failure(error: impl std::fmt::Display) -> Failure {
    let message = format!("cannot buffer the export in the node's data directory: {error}");
    retry_after(Failure::of(Reason::Overloaded, message), 1_000)
}

fn shutting_down() -> Failure {
    Failure::of(Reason::Draining, "the node is shutting down; export the shard again")
}

/// Moves `pages` to a task, which can drop them even while the client does not poll the result.
fn relay(
    mut pages: Pages,
    stall_timeout: Duration,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> Pages {
    let (sender, mut receiver) = mpsc::channel(1);
    let stalled = move |_| {
        let message = format!("the export was not read for {stall_timeout:?}; start it again");
        Failure::of(Reason::ReadTimeout, message)
    };
    let copy = async move {
        while let Ok(slot) = timeout(stall_timeout, sender.reserve()).await.map_err(stalled)?
            && let Some(page) = pages.try_next().await?
        {
            slot.send(Ok(page));
        }
        Ok(())
    };
    let task = tokio::spawn(async move {
        tokio::select! {
            result = copy => result,
            () = shutdown => Err(shutting_down()),
        }
    });
    with_result(stream::poll_fn(move |context| receiver.poll_recv(context)).boxed(), task)
}

/// Appends the failure of the task that produces `pages`, so that a part never looks complete.
fn with_result(pages: Pages, task: JoinHandle<Result<(), Failure>>) -> Pages {
    let failure = async { task.await.unwrap_or_else(|_| Err(shutting_down())).err().map(Err) };
    pages.chain(stream::once(failure).filter_map(future::ready)).boxed()
}

struct RemoteExport(ExportCrdtRequest);

#[tonic::async_trait]
impl Forward for RemoteExport {
    type Response = Pages;
    const ON_LOSS: LostResponse = LostResponse::Read;

    fn pool(&self) -> Pool {
        Pool::Scans
    }

    fn patience(&self) -> Patience {
        Patience::WHOLE
    }

    fn may_try_another(&self, failure: &Failure) -> bool {
        another_writer_may_serve(failure)
    }

    fn with_stream(pages: Pages, stream: StreamGuard) -> Pages {
        stream.attach(pages)
    }

    async fn call(&self, channel: Channel, head: Request<()>) -> Result<Pages, Status> {
        let pages = BackupClient::new(channel).export_crdt(head.map(|()| self.0.clone())).await?;
        let failure = |status: Status| match Failure::from_details(status.details()) {
            Some((failure, _)) => failure,
            None => {
                let message = format!("the export from another node failed: {}", status.message());
                Failure::of(Reason::NoLeader, message)
            }
        };
        Ok(pages.into_inner().map_err(failure).boxed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_unread_export_is_released_and_ends_with_a_failure() {
        let (source, mut receiver) = mpsc::unbounded_channel();
        (0..3).for_each(|_| source.send(Ok(ExportCrdtResponse::default())).unwrap());
        let pages = stream::poll_fn(move |context| receiver.poll_recv(context)).boxed();
        let relayed = relay(pages, Duration::from_millis(10), future::pending());
        timeout(STALL_TIMEOUT, source.closed()).await.unwrap();
        let failure = relayed.try_collect::<Vec<_>>().await.unwrap_err();
        assert_eq!(failure.reason(), Reason::ReadTimeout);
    }

    #[tokio::test]
    async fn a_shutdown_does_not_look_like_the_end_of_an_export() {
        let mut relayed = relay(stream::pending().boxed(), STALL_TIMEOUT, future::ready(()));
        assert_eq!(relayed.try_next().await.unwrap_err().reason(), Reason::Draining);
    }
}
