//! The requests of each load, from generated stubs that use random nodes and make one attempt.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_client::txn;
use quorate_loadgen::ValueGenerator;
use quorate_proto::v1::history_client::HistoryClient;
use quorate_proto::v1::kv_client::KvClient;
use quorate_proto::v1::leases_client::LeasesClient;
use quorate_proto::v1::locks_client::LocksClient;
use quorate_proto::v1::txn_client::TxnClient;
use quorate_proto::v1::{
    AcquireLockRequest, CommitRequest, CutRequest, GrantLeaseRequest, PutRequest,
    ReleaseLockRequest,
};
use tokio::sync::Mutex;
use tonic::transport::Channel;

use crate::args::OverloadKind;
use crate::error::KvbenchError;
use crate::load;
use crate::samples::{CONNECTIONS, Failed, within};
use crate::testbed::connect;

const ACCOUNTS: u32 = 10;
const LARGE_KEYS: u32 = 256;
const LARGE_BYTES: usize = 256 << 10;
const SMALL_BYTES: usize = 1 << 10;
const LOCK: &str = "lock";

/// Longer than any run, so that leases need no renewal.
const LEASE_TTL: Duration = Duration::from_secs(86_400);

/// How long the lease of a contender that gave up stays unused, so that no other inherits its
/// place.
const LEASE_REST: Duration = Duration::from_millis(600);

pub(super) struct Stubs {
    kind: OverloadKind,
    channels: Vec<Channel>,
    /// The connections of the requests beside the load.
    others: Vec<Channel>,
    /// Shared by all puts, so that the load generator takes less CPU time from the nodes.
    value: Bytes,
    /// The leases that no request is using.
    leases: Arc<Mutex<Vec<u64>>>,
}

fn any(channels: &[Channel]) -> Channel {
    channels[rand::random_range(0..channels.len())].clone()
}

impl Stubs {
    pub(super) async fn connect(
        kind: OverloadKind,
        endpoints: &[String],
    ) -> Result<Arc<Stubs>, KvbenchError> {
        Ok(Arc::new(Stubs {
            kind,
            channels: connect(endpoints, CONNECTIONS).await?,
            others: connect(endpoints, 1).await?,
            value: ValueGenerator::new(0, 0, LARGE_BYTES).next_value().into(),
            leases: Arc::default(),
        }))
    }

    /// Executes one operation of the load.
    pub(super) async fn send(self: Arc<Self>, deadline: Duration) -> Result<(), Failed> {
        let node = any(&self.channels);
        match self.kind {
            OverloadKind::Transfers => transfer(node, deadline).await,
            OverloadKind::HotKey => self.put(node, "hot".into(), SMALL_BYTES, deadline).await,
            OverloadKind::Lock => self.contend(node, deadline).await,
            OverloadKind::LargePuts => {
                let key = format!("large/{}", rand::random_range(0..LARGE_KEYS));
                self.put(node, key, LARGE_BYTES, deadline).await
            }
        }
    }

    pub(super) async fn put_other_key(self: Arc<Self>, deadline: Duration) -> Result<(), Failed> {
        self.put(any(&self.others), load::key(), SMALL_BYTES, deadline).await
    }

    /// Takes a strict cut, except beside large puts, whose history would fill the disk.
    pub(super) async fn strict_cut(self: Arc<Self>, deadline: Duration) -> Result<(), Failed> {
        if self.kind != OverloadKind::LargePuts {
            let cut = CutRequest { strict: true, ..Default::default() };
            HistoryClient::new(any(&self.others)).cut(within(deadline, cut)).await?;
        }
        Ok(())
    }

    async fn put(
        &self,
        node: Channel,
        key: String,
        bytes: usize,
        deadline: Duration,
    ) -> Result<(), Failed> {
        let (key, value) = (key.into(), self.value.slice(..bytes));
        let put = PutRequest { key, value, ..Default::default() };
        KvClient::new(node).put(within(deadline, put)).await?;
        Ok(())
    }

    async fn contend(&self, node: Channel, deadline: Duration) -> Result<(), Failed> {
        let idle = self.leases.lock().await.pop();
        let lease = match idle {
            Some(lease) => lease,
            None => grant(node.clone(), deadline).await?,
        };
        let result = take_and_release(node, lease, deadline).await;
        if matches!(result, Ok(false)) {
            let leases = self.leases.clone();
            tokio::spawn(async move {
                tokio::time::sleep(LEASE_REST).await;
                leases.lock().await.push(lease);
            });
            return Err(Failed { is_refused: true, message: "the wait for the lock ended".into() });
        }
        // After an error the lease may hold the lock, which its next user then releases.
        self.leases.lock().await.push(lease);
        result.map(drop)
    }
}

async fn transfer(node: Channel, deadline: Duration) -> Result<(), Failed> {
    let from = rand::random_range(0..ACCOUNTS);
    let to = (from + rand::random_range(1..ACCOUNTS)) % ACCOUNTS;
    let add = |account: u32, amount| txn::increment(format!("account/{account:07}"), amount);
    let program = Some(txn::program().then(add(from, -1)).then(add(to, 1)).build());
    let commit = CommitRequest { program, ..Default::default() };
    TxnClient::new(node).commit(within(deadline, commit)).await?;
    Ok(())
}

async fn grant(node: Channel, deadline: Duration) -> Result<u64, Failed> {
    let grant = GrantLeaseRequest { ttl: LEASE_TTL.try_into().ok(), ..Default::default() };
    let granted = LeasesClient::new(node).grant_lease(within(deadline, grant)).await?;
    Ok(granted.into_inner().lease.unwrap_or_default().id)
}

/// Returns whether the lock was acquired.
async fn take_and_release(
    node: Channel,
    lease_id: u64,
    deadline: Duration,
) -> Result<bool, Failed> {
    let (mut locks, wait) = (LocksClient::new(node), deadline.try_into().ok());
    let acquire = AcquireLockRequest { key: LOCK.into(), lease_id, wait, ..Default::default() };
    let lock = locks.acquire_lock(within(deadline, acquire)).await?.into_inner();
    if lock.acquired {
        let fence = lock.holder.unwrap_or_default().fence;
        let release = ReleaseLockRequest { key: LOCK.into(), fence, ..Default::default() };
        locks.release_lock(within(deadline, release)).await?;
    }
    Ok(lock.acquired)
}
