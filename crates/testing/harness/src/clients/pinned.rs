//! A client that uses one node and never retries, like a stub behind a load balancer.

use std::time::Duration;

use bytes::Bytes;
use quorate_client::txn;
use quorate_proto::etcdserverpb as etcd;
use quorate_proto::v1::history_client::HistoryClient;
use quorate_proto::v1::kv_client::KvClient;
use quorate_proto::v1::leases_client::LeasesClient;
use quorate_proto::v1::locks_client::LocksClient;
use quorate_proto::v1::txn_client::TxnClient;
use quorate_proto::v1::{
    AcquireLockRequest, CommitRequest, GetRequest, GrantLeaseRequest, KeepAliveRequest, PutRequest,
    ReleaseLockRequest, RevokeLeaseRequest, ScanRequest, WatchRequest, WatchResponse,
};
use tonic::transport::Channel;
use tonic::{Request, Status, Streaming};

/// The deadline of each request.
const DEADLINE: Duration = Duration::from_secs(2);

const LEASE_TTL: Duration = Duration::from_secs(30);
static VALUE: [u8; 2048] = [b'v'; 2048];

/// What a client repeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Routine {
    /// A put, and a linearizable get of its key.
    PutGet,
    /// A put, and a scan of all shards that must find its key.
    Scan,
    /// A transaction that writes three keys, mostly across shards.
    Transaction,
    /// A put, and its event on a watch that stays open.
    OpenWatch,
    /// The same on a new watch.
    NewWatch,
    /// The whole life of a lease and a lock.
    Lock,
    /// As `PutGet`, on an etcd listener.
    Etcd,
}

impl Routine {
    pub(crate) const NATIVE: [Routine; 6] = [
        Routine::PutGet,
        Routine::Scan,
        Routine::Transaction,
        Routine::OpenWatch,
        Routine::NewWatch,
        Routine::Lock,
    ];
}

/// Why a routine did not complete.
#[derive(Clone, Debug)]
pub(crate) enum RoutineError {
    /// A request failed.
    Unavailable(String),
    /// A response was wrong, which no fault excuses.
    Wrong(&'static str),
}

type Result<T> = std::result::Result<T, RoutineError>;

fn timed<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(DEADLINE);
    request
}

/// Awaits a response or a message of a stream until the deadline.
async fn call<T>(
    what: &str,
    response: impl Future<Output = std::result::Result<T, Status>>,
) -> Result<T> {
    let cause = match tokio::time::timeout(DEADLINE, response).await {
        Ok(Ok(response)) => return Ok(response),
        Ok(Err(status)) => status.message().to_owned(),
        Err(_) => format!("no response within {DEADLINE:?}"),
    };
    Err(RoutineError::Unavailable(format!("{what}: {cause}")))
}

fn require(holds: bool, otherwise: &'static str) -> Result<()> {
    holds.then_some(()).ok_or(RoutineError::Wrong(otherwise))
}

/// A client with keys of its own, each of which it writes once.
pub(crate) struct Pinned {
    node: Channel,
    keyspace: String,
    prefix: String,
    keys: u64,
    watch: Option<Streaming<WatchResponse>>,
}

impl Pinned {
    pub(crate) fn new(node: Channel, keyspace: &str) -> Pinned {
        let prefix = format!("pinned-{:016x}-", rand::random::<u64>());
        Pinned { node, keyspace: keyspace.to_owned(), prefix, keys: 0, watch: None }
    }

    pub(crate) async fn execute(&mut self, routine: Routine) -> Result<()> {
        match routine {
            Routine::PutGet => self.put_and_get().await,
            Routine::Scan => self.scan().await,
            Routine::Transaction => self.commit().await,
            Routine::OpenWatch => self.watch(true).await,
            Routine::NewWatch => self.watch(false).await,
            Routine::Lock => self.lock().await,
            Routine::Etcd => self.put_and_range().await,
        }
    }

    fn next_key(&mut self) -> Bytes {
        self.keys += 1;
        format!("{}{:06}", self.prefix, self.keys).into()
    }

    /// Writes a new key and returns it.
    async fn put(&mut self) -> Result<Bytes> {
        let (key, keyspace) = (self.next_key(), self.keyspace.clone());
        let value = Bytes::from_static(&VALUE);
        let put = PutRequest { key: key.clone(), value, keyspace, ..Default::default() };
        call("Put", KvClient::new(self.node.clone()).put(timed(put))).await?;
        Ok(key)
    }

    async fn put_and_get(&mut self) -> Result<()> {
        let (key, keyspace) = (self.put().await?, self.keyspace.clone());
        let get = GetRequest { key, keyspace, ..Default::default() };
        let got = call("Get", KvClient::new(self.node.clone()).get(timed(get))).await?;
        require(got.get_ref().found, "a get missed an acknowledged put")
    }

