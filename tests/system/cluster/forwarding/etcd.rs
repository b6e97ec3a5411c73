//! The requests of the etcd API.

use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::etcdserverpb::*;
use quorate_proto::method::Method;

use super::caller::{Caller, PASSWORD, Served, USER, unique, value};
use crate::etcd::{get, put};

pub async fn keys(caller: &Caller) -> Served {
    let login = AuthenticateRequest { name: USER.into(), password: PASSWORD.into() };
    caller.call::<()>(Method::EtcdAuthenticate, login).await?;
    caller.call::<()>(Method::EtcdMemberList, MemberListRequest::default()).await?;

    let key = unique();
    let create = WatchCreateRequest { key: key.clone().into(), ..Default::default() };
    let watch = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut responses = caller.open::<WatchResponse>(Method::EtcdWatch, watch).await?;
    caller.next(Method::EtcdWatch, &mut responses, |it| it.created).await?;
    caller.call::<()>(Method::EtcdPut, put(&key, &value())).await?;
    for serializable in [false, true] {
        let range = RangeRequest { serializable, ..get(&key) };
        let found = caller.call::<RangeResponse>(Method::EtcdRange, range).await?.count;
        assert!(found == 1 || serializable);
    }
    caller.next(Method::EtcdWatch, &mut responses, |it| !it.events.is_empty()).await.map(drop)
}

pub async fn locks(caller: &Caller) -> Served {
    let grant = LeaseGrantRequest { ttl: 600, id: 0 };
    let id = caller.call::<LeaseGrantResponse>(Method::EtcdLeaseGrant, grant).await?.id;
    caller.call::<()>(Method::EtcdLeaseKeepAlive, LeaseKeepAliveRequest { id }).await?;
    let lock = LockRequest { name: unique().into(), lease: id };
    let key = caller.call::<LockResponse>(Method::EtcdLock, lock).await?.key;
    caller.call::<()>(Method::EtcdUnlock, UnlockRequest { key }).await?;
    caller.call(Method::EtcdLeaseRevoke, LeaseRevokeRequest { id }).await
}
