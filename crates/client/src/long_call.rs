//! Failover for watches and long polls. Unlike other calls, they need no deadline, and a late
//! response is no sign of trouble.

use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_proto::v1::Outcome;
use tonic::{Code, Request};

use crate::attempt::{AttemptError, Effect};
use crate::call::RETRY_TIME_MIN;
use crate::channel::Channel;
use crate::error::{Error, Result};
use crate::inner::ClientInner;
use crate::outage::Outage;
use crate::pool::{Connection, ConnectionHealth};
use crate::retry::{self, Backoff, RetryAction, RetryClass};
use crate::router::{Route, Router, RoutingTable};
use crate::rpc::Rpc;
use crate::stream_pool::StreamSlot;

/// Takes the nodes in turn.
#[derive(Debug, Default)]
pub(crate) struct Rotation {
    tried: Vec<Arc<Connection>>,
}

impl Rotation {
    /// Returns the best healthy node that has not had its turn, or else starts a new round.
    pub fn next(
        &mut self,
        router: &Router,
        route: Route,
        shard: impl FnOnce(&RoutingTable) -> Option<usize>,
    ) -> Result<Arc<Connection>, AttemptError> {
        let table = router.table();
        let shard = shard(&table);
        let pick = |tried: &[_]| router.pick(&table, shard, route, tried);
        let healthy = |tried| pick(tried).filter(|it| it.health() == ConnectionHealth::Healthy);
        let node = healthy(&self.tried).or_else(|| healthy(&[]));
        let node = node.or_else(|| pick(&self.tried)).or_else(|| pick(&[]));
        let node = node.ok_or_else(|| AttemptError::unreachable("no node is known".into()))?;
        if self.tried.iter().any(|tried| Arc::ptr_eq(tried, &node)) {
            self.tried.clear();
        }
        self.tried.push(Arc::clone(&node));
        Ok(node)
    }
}

/// The retry state of a watch or long poll.
#[derive(Debug)]
pub(crate) struct LongCall {
    pub inner: Arc<ClientInner>,
    /// When to give up; `None` = never.
    pub deadline: Option<Instant>,
    pub backoff: Backoff,
    pub outage: Outage,
    rotation: Rotation,
    maybe_applied: bool,
}

impl LongCall {
    pub fn new(inner: &Arc<ClientInner>, deadline: Option<Instant>) -> LongCall {
        LongCall {
            inner: Arc::clone(inner),
            deadline,
            backoff: Backoff::default(),
            outage: Outage::new("a watch or wait"),
            rotation: Rotation::default(),
            maybe_applied: false,
        }
    }

    /// Makes one attempt on the next node.
    pub async fn attempt<T, F: Future<Output = Result<T, AttemptError>>>(
        &mut self,
        route: Route,
        shard: impl FnOnce(&RoutingTable) -> Option<usize>,
        timeout: Duration,
        send: impl FnOnce(Channel) -> F,
    ) -> Result<(T, StreamSlot), AttemptError> {
        self.inner.ensure_map(Instant::now() + timeout.min(time_until(self.deadline))).await;
        self.inner.clusters.check()?;
        let node = self.rotation.next(&self.inner.router, route, shard)?;
        let node = self.inner.router.reachable(node).await;
        let timeout = timeout.min(time_until(self.deadline));
        let until = tokio::time::Instant::now() + timeout;
        let timed_out = || AttemptError::timed_out(node.address(), timeout);
        let connected = tokio::time::timeout_at(until, node.stream_channel()).await;
        let connected = connected.unwrap_or_else(|_| Err(timed_out().message));
        let (channel, slot) =
            connected.inspect_err(|_| node.mark_suspect()).map_err(AttemptError::unreachable)?;
        let sent = async {
            if self.inner.must_identify(&node) {
                self.inner.identify(&node, channel.clone()).await?;
            }
            send(channel).await
        };
        let response = tokio::time::timeout_at(until, Box::pin(sent)).await;
        let response = response.unwrap_or_else(|_| Err(timed_out()));
        Ok((response.inspect_err(|error| retire_after(&slot, error))?, slot))
    }

    /// Sends a request that the node may hold for `wait`. Returns `None` if it must be repeated.
    pub async fn poll<R: Rpc>(&mut self, message: &R, wait: Duration) -> Result<Option<R::Answer>> {
        let timeout = (wait + self.inner.config.timeout).min(time_until(self.deadline));
        let mut request = Request::new(message.clone());
        request.set_timeout(timeout);
        let send = |channel| async {
            R::send(channel, request).await.map_err(|status| AttemptError::from_status(&status))
        };
        match self.attempt(Route::Leader, |table| message.shard(table), timeout, send).await {
            Ok((response, _)) => {
                (self.rotation, self.backoff) = Default::default();
                self.outage.record_success();
                if message.reads_current() {
                    self.inner.check_primary(message.keyspace()).map_err(|it| it.into_error(""))?;
                }
                Ok(Some(response.into_inner()))
            }
            Err(error) => self.back_off(error).await.map(|()| None),
        }
    }

    /// Has the node of the last attempt identified, which also reveals a newer map.
    pub fn identify_node(&self) {
        self.rotation.tried.last().inspect(|node| self.inner.identify_in_background(node));
    }

    /// Waits before the next attempt.
    ///
    /// # Errors
    /// Returns `error` if it is permanent, or no time is left.
    pub async fn back_off(&mut self, error: AttemptError) -> Result<()> {
        tracing::debug!(error = error.message, "attempt: failed");
        self.maybe_applied |= error.effect == Effect::Maybe;
        observe_failure(&self.inner, &error);
        self.outage.record_failure(&error, Instant::now());
        let is_transient = match error.code {
            Code::Unauthenticated => self.inner.login.report_rejection(),
            _ => retry::next(RetryClass::Read, &error) != RetryAction::GiveUp,
        };
        let wait = self.backoff.wait(error.retry_after());
        let has_time = wait + RETRY_TIME_MIN < time_until(self.deadline);
        if !(is_transient && has_time && self.inner.config.retries) {
            return Err(error.into_error(""));
        }
        tokio::time::sleep(wait).await;
        Ok(())
    }

    /// Converts the final error of a call that writes.
    pub fn write_error(&self, error: Error) -> Error {
        match error {
            Error::NotApplied(detail) if self.maybe_applied => {
                Error::Unknown { detail, write: None }.with_outcome(Outcome::Unknown)
            }
            error => error,
        }
    }
}

/// Keeps the map current for a client that receives no receipts.
pub(crate) fn observe_failure(inner: &ClientInner, error: &AttemptError) {
    inner.observe_mode(error);
    match &error.failure {
        Some(failure) => {
            inner.observe_epoch(failure.map_epoch);
            inner.router.update_leader(failure.shard, failure.leader_node_id);
        }
        // The node may have been replaced.
        None => inner.refresh_if_due(),
    }
}

/// Retires a connection that may be the cause of `error`.
pub(crate) fn retire_after(slot: &StreamSlot, error: &AttemptError) {
    if error.failure.is_none() || error.is_node_specific() || error.is_auth_error() {
        slot.retire();
    }
}

pub(crate) fn time_until(deadline: Option<Instant>) -> Duration {
    deadline.map_or(Duration::MAX, |deadline| deadline.saturating_duration_since(Instant::now()))
}