    async fn scan(&mut self) -> Result<()> {
        let (prefix, keyspace) = (self.put().await?, self.keyspace.clone());
        let scan = ScanRequest { prefix, keyspace, ..Default::default() };
        let opened = call("Scan", KvClient::new(self.node.clone()).scan(timed(scan))).await?;
        let (mut messages, mut rows) = (opened.into_inner(), 0);
        while let Some(message) = call("Scan", messages.message()).await? {
            rows += message.rows.len();
        }
        require(rows == 1, "a scan did not return an acknowledged put once")
    }

    async fn commit(&mut self) -> Result<()> {
        let puts = (0..3).fold(txn::program(), |all, _| all.then(txn::put(self.next_key(), "v")));
        let (program, keyspace) = (Some(puts.build()), self.keyspace.clone());
        let commit = CommitRequest { program, keyspace, ..Default::default() };
        call("Commit", TxnClient::new(self.node.clone()).commit(timed(commit))).await.map(drop)
    }

    async fn open_watch(&mut self) -> Result<Streaming<WatchResponse>> {
        let (prefix, keyspace) = (self.prefix.clone().into(), self.keyspace.clone());
        let watch = WatchRequest { prefix, keyspace, ..Default::default() };
        let opened = call("Watch", HistoryClient::new(self.node.clone()).watch(watch)).await?;
        let mut responses = opened.into_inner();
        call("the start of a watch", responses.message()).await?;
        Ok(responses)
    }

    async fn watch(&mut self, stays_open: bool) -> Result<()> {
        if self.watch.is_none() || !stays_open {
            self.watch = Some(self.open_watch().await?);
        }
        let key = self.put().await?;
        // A watch that is only late is kept, since its user would not know that.
        let event = async {
            let responses = self.watch.as_mut().expect("it was opened above");
            let end = loop {
                match responses.message().await {
                    Ok(Some(WatchResponse { events, .. })) => {
                        if events.into_iter().filter_map(|it| it.row).any(|it| it.key == key) {
                            return Ok(());
                        }
                    }
                    Ok(None) => break Status::unavailable("the stream ended"),
                    Err(status) => break status,
                }
            };
            self.watch = None;
            Err(end)
        };
        call("the event of a watch", event).await
    }

    async fn lock(&mut self) -> Result<()> {
        let (key, name) = (self.next_key(), self.keyspace.clone());
        let mut leases = LeasesClient::new(self.node.clone());
        let mut locks = LocksClient::new(self.node.clone());

        let ttl = LEASE_TTL.try_into().ok();
        let grant = GrantLeaseRequest { ttl, keyspace: name.clone(), ..Default::default() };
        let granted = call("GrantLease", leases.grant_lease(timed(grant))).await?.into_inner();
        let id = granted.lease.unwrap_or_default().id;

        let rest = AcquireLockRequest { keyspace: name.clone(), ..Default::default() };
        let acquire = AcquireLockRequest { key: key.clone(), lease_id: id, ..rest };
        let lock = call("AcquireLock", locks.acquire_lock(timed(acquire))).await?.into_inner();
        require(lock.acquired, "a free lock was not acquired")?;

        let renew =
            KeepAliveRequest { ids: vec![id], keyspace: name.clone(), ..Default::default() };
        let renewal = call("KeepAlive", leases.keep_alive(timed(renew))).await?.into_inner();
        require(renewal.ended.is_empty(), "a lease ended early")?;
        if renewal.renewed.is_empty() {
            return Err(RoutineError::Unavailable("KeepAlive: the lease was not renewed".into()));
        }

        let (fence, keyspace) = (lock.holder.unwrap_or_default().fence, name.clone());
        let release = ReleaseLockRequest { key, fence, keyspace, ..Default::default() };
        call("ReleaseLock", locks.release_lock(timed(release))).await?;
        let revoke = RevokeLeaseRequest { id, keyspace: name, ..Default::default() };
        call("RevokeLease", leases.revoke_lease(timed(revoke))).await.map(drop)
    }

    async fn put_and_range(&mut self) -> Result<()> {
        let (key, value) = (self.next_key(), Bytes::from_static(&VALUE));
        let mut node = etcd::kv_client::KvClient::new(self.node.clone());
        let put = etcd::PutRequest { key: key.clone(), value, ..Default::default() };
        call("etcd's Put", node.put(timed(put))).await?;
        let range = etcd::RangeRequest { key, ..Default::default() };
        let found = call("etcd's Range", node.range(timed(range))).await?;
        require(found.get_ref().count == 1, "a range missed an acknowledged put")
    }
}
