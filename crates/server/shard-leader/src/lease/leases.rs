//! The lease methods, on the node that the client called.

use std::collections::BTreeSet;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use quorate_proto::duration::ttl_ms;
use quorate_proto::limits::{KEEP_ALIVE_IDS_MAX, LEASE_ID_MAX};
use quorate_proto::raft::v1::call_shard_request::Call;
use quorate_proto::raft::v1::{CallShardResponse, LiveLease, ProgramRefusal, RefusalCause};
use quorate_proto::v1::{
    ExportLeasesRequest, ExportLeasesResponse, Failure, GetLeaseRequest, GetLeaseResponse,
    GrantLeaseRequest, GrantLeaseResponse, KeepAliveRequest, KeepAliveResponse, KeyspaceMode,
    LeaseRow, LeaseStatus, ListLeasesRequest, ListLeasesResponse, Reason, RevokeLeaseRequest,
    RevokeLeaseResponse,
};
use quorate_router::context::RequestContext;
use quorate_router::keyspace;
use quorate_router::node_context::duration;
use quorate_router::peers::is_impaired;
use quorate_router::read::from_disk;
use quorate_router::validate::{invalid, over_limit};
use quorate_state_machine::leases::{self, Lease, home_key};
use quorate_state_machine::wrong_mode;
use tokio::time::{Instant, timeout_at};

use crate::lease::leader::{PAGE_ITEMS, trim_keys};
use crate::lease::router::{Calls, Router};

/// After one shard has answered a keep-alive, the others get at most this long, and at most a tenth
/// of the TTL of any renewed lease. The client may send no further renewal until the response.
const STRAGGLER_WAIT_MAX: Duration = Duration::from_secs(1);

pub(crate) async fn grant(
    router: &Router,
    context: &RequestContext,
    request: GrantLeaseRequest,
) -> Result<GrantLeaseResponse, Failure> {
    let ttl_ms = ttl_ms(Some(request.ttl.unwrap_or_default())).map_err(|failure| Failure {
        message: "the ttl of a lease must be from 1 s to 10 years".to_owned(),
        ..failure
    })?;
    let lease = create(router, context, &request.keyspace, None, ttl_ms).await?;
    Ok(GrantLeaseResponse { lease })
}

/// Creates a lease with the `chosen` id or a random one. Returns `None` if the former is in use.
pub(crate) async fn create(
    router: &Router,
    context: &RequestContext,
    keyspace: &str,
    chosen: Option<NonZeroU64>,
    ttl_ms: u64,
) -> Result<Option<LeaseStatus>, Failure> {
    let calls = router.for_client(context, keyspace).await?;
    let principal = context.principal.map(|tag| Bytes::copy_from_slice(&tag)).unwrap_or_default();
    // Every attempt draws a new id. That avoids a shard that is down, and a delayed attempt cannot
    // revive a lease that has since been revoked.
    let draw = || {
        let id = chosen.map_or_else(|| rand::random_range(1..=LEASE_ID_MAX), NonZeroU64::get);
        let principal = principal.clone();
        (home_key(id), Call::Grant(LiveLease { id, ttl_ms, remaining_ms: ttl_ms, principal }))
    };
    loop {
        let granted = calls.to_key(draw).await?.leases.first().map(status);
        if granted.is_some() || chosen.is_some() {
            return Ok(granted);
        }
    }
}

pub(crate) async fn keep_alive(
    router: &Router,
    context: &RequestContext,
    request: KeepAliveRequest,
) -> Result<KeepAliveResponse, Failure> {
    let count = request.ids.len();
    if count > KEEP_ALIVE_IDS_MAX {
        let message = format!("ids names {count} leases; the limit is {KEEP_ALIVE_IDS_MAX}");
        return Err(over_limit(Reason::TooLarge, "ids", message, KEEP_ALIVE_IDS_MAX));
    }
    let calls = router.for_client(context, &request.keyspace).await?;
    let mut pending: BTreeSet<u64> = request.ids.into_iter().collect();
    let mut answers = calls.to_homes(pending.iter().copied().collect(), Call::Renew);
    let (mut response, mut failed) = (KeepAliveResponse::default(), None);
    let mut until = context.deadline;
    while let Ok(Some((ids, answer))) = timeout_at(until, answers.next()).await {
        let Ok(renewed) = answer.map_err(|failure| failed = Some(failure)) else { continue };
        let mut patience = STRAGGLER_WAIT_MAX;
        for lease in &renewed {
            patience = patience.min(Duration::from_millis(lease.ttl_ms / 10));
            pending.remove(&lease.id);
            response.renewed.push(status(lease));
        }
        response.ended.extend(ids.into_iter().filter(|id| pending.remove(id)));
        until = until.min(Instant::now() + patience);
    }
    match failed {
        // This node may be cut off, so the client should try another.
        Some(failure) if response == KeepAliveResponse::default() => Err(failure),
        _ => Ok(KeepAliveResponse { unavailable: pending.into_iter().collect(), ..response }),
    }
}

pub(crate) async fn revoke(
    router: &Arc<Router>,
    context: &RequestContext,
    request: RevokeLeaseRequest,
) -> Result<RevokeLeaseResponse, Failure> {
    let (router, context, id) = (router.clone(), context.clone(), check_id("id", request.id)?);
    // In its own task, so that the keys are deleted at once even if the client goes away.
    let revoked = tokio::spawn(async move {
        let calls = router.for_client(&context, &request.keyspace).await?;
        let found = !calls.to_key(|| (home_key(id), Call::Revoke(id))).await?.leases.is_empty();
        calls.to_all(Call::Purge(id), drop).await.map_err(|failure| {
            let message =
                format!("lease {id} has ended, but may still have keys: {}", failure.message);
            Failure { message, ..failure }
        })?;
        Ok(RevokeLeaseResponse { found })
    });
    revoked.await.map_err(|_| Failure::of(Reason::Draining, "the node is shutting down"))?
}

