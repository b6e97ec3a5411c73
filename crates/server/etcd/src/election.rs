//! The Lock and Election services. A lock is an election without values.
//!
//! Each candidate has the key `NAME/LEASE`, and the oldest one leads. Go's package `concurrency`
//! uses the same keys, so its clients and those of these services exclude each other.

mod candidate;
mod keys;
mod observer;

use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, stream};
use quorate_proto::etcdserverpb::compare::TargetUnion::CreateRevision;
use quorate_proto::etcdserverpb::request_op::Request;
use quorate_proto::etcdserverpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, LockRequest,
    LockResponse, ObserveRequest, ProclaimRequest, ProclaimResponse, PutRequest, ResignRequest,
    ResignResponse, ResponseHeader, UnlockRequest, UnlockResponse,
};
use quorate_proto::limits::KEY_BYTES_MAX;
use quorate_proto::v1::Failure;
use quorate_service::direct::encode;
use quorate_service::middleware::RequestOrigin;
use tonic::{Code, Response, Status};

use crate::access::{Access, Incoming};
use crate::keyspace::{Call, Keyspace, Reply, decode};
use crate::ongoing::{LongCall, LongPermit, LongRequest};
use crate::status::verbatim;
use crate::watch::{KeyWatch, Watches};
use candidate::Candidate;
use keys::{delete, only_if, read_leader, write};
use observer::Observer;

/// Copies a name, so that a wait does not keep its whole request in memory. One that is too long
/// for a key stays so.
fn detached(name: Bytes) -> Bytes {
    name.into_iter().take(KEY_BYTES_MAX).collect()
}

pub(crate) async fn lock(
    long_request: LongRequest<'_>,
    watches: &Arc<Watches>,
    request: LockRequest,
) -> Result<Reply<Bytes>, Status> {
    let (name, lease) = (detached(request.name), request.lease);
    let request = LockRequest { name: name.clone(), lease };
    let incoming = Incoming::new(request, long_request.keyspace.name.clone());
    let entry = CampaignRequest { name, lease, value: Bytes::new() };
    let (header, LeaderKey { key, .. }) = win(long_request, watches, incoming, entry).await?;
    Ok(encode(&LockResponse { header, key }).into())
}

pub(crate) async fn campaign(
    long_request: LongRequest<'_>,
    watches: &Arc<Watches>,
    request: CampaignRequest,
) -> Result<Reply<Bytes>, Status> {
    let entry = CampaignRequest { name: detached(request.name), ..request };
    let mut incoming = Incoming::new(entry.clone(), long_request.keyspace.name.clone());
    incoming.request.value = Bytes::new();
    let (header, leader) = win(long_request, watches, incoming, entry).await?;
    Ok(encode(&CampaignResponse { header, leader: Some(leader) }).into())
}

async fn win<R: Access>(
    long_request: LongRequest<'_>,
    watches: &Arc<Watches>,
    request: Incoming<R>,
    entry: CampaignRequest,
) -> Result<(Option<ResponseHeader>, LeaderKey), Status> {
    let enter = |long_call: LongCall| async {
        Ok((KeyWatch::reserve(watches, &long_call)?, Candidate::enter(long_call, entry).await?))
    };
    let ((watch, candidate), permit) = long_request.admit(request, enter).await?;
    let header = permit.guard(candidate.wait(watch), |_| 0).await?;
    Ok((header, candidate.keep()))
}

pub(crate) async fn unlock(
    call: Call<'_>,
    request: UnlockRequest,
) -> Result<UnlockResponse, Failure> {
    Ok(UnlockResponse { header: write(&call, delete(request.key).into()).await?.header })
}

fn missing_leader() -> Failure {
    verbatim(Code::Unknown, r#""leader" field must be provided"#)
}

pub(crate) async fn proclaim(
    call: Call<'_>,
    request: ProclaimRequest,
) -> Result<ProclaimResponse, Failure> {
    let LeaderKey { key, rev, lease, .. } = request.leader.ok_or_else(missing_leader)?;
    let (value, ignore_lease) = (request.value, lease == 0);
    let put = PutRequest { key: key.clone(), value, lease, ignore_lease, ..Default::default() };
    let done = write(&call, only_if(key, CreateRevision(rev), Request::RequestPut(put))).await?;
    match done.succeeded {
        true => Ok(ProclaimResponse { header: done.header }),
        false => Err(verbatim(Code::Unknown, "election: not leader")),
    }
}

pub(crate) async fn resign(
    call: Call<'_>,
    request: ResignRequest,
) -> Result<ResignResponse, Failure> {
    let LeaderKey { key, rev, .. } = request.leader.ok_or_else(missing_leader)?;
    let done = write(&call, only_if(key.clone(), CreateRevision(rev), delete(key))).await?;
    Ok(ResignResponse { header: done.header })
}

/// A vacancy is a result too, so it becomes an error only after the middleware has released it.
pub(crate) async fn leader(
    keyspace: &Keyspace,
    origin: RequestOrigin<'_>,
    message: Bytes,
) -> Result<Response<Reply<Bytes>>, Status> {
    async fn read(call: Call<'_>, request: LeaderRequest) -> Result<LeaderResponse, Failure> {
        let (state, kv) = read_leader(&call, &request.name).await?;
        Ok(LeaderResponse { header: call.header(&state), kv })
    }
    let response = keyspace.serve(origin, decode(message)?, read).await?;
    match response.get_ref().kv {
        Some(_) => Ok(response.map(|found| encode(&found).into())),
        None => Err(Status::unknown("election: no leader")),
    }
}

pub(crate) async fn observe(
    long_request: LongRequest<'_>,
    watches: &Arc<Watches>,
    request: ObserveRequest,
) -> Result<Reply<Bytes>, Status> {
    let name = detached(request.name);
    let request =
        Incoming::new(ObserveRequest { name: name.clone() }, long_request.keyspace.name.clone());
    let open = |long_call: LongCall| async {
        Observer::open(KeyWatch::reserve(watches, &long_call)?, long_call, name).await
    };
    let next = |(mut observer, permit): (Observer, LongPermit<ObserveRequest>)| async {
        let response = permit.guard(observer.next(), Bytes::len).await?;
        Ok(Some((response, (observer, permit))))
    };
    let frames = stream::try_unfold(long_request.admit(request, open).await?, next).boxed();
    Ok(Reply::InFrames { len: 0, frames })
}
