//! A place in the queue of a lock or an election, which is given up if its caller leaves.
//!
//! A caller that gives up may at once try again, with the same lease and so the same key. Every
//! attempt therefore writes the key, and removes it only if no later attempt has written it since.
//! One that found the key does not remove it once it leads, which an earlier one may have reported.

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::etcdserverpb::compare::TargetUnion::{CreateRevision, ModRevision};
use quorate_proto::etcdserverpb::range_request::SortOrder;
use quorate_proto::etcdserverpb::request_op::Request::{RequestPut, RequestRange};
use quorate_proto::etcdserverpb::{
    CampaignRequest, LeaderKey, LeaseGrantRequest, PutRequest, RangeRequest, ResponseHeader,
    TxnRequest,
};
use quorate_proto::limits::TIMEOUT_DEFAULT;
use quorate_proto::span::KeyRange;
use quorate_proto::v1::{Failure, Reason};
use quorate_router::lifecycle::DrainGuard;
use quorate_state_machine::etcd::key_values;
use tokio::time::Instant;
use tonic::Code;

use super::keys::{delete, delete_unless_first, first, only_if, read, write};
use crate::lease;
use crate::ongoing::{LongCall, REPEAT_DELAY, retry_while_unavailable, wait_for_shard};
use crate::status::verbatim;
use crate::watch::KeyWatch;

/// The lease of a caller that names none, in seconds.
const DEFAULT_TTL: i64 = 60;
/// A withdrawal gives up only after both, because changes of the route can use up its attempts.
const WITHDRAW_ATTEMPTS: usize = 12;
const WITHDRAW_PATIENCE: Duration = Duration::from_secs(3);

pub(super) struct Candidate {
    long_call: LongCall,
    key: LeaderKey,
    /// The header of this attempt's write.
    entered: ResponseHeader,
    is_first: bool,
    /// Whether this attempt created the key.
    is_new: bool,
    /// Present while the key is to be removed on drop, which a draining node waits for.
    withdrawal: Option<DrainGuard>,
}

impl Candidate {
    /// Writes the key. That has a task of its own, so that it is undone if the caller leaves.
    pub async fn enter(long_call: LongCall, request: CampaignRequest) -> Result<Self, Failure> {
        let stopped = |_| Failure::of(Reason::OutcomeUnknown, "the node is shutting down");
        tokio::spawn(Box::pin(Self::write(long_call, request))).await.map_err(stopped)?
    }

    async fn write(long_call: LongCall, request: CampaignRequest) -> Result<Self, Failure> {
        let CampaignRequest { name, mut lease, value } = request;
        let in_flight = long_call.node_ctx.lifecycle.call();
        // A short deadline must not leave the outcome unknown.
        let timeout = long_call.context.remaining().max(TIMEOUT_DEFAULT);
        if lease == 0 {
            let new = LeaseGrantRequest { ttl: DEFAULT_TTL, id: 0 };
            lease = lease::grant(long_call.step(timeout), new).await?.id;
        }
        let suffix = format!("/{}{:x}", if lease < 0 { "-" } else { "" }, lease.unsigned_abs());
        let key = Bytes::from([&name, suffix.as_bytes()].concat());
        let put = PutRequest { key: key.clone(), value, lease, ..Default::default() };
        let own = RangeRequest { key: key.clone(), keys_only: true, ..Default::default() };
        let oldest = RangeRequest { keys_only: true, ..first(&name, SortOrder::Ascend) };
        let success =
            [RequestPut(put), RequestRange(own), RequestRange(oldest)].map(Into::into).into();
        let mut done =
            write(&long_call.step(timeout), TxnRequest { success, ..Default::default() }).await?;
        let entered = done.header.unwrap_or_default();
        let [own, oldest] = &key_values(&mut done)[..] else { return Err(expired()) };
        let (is_first, is_new) = (own.key == oldest.key, own.version == 1);
        let key = LeaderKey { name, key, rev: own.create_revision, lease };
        Ok(Self { long_call, key, entered, is_first, is_new, withdrawal: Some(in_flight) })
    }

    /// Waits until it is the oldest. Only its predecessor's end wakes it, or its own.
    pub async fn wait(&self, mut watch: KeyWatch) -> Result<Option<ResponseHeader>, Failure> {
        let Self { long_call, key: LeaderKey { name, key, rev, .. }, .. } = self;
        if self.is_first {
            return Ok(Some(self.entered));
        }
        let newest = first(name, SortOrder::Descend);
        let ahead = RangeRequest { max_create_revision: rev - 1, keys_only: true, ..newest };
        let txn = &only_if(key.clone(), CreateRevision(*rev), RequestRange(ahead));
        loop {
            let look = || async { read(&long_call.step(TIMEOUT_DEFAULT), txn.clone()).await };
            let (state, mut found) = retry_while_unavailable(&long_call.keyspace, look).await?;
            if !found.succeeded {
                return Err(expired());
            }
            let Some(ahead) = key_values(&mut found).pop() else {
                return Ok(long_call.step(TIMEOUT_DEFAULT).header(&state));
            };
            watch.follow(long_call, &[&ahead.key, key].map(|key| KeyRange::of(key, &[])), &state);
            watch.next().await?;
        }
    }

    /// Leaves the key to the caller.
    pub fn keep(mut self) -> LeaderKey {
        self.withdrawal = None;
        self.key.clone()
    }
}

impl Drop for Candidate {
    fn drop(&mut self) {
        let Some(in_flight) = self.withdrawal.take() else { return };
        let (long_call, key) = (self.long_call.clone(), self.key.key.clone());
        let removal =
            if self.is_new { delete(key.clone()) } else { delete_unless_first(&self.key) };
        let txn = only_if(key, ModRevision(self.entered.revision), removal);
        tokio::spawn(async move {
            let _delays_drain = in_flight;
            let until = Instant::now() + WITHDRAW_PATIENCE;
            for attempt in 1.. {
                let Err(failure) = write(&long_call.step(TIMEOUT_DEFAULT), txn.clone()).await
                else {
                    return;
                };
                let is_exhausted = attempt >= WITHDRAW_ATTEMPTS && Instant::now() >= until;
                if is_exhausted || long_call.node_ctx.lifecycle.refuses() {
                    let error = failure.message;
                    tracing::warn!(error, "etcd API: a cancelled lock stays until its lease ends");
                    return;
                }
                wait_for_shard(&long_call.keyspace, REPEAT_DELAY).await;
            }
        });
    }
}

fn expired() -> Failure {
    verbatim(Code::Unknown, "mutex: session is expired")
}