pub(crate) async fn get(
    router: &Router,
    context: &RequestContext,
    request: GetLeaseRequest,
) -> Result<GetLeaseResponse, Failure> {
    let id = check_id("id", request.id)?;
    let calls = router.for_client(context, &request.keyspace).await?;
    check_readable(router, context, &request.keyspace).await?;
    let lease = Some(status(&find_usable(&calls, id).await?));
    let (mut keys, mut more) = (Vec::new(), false);
    if request.keys {
        let merge = |page: CallShardResponse| {
            keys.extend(page.keys);
            keys.sort();
            keys.dedup();
            more |= trim_keys(&mut keys) || page.more;
        };
        calls.to_all(Call::KeysOf(id), merge).await?;
    }
    Ok(GetLeaseResponse { lease, keys, more })
}

pub(crate) async fn list(
    router: &Router,
    context: &RequestContext,
    request: ListLeasesRequest,
) -> Result<ListLeasesResponse, Failure> {
    let calls = router.for_client(context, &request.keyspace).await?;
    check_readable(router, context, &request.keyspace).await?;
    let (leases, more) = page_after(&calls, request.after_id).await?;
    Ok(ListLeasesResponse { leases: leases.iter().map(status).collect(), more })
}

pub(crate) async fn export(
    router: &Router,
    context: &RequestContext,
    request: ExportLeasesRequest,
) -> Result<ExportLeasesResponse, Failure> {
    let keyspace =
        quorate_router::leases::resolve(&router.node_ctx, context, &request.keyspace).await?;
    check_readable(router, context, &request.keyspace).await?;
    let (leases, more) = page_after(&router.calls(context, keyspace), request.after_id).await?;
    let row = |mut lease: LiveLease| {
        lease.remaining_ms = lease.remaining_ms.min(lease.ttl_ms);
        let LeaseStatus { id, ttl, remaining } = status(&lease);
        LeaseRow { id, ttl, remaining, owner_tag: lease.principal, owner: String::new() }
    };
    Ok(ExportLeasesResponse { leases: leases.into_iter().map(row).collect(), more })
}

/// Fails with WRONG_MODE during a restore. The shards do not, because sweepers read leases too.
async fn check_readable(
    router: &Router,
    context: &RequestContext,
    name: &str,
) -> Result<(), Failure> {
    keyspace::query(&router.node_ctx, context, name, |_, keyspace| match keyspace.mode() {
        mode @ KeyspaceMode::Restoring => Err(wrong_mode(mode)),
        _ => Ok(()),
    })
    .await
}

/// Returns the next leases of all shards, and whether more follow.
async fn page_after(calls: &Calls<'_>, id: u64) -> Result<(Vec<LiveLease>, bool), Failure> {
    let (mut leases, mut more) = (Vec::<LiveLease>::new(), false);
    let merge = |page: CallShardResponse| {
        leases.extend(page.leases);
        leases.sort_by_key(|lease| lease.id);
        leases.dedup_by_key(|lease| lease.id);
        more |= leases.len() > PAGE_ITEMS;
        leases.truncate(PAGE_ITEMS);
    };
    calls.to_all(Call::ListAfter(id), merge).await?;
    Ok((leases, more))
}

/// Returns a lease, if it is alive and the caller may use it.
pub(crate) async fn find_usable(calls: &Calls<'_>, lease_id: u64) -> Result<LiveLease, Failure> {
    let ended = || ProgramRefusal { lease_id, ..ProgramRefusal::of(RefusalCause::NoLease, 0) };
    let lease = calls.live_leases(vec![lease_id]).await?.pop().ok_or_else(|| ended().failure())?;
    calls.user.check(&lease)?;
    Ok(lease)
}

/// Like [`find_usable`], but asks no other node if the local replica has the lease as alive. The
/// lease may therefore have ended a moment ago.
pub(crate) async fn check_recently_usable(calls: &Calls<'_>, lease_id: u64) -> Result<(), Failure> {
    match read_locally(calls, lease_id).await {
        Some(lease) => calls.user.check(&lease),
        None => find_usable(calls, lease_id).await.map(drop),
    }
}

async fn read_locally(calls: &Calls<'_>, id: u64) -> Option<LiveLease> {
    let (node_ctx, keyspace) = (&calls.router.node_ctx, calls.keyspace);
    let home = node_ctx.engine.shards().get(calls.home(id))?;
    if !home.is_serving() || is_impaired(node_ctx, &home, home.leadership()) {
        return None;
    }
    let read = move || leases::get(&home.reader.pin_internal(), keyspace, id);
    let row = from_disk(calls.context, &node_ctx.read_threads, read).await.ok()?.ok()?;
    let Lease { ttl_ms, owner: principal, .. } = row.filter(Lease::is_alive)?;
    Some(LiveLease { id, ttl_ms, principal, ..LiveLease::default() })
}

pub(crate) fn check_id(field: &str, id: u64) -> Result<u64, Failure> {
    if id == 0 {
        let message = format!("{field} is 0; use the id of a granted lease");
        return Err(invalid(Reason::BadRequest, field, message));
    }
    Ok(id)
}

fn status(lease: &LiveLease) -> LeaseStatus {
    let millis = |millis| Some(duration(Duration::from_millis(millis)));
    LeaseStatus { id: lease.id, ttl: millis(lease.ttl_ms), remaining: millis(lease.remaining_ms) }
}
