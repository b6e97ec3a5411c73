//! The Lease service, on the native leases. An id has the same 64 bits in both APIs.

use std::num::NonZeroU64;

use quorate_proto::etcd::EtcdError;
use quorate_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use quorate_proto::raft::v1::read_etcd_request::Query;
use quorate_proto::v1::{self as native, Failure, Grant, Reason, Right};

use crate::keyspace::Call;

/// etcd's bounds on a time to live, in seconds. It raises a shorter one, and rejects a longer one.
const TTL_MIN: i64 = 2;
const TTL_MAX: i64 = 9_000_000_000;

pub(crate) async fn grant(
    call: Call<'_>,
    request: LeaseGrantRequest,
) -> Result<LeaseGrantResponse, Failure> {
    let (keyspace, ttl) = (call.keyspace, request.ttl.max(TTL_MIN));
    if ttl > TTL_MAX {
        return Err(EtcdError::LeaseTtlTooLarge.into());
    }
    let (chosen, ttl_ms) =
        (NonZeroU64::new(request.id.cast_unsigned()), ttl.cast_unsigned() * 1_000);
    let lease = keyspace.leases.create(&call.context, &keyspace.name, chosen, ttl_ms).await?;
    let id = lease.ok_or(EtcdError::LeaseExists)?.id.cast_signed();
    Ok(LeaseGrantResponse { header: call.plain_header().await?, id, ttl })
}

pub(crate) async fn revoke(
    call: Call<'_>,
    request: LeaseRevokeRequest,
) -> Result<LeaseRevokeResponse, Failure> {
    let (id, keyspace) = (request.id.cast_unsigned(), call.keyspace.name.to_string());
    let request = native::RevokeLeaseRequest { id, keyspace, ..Default::default() };
    if id == 0 || !call.keyspace.leases.revoke(&call.context, request).await?.found {
        return Err(EtcdError::LeaseNotFound.into());
    }
    // The revision must not precede the deletion of the keys.
    Ok(LeaseRevokeResponse { header: call.header(&call.state(false).await?) })
}

pub(crate) async fn keep_alive(
    call: Call<'_>,
    LeaseKeepAliveRequest { id }: LeaseKeepAliveRequest,
) -> Result<LeaseKeepAliveResponse, Failure> {
    let (ids, keyspace) = (vec![id.cast_unsigned()], call.keyspace.name.to_string());
    let request = native::KeepAliveRequest { ids, keyspace, ..Default::default() };
    let response = call.keyspace.leases.keep_alive(&call.context, request).await?;
    if !response.unavailable.is_empty() {
        return Err(Failure::of(Reason::NoLeader, "the renewal did not commit in time"));
    }
    let ttl = response.renewed.first().and_then(|it| it.ttl).map_or(0, |ttl| ttl.seconds);
    Ok(LeaseKeepAliveResponse { header: call.plain_header().await?, id, ttl })
}

pub(crate) async fn time_to_live(
    call: Call<'_>,
    LeaseTimeToLiveRequest { id, keys }: LeaseTimeToLiveRequest,
) -> Result<LeaseTimeToLiveResponse, Failure> {
    let Call { keyspace, context, .. } = &call;
    // Read first: if the lease is alive afterwards, its end has not deleted any of these keys.
    let read = call.read(keys.then_some(Query::LeaseKeys(id.cast_unsigned())), false).await?;
    let header = call.header(&read.state.unwrap_or_default());
    let ended = LeaseTimeToLiveResponse { header, id, ttl: -1, ..Default::default() };
    let name = keyspace.name.to_string();
    let request =
        native::GetLeaseRequest { id: id.cast_unsigned(), keyspace: name, ..Default::default() };
    let lease = match keyspace.leases.get(context, request).await {
        Err(failure) if id == 0 || failure.reason() == Reason::NoLease => return Ok(ended),
        found => found?.lease.unwrap_or_default(),
    };
    if let Some(viewer) = keyspace.middleware.guard().viewer(context.caller.as_deref())? {
        let mut grants = read.keys.iter().map(|key| Grant::of_key(Right::Read, key));
        if !grants.all(|grant| viewer.is_granted(&grant.in_keyspace(&keyspace.name))) {
            return Err(EtcdError::PermissionDenied.into());
        }
    }
    let [ttl, granted_ttl] = [lease.remaining, lease.ttl].map(|it| it.unwrap_or_default().seconds);
    Ok(LeaseTimeToLiveResponse { ttl, granted_ttl, keys: read.keys, ..ended })
}

pub(crate) async fn list(
    call: Call<'_>,
    _: LeaseLeasesRequest,
) -> Result<LeaseLeasesResponse, Failure> {
    let mut leases: Vec<LeaseStatus> = Vec::new();
    loop {
        let after_id = leases.last().map_or(0, |lease| lease.id.cast_unsigned());
        let keyspace = call.keyspace.name.to_string();
        let request = native::ListLeasesRequest { after_id, keyspace, ..Default::default() };
        let page = call.keyspace.leases.list(&call.context, request).await?;
        leases.extend(page.leases.iter().map(|it| LeaseStatus { id: it.id.cast_signed() }));
        if !page.more {
            return Ok(LeaseLeasesResponse { header: call.plain_header().await?, leases });
        }
    }
}
