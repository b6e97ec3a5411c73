//! One attempt: choosing a node, sending the request, and deciding how long to wait for it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_proto::v1::{AckLevel, GetMapRequest, Reason};

use super::request::AnyRequest;
use super::{Call, failover};
use crate::attempt::{AttemptError, Effect};
use crate::channel::Channel;
use crate::flow::FlowPermit;
use crate::inner::get_map;
use crate::pool::{Connection, ConnectionHealth};
use crate::retry::RetryClass;
use crate::router::Route;
use crate::rpc::Answer;
use crate::sender::AttemptSender;

/// How often an attempt that has exceeded its soft timeout checks for a better node.
const RECHECK_INTERVAL: Duration = Duration::from_millis(100);

/// How long a node may take to confirm that it leads a shard.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

impl Call<'_> {
    /// Makes one attempt on the best node that has not been tried in this round.
    pub(super) async fn attempt(
        &mut self,
        request: &dyn AnyRequest,
    ) -> Result<Box<dyn Answer>, AttemptError> {
        let inner = self.inner;
        let table = Arc::clone(&self.table);
        let picked = match self.options.route {
            Route::Sticky => Box::pin(self.sticky_node()).await,
            route => inner.router.pick(&table, self.shard, route, &self.tried),
        };
        let Some(mut connection) = picked else {
            // Every node has been tried in this round.
            self.tried.clear();
            let last = self.last.take();
            return Err(AttemptError {
                broken: false,
                effect: Effect::None,
                ..last.unwrap_or_else(|| AttemptError::unreachable("no node is known".into()))
            });
        };
        self.tried.push(Arc::clone(&connection));
        if !connection.has_connected() && !matches!(self.options.route, Route::Node(_)) {
            connection = Box::pin(inner.router.reachable(connection)).await;
        }
        // After the soft timeout, the attempt may be abandoned for another node. A write without a
        // session cannot be repeated, so it gets all the remaining time.
        let soft_timeout = match self.options.class {
            RetryClass::Read | RetryClass::SessionWrite if inner.config.retries => {
                self.backoff.soft_timeout()
            }
            RetryClass::Read | RetryClass::SessionWrite | RetryClass::SessionlessWrite => {
                self.remaining()
            }
        };
        let _permit = match self.traits.is_work && !self.traits.may_wait {
            true => Some(self.acquire_permit(&connection).await?),
            false => None,
        };
        let channel = match connection.open_channel() {
            Some(channel) => channel,
            None => Box::pin(self.connect(&connection, soft_timeout.min(self.remaining()))).await?,
        };
        let generation = channel.1;
        // A pipelined write waits only briefly for a transaction. A unary one stays in the
        // queue, so that a contended key cannot starve it.
        let was_locked =
            self.last.as_ref().and_then(AttemptError::reason) == Some(Reason::KeyLocked);
        let sender = AttemptSender {
            pipelined: inner.config.pipelined && !was_locked,
            request_id: &self.request_id,
            deadline: self.options.deadline,
        };
        let (started, mut wait) = (Instant::now(), soft_timeout);
        let may_await_updates =
            self.options.route == Route::Sticky && self.options.class == RetryClass::Read;
        let mut may_be_queued = self.traits.may_be_queued || was_locked || may_await_updates;
        let mut sent = std::pin::pin!(async {
            if !self.traits.names_cluster && inner.must_identify(&connection) {
                Box::pin(inner.identify(&connection, channel.0.clone())).await?;
            }
            request.send(&sender, &connection, channel).await
        });
        loop {
            let response = match std::mem::take(&mut may_be_queued) {
                true => Box::pin(self.while_serving(&connection, wait, &mut sent)).await,
                false => tokio::time::timeout(wait.min(self.remaining()), &mut sent).await.ok(),
            };
            match response {
                Some(Ok(response)) => {
                    connection.record_response();
                    connection.flow().record_response();
                    return Ok(response);
                }
                Some(Err(error)) => {
                    return Err(record_failure(error, &connection, (started, generation)));
                }
                None => {}
            }
            let silent = connection.is_unresponsive_since(started);
            // Abandon the attempt only if another node has a free permit. That node may be a last
            // resort and unreachable, but finding out is cheap.
            let other = inner.router.pick(&table, self.shard, self.options.route, &self.tried);
            let has_alternative =
                other.is_some_and(|other| other.flow().has_capacity()) && !self.needs_all_voters();
            let in_time = !self.remaining().is_zero();
            if in_time && !(has_alternative && (silent || inner.retries.take())) {
                wait = RECHECK_INTERVAL;
                continue;
            }
            if silent {
                connection.mark_suspect();
            }
            return Err(AttemptError::timed_out(connection.address(), started.elapsed()));
        }
    }

    /// Awaits `response` for as long as `node` confirms, after each `interval`, that it serves the
    /// shard. A request that is queued behind a transaction would lose its place in a retry.
    async fn while_serving<T>(
        &self,
        node: &Arc<Connection>,
        interval: Duration,
        response: impl Future<Output = T>,
    ) -> Option<T> {
        let serves = async {
            loop {
                tokio::time::sleep(interval).await;
                if !self.still_serves(node).await {
                    break;
                }
            }
        };
        tokio::select! {
            biased;
            response = response => Some(response),
            _ = tokio::time::timeout(self.remaining(), serves) => None,
        }
    }

    /// Returns whether `node` leads the shard or, if no leader is needed, whether it responds.
    async fn still_serves(&self, node: &Arc<Connection>) -> bool {
        let deadline = Instant::now() + PROBE_TIMEOUT;
        if matches!(self.options.route, Route::Sticky | Route::Any) {
            return failover::probe(self.inner, Arc::clone(node), deadline).await.is_ok();
        }
        let Some(shard) = self.shard.map(|p| self.table.shard(p).id) else { return false };
        let request = GetMapRequest { newer_than: self.inner.router.epoch(), ..Default::default() };
        get_map(node, request, deadline).await.is_ok_and(|response| {
            response.leaders.iter().any(|it| (it.shard, it.node_id) == (shard, response.node_id))
        })
    }

    /// Returns whether a write waits for every voter. No other node would be faster, and only this
    /// attempt's response can tell that the write is applied.
    fn needs_all_voters(&self) -> bool {
        let mandatory = self.table.keyspace(&self.keyspace).map(|it| it.settings().ack());
        self.traits
            .ack_level
            .is_some_and(|ack| ack == AckLevel::All || mandatory == Some(AckLevel::All))
    }

    /// Connects to a node, and returns the channel and its generation.
    async fn connect(
        &mut self,
        to: &Connection,
        timeout: Duration,
    ) -> Result<(Channel, u64), AttemptError> {
        let channel = match tokio::time::timeout(timeout, to.channel()).await {
            Ok(channel) => channel.inspect_err(|_| self.backoff.connection_refused()),
            Err(_) => {
                Err(format!("{} did not accept a connection within {timeout:.1?}", to.address()))
            }
        };
        channel.map_err(AttemptError::unreachable)
    }

    /// Waits for a flow-control permit for at most half of the remaining time. An attempt that
    /// started later would probably time out with an unknown outcome.
    async fn acquire_permit<'a>(
        &mut self,
        node: &'a Arc<Connection>,
    ) -> Result<FlowPermit<'a>, AttemptError> {
        let address = node.address();
        if let Some(permit) = node.flow().try_acquire() {
            return Ok(permit);
        }
        let (health, at_most) = (node.health(), self.remaining() / 2);
        let Some(permit) = Box::pin(node.flow().acquire(at_most)).await else {
            self.throttled = true;
            let message = format!(
                "too many requests in flight to {address}; this request was queued for \
                 {at_most:.1?} and was not sent"
            );
            return Err(AttemptError::local(Reason::Overloaded, message));
        };
        // Earlier requests found the node unresponsive while this one waited.
        if health == ConnectionHealth::Healthy && node.health() == ConnectionHealth::Suspect {
            let message = format!("{address} is not responding to earlier requests");
            return Err(AttemptError::unreachable(message));
        }
        Ok(permit)
    }
}

/// Updates the connection's health and flow control after a failed attempt, and returns `error`.
fn record_failure(
    error: AttemptError,
    connection: &Connection,
    (started, generation): (Instant, u64),
) -> AttemptError {
    if error.is_timeout() {
        if connection.is_unresponsive_since(started) {
            connection.mark_suspect();
        }
        return error;
    }
    match error.broken {
        true => connection.close(generation),
        false if error.is_node_specific() || error.is_starting() => {
            connection.record_rejection(generation);
        }
        false => connection.record_response(),
    }
    match error.reason() {
        Some(Reason::Overloaded) if !error.is_node_specific() => {
            connection.flow().record_overload();
        }
        _ => connection.flow().record_response(),
    }
    error
}
