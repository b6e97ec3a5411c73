//! The requests of the native API, over gRPC and HTTP.

use std::time::Duration;

use bytes::Bytes;
use quorate_client::txn;
use quorate_proto::method::Method;
use quorate_proto::v1::change_auth_request::Change;
use quorate_proto::v1::*;
use quorate_tests::raw::{at, key_in, seen, within_age};

use super::SHARDS;
use super::caller::{Caller, PASSWORD, Served, unique, value};
use crate::crdt::operations::{SETTLED, TWO, incr};

fn put(key: &Bytes) -> PutRequest {
    PutRequest { key: key.clone(), value: value().into(), ..Default::default() }
}

fn key_in_each_shard(prefix: &str) -> Vec<Bytes> {
    (1..=SHARDS.into()).map(|shard| key_in(shard, SHARDS, prefix).into()).collect()
}

pub async fn keys(caller: &Caller) -> Served {
    let prefix = unique();
    let keys = key_in_each_shard(&prefix);
    caller.call::<()>(Method::OpenSession, OpenSessionRequest::default()).await?;
    for key in &keys {
        let token = caller.call::<PutResponse>(Method::Put, put(key)).await?.token;
        let bounded = within_age(Duration::from_millis(500));
        let plain = [ReadLevel::Linearizable, ReadLevel::Lease, ReadLevel::Stale].map(at);
        for read in [bounded, seen(token)].into_iter().chain(plain) {
            let level = read.as_ref().unwrap().level();
            let get = GetRequest { key: key.clone(), read, ..Default::default() };
            let got: GetResponse = caller.call(Method::Get, get).await?;
            assert!(got.found || matches!(level, ReadLevel::Bounded | ReadLevel::Stale), "{got:?}");
            assert_eq!(got.receipt.unwrap().level(), level);
        }
    }
    for read in [None, at(ReadLevel::Snapshot)] {
        let many = MultiGetRequest { keys: keys.clone(), read: read.clone(), ..Default::default() };
        for result in caller.call::<MultiGetResponse>(Method::MultiGet, many).await?.results {
            if let Some(failure) = result.failure {
                return Err(caller.failed(Method::MultiGet, &failure.message));
            }
            assert_eq!(result.value, value());
        }
        let scan = ScanRequest { prefix: prefix.clone().into(), read, ..Default::default() };
        let page: ScanResponse = caller.call(Method::Scan, scan).await?;
        if !page.next_page_token.is_empty() {
            return Err(caller.failed(Method::Scan, "the page ended early"));
        }
        assert_eq!(page.rows.len(), keys.len());
    }
    Ok(())
}

pub async fn transactions(caller: &Caller) -> Served {
    let keys = key_in_each_shard(&unique());
    for pair in keys.windows(2) {
        let [from, to] = [0, 1].map(|at| txn::increment(pair[at].clone(), 1));
        let reads = txn::program().then(txn::get(pair[1].clone()));
        for program in [txn::program().then(from).then(to), reads] {
            let commit = CommitRequest { program: Some(program.build()), ..Default::default() };
            caller.call::<()>(Method::Commit, commit).await?;
        }
    }
    caller.call(Method::Cut, CutRequest { strict: true, ..Default::default() }).await
}

pub async fn watch(caller: &Caller, keyspace: &str) -> Served {
    let (key, keyspace) = (Bytes::from(unique()), keyspace.to_owned());
    let write = PutRequest { keyspace: keyspace.clone(), ..put(&key) };
    let watch = WatchRequest { prefix: key.clone(), ordered: true, keyspace, ..Default::default() };
    let mut responses = caller.open::<WatchResponse>(Method::Watch, watch).await?;
    caller.call::<()>(Method::Put, write).await?;
    let changed = caller.next(Method::Watch, &mut responses, |it| !it.events.is_empty()).await?;
    assert_eq!(changed.events[0].row.as_ref().unwrap().key, key);
    Ok(())
}

pub async fn locks(caller: &Caller) -> Served {
    let (key, ttl) = (Bytes::from(unique()), Duration::from_secs(600).try_into().ok());
    let grant = GrantLeaseRequest { ttl, ..Default::default() };
    let id = caller.call::<GrantLeaseResponse>(Method::GrantLease, grant).await?.lease.unwrap().id;
    let renew = KeepAliveRequest { ids: vec![id], ..Default::default() };
    if caller.call::<KeepAliveResponse>(Method::KeepAlive, renew).await?.renewed.is_empty() {
        return Err(caller.failed(Method::KeepAlive, "the lease was not renewed"));
    }
    let acquire = AcquireLockRequest { key: key.clone(), lease_id: id, ..Default::default() };
    let lock: AcquireLockResponse = caller.call(Method::AcquireLock, acquire).await?;
    let fence = lock.holder.unwrap().fence;
    let fenced = PutRequest { lock: key.clone(), fence, lease_id: id, ..put(&unique().into()) };
    caller.call::<()>(Method::Put, fenced).await?;
    let release = ReleaseLockRequest { key, fence, ..Default::default() };
    assert!(caller.call::<ReleaseLockResponse>(Method::ReleaseLock, release).await?.released);
    caller.call(Method::RevokeLease, RevokeLeaseRequest { id, ..Default::default() }).await
}

pub async fn counters(caller: &Caller) -> Served {
    for (copies, reads) in [(None, None), (TWO, TWO), (SETTLED, None)] {
        let (key, keyspace) = (unique(), "counters".to_owned());
        let update = UpdateRequest { keyspace: keyspace.clone(), ..incr(&key, 7, copies) };
        let seen = vec![caller.call::<UpdateResponse>(Method::Update, update).await?.seen];
        let read = ReadRequest { key: key.into(), keyspace, seen, reads, ..Default::default() };
        let value = caller.call::<ReadResponse>(Method::Read, read).await?.value;
        assert_eq!(value.and_then(|it| it.counter?.value), Some(7));
    }
    Ok(())
}

pub async fn http(caller: &Caller) -> Served {
    let path = format!("/v1/kv/{}", unique());
    caller.http(&format!("PUT {path}"), value()).await?;
    assert_eq!(caller.http(&format!("GET {path}"), String::new()).await?, value());
    caller.http(&format!("DELETE {path}"), String::new()).await.map(drop)
}

/// Adds a user through one node, and logs in at once through another.
pub async fn new_user(admin: &Caller, caller: &Caller) -> Served {
    let (user, password) = (unique(), PASSWORD.to_owned());
    let add = AddUser { user: user.clone(), password: password.clone(), roles: Vec::new() };
    let add = ChangeAuthRequest { change: Some(Change::AddUser(add)), ..Default::default() };
    admin.call::<()>(Method::ChangeAuth, add).await?;
    caller.call(Method::Login, LoginRequest { user, password, ..Default::default() }).await
}
