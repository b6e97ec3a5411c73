//! The retry loop. A *call* is one logical request, and an *attempt* sends it to one node.
//!
//! The loop routes each attempt, attaches the write session, and determines the outcome of the call
//! from the effects of all its attempts.

mod failover;
mod write_session;

use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::TryFutureExt;
use quorate_proto::limits::{DECODE_BYTES_MAX, REQUEST_BYTES_MAX};
use quorate_proto::v1::{AckLevel, GetMapRequest, Outcome, Reason};

use self::write_session::SESSIONS_REPLACED_MAX;
use crate::attempt::{AttemptError, Effect};
use crate::channel::Channel;
use crate::error::{Detail, Error, Result};
use crate::flow::FlowPermit;
use crate::inner::{ClientInner, get_map};
use crate::pool::{Connection, ConnectionHealth};
use crate::retry::{self, Backoff, RetryAction, RetryClass};
use crate::router::{Route, RoutingTable};
use crate::rpc::{Answer, Rpc};
use crate::sender::AttemptSender;
use crate::session::SequenceGuard;
use crate::write_id::{WriteId, WriteIdSlot};

/// Minimum remaining time for another attempt.
pub(crate) const RETRY_TIME_MIN: Duration = Duration::from_millis(100);
/// After a write is shed, it is not retried in the last 1/N of the time that then remained.
/// Overloaded nodes respond late, which would leave the outcome unknown.
const SHED_TIME_DIVISOR: u32 = 10;

/// How often an attempt that has exceeded its soft timeout checks for a better node.
const RECHECK_INTERVAL: Duration = Duration::from_millis(100);

/// How long a node may take to confirm that it leads a shard.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// The largest request that the client sends: the nodes' decoding limit, less space for the route
/// and session. Nodes enforce their lower request limit themselves.
const SENDABLE_BYTES_MAX: usize = DECODE_BYTES_MAX - (1 << 10);

/// Selects the session that deduplicates a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SessionMode {
    /// No session: a read, or a write that is sent once.
    None,
    /// The next sequence number of the client's own session.
    Shared,
    /// A dedicated session, which is closed by this write.
    OneShot,
    /// The session and sequence number of an earlier write whose outcome is unknown.
    Explicit(WriteId),
}

/// Routing, retry and session options for one call.
#[derive(Debug)]
pub(crate) struct CallOptions {
    pub route: Route,
    pub class: RetryClass,
    pub session: SessionMode,
    /// Receives the write id on behalf of the caller.
    pub slot: Option<WriteIdSlot>,
    pub deadline: Instant,
}

/// The state of one call.
struct Call<'a> {
    inner: &'a ClientInner,
    options: CallOptions,
    /// The name of the keyspace; empty for the default keyspace.
    keyspace: String,
    /// Whether the shard follows from the write id instead of a key.
    is_append: bool,
    /// The routing table of the last attempt. `shard` is a position in this table.
    table: Arc<RoutingTable>,
    shard: Option<usize>,
    ticket: Option<SequenceGuard>,
    /// The nodes tried in this round. Once all have been tried, a new round starts after a backoff.
    tried: Vec<Arc<Connection>>,
    /// Whether an earlier attempt may have been applied and its outcome is still unknown.
    maybe_applied: bool,
    /// The failure that reported the write as committed. No later failure makes that untrue.
    applied: Option<Box<Detail>>,
    /// Number of sessions that replaced rejected ones.
    sessions_replaced: u32,
    /// Whether the call timed out waiting for a flow-control permit.
    throttled: bool,
    /// Minimum remaining time for a retry.
    retry_time_min: Duration,
    backoff: Backoff,
    request_id: String,
    last: Option<AttemptError>,
}

impl ClientInner {
    /// Sends a request, retrying until it succeeds, fails permanently or reaches its deadline.
    pub(crate) fn execute<R: Rpc>(
        &self,
        request: R,
        options: CallOptions,
    ) -> impl Future<Output = Result<R::Answer>> {
        self.execute_avoiding(request, options, None).map_ok(|(response, _)| response)
    }

    /// Like [`Self::execute`], but prefers nodes other than `avoid`, and also returns the node that
    /// responded.
    ///
    /// Futures on rare paths are boxed, here and below. Otherwise they would enlarge the future of
    /// every call, which is copied whenever it moves.
    async fn execute_avoiding<R: Rpc>(
        &self,
        mut request: R,
        options: CallOptions,
        avoid: Option<Arc<Connection>>,
    ) -> Result<(R::Answer, Option<Arc<Connection>>)> {
        self.retries.record_call();
        let mut call = Call {
            inner: self,
            options,
            keyspace: request.keyspace().to_owned(),
            is_append: request.is_append(),
            table: self.router.table(),
            shard: None,
            ticket: None,
            tried: avoid.into_iter().collect(),
            maybe_applied: false,
            applied: None,
            sessions_replaced: 0,
            throttled: false,
            retry_time_min: RETRY_TIME_MIN,
            backoff: Backoff::default(),
            request_id: self.request_ids.next(),
            last: None,
        };
        let bytes = request.encoded_len();
        if bytes > SENDABLE_BYTES_MAX {
            let message = format!(
                "the request is {bytes} bytes long; the limit is {REQUEST_BYTES_MAX} bytes"
            );
            return Err(call.give_up(AttemptError::local(Reason::TooLarge, message)));
        }
        if let Some(message) = request.undecodable() {
            return Err(call.give_up(AttemptError::local(Reason::TooLarge, message)));
        }
        loop {
            if call.remaining() < call.min_attempt_time() {
                return Err(call.deadline_error());
            }
            if let Err(error) = call.prepare(&mut request).await {
                Box::pin(call.handle_failure(error)).await?;
                continue;
            }
            match call.attempt(&request).await {
                Ok(response) => {
                    self.observe_response(&request, &response);
                    return Ok((response, call.tried.pop()));
                }
                Err(error) => Box::pin(call.handle_failure(error)).await?,
            }
        }
    }

    fn observe_response<R: Rpc>(&self, request: &R, response: &R::Answer) {
        if let Some(receipt) = response.receipt() {
            self.router.update_leader(receipt.shard, receipt.leader_node_id);
            self.observe_epoch(receipt.map_epoch);
            if receipt.ack() != AckLevel::Leader {
                self.early_writes.confirm(receipt);
            } else if let Some(key) = request.key() {
                self.early_writes.record(request.keyspace(), key, receipt);
            }
        }
        if let Some(token) = response.token() {
            self.tokens.merge(token);
        }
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
        false if error.is_node_specific() => connection.record_rejection(generation),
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

impl Call<'_> {
    fn remaining(&self) -> Duration {
        self.options.deadline.saturating_duration_since(Instant::now())
    }

    /// Returns the minimum time needed for the next attempt. A retry with less time would only turn
    /// "not applied" into "unknown".
    fn min_attempt_time(&self) -> Duration {
        match self.last {
            None => Duration::from_nanos(1),
            // The outcome is already unknown, so a late retry cannot make it worse.
            Some(_) if self.maybe_applied => RETRY_TIME_MIN,
            Some(_) => self.retry_time_min,
        }
    }

    /// Sets route and session for the next attempt.
    async fn prepare<R: Rpc>(&mut self, request: &mut R) -> Result<(), AttemptError> {
        self.inner.ensure_map(self.options.deadline).await;
        self.inner.clusters.check()?;
        let table = self.inner.router.table();
        if table.map.partial && table.keyspace(&self.keyspace).is_none() {
            self.inner.observe_hidden_keyspace();
        }
        if self.options.route == Route::KeyspaceLevel
            && let Some(keyspace) = table.keyspace(&self.keyspace)
        {
            self.options.route = Route::for_level(keyspace.settings().default_read());
        }
        self.shard = request.shard(&table);
        request.set_route(table.hint(self.shard));
        self.table = table;
        if self.options.class == RetryClass::Read {
            return Ok(());
        }
        let session = self.write_session().await?;
        if let (Some(slot), Some(session)) = (&self.options.slot, &session) {
            slot.set(WriteId { session: session.id.clone(), sequence: session.sequence });
        }
        if let Some(session) = session.as_ref().filter(|_| self.is_append) {
            self.shard = self.table.shard_of_append(&self.keyspace, &session.id, session.sequence);
            request.set_route(self.table.hint(self.shard));
        }
        request.set_session(session);
        Ok(())
    }

    /// Awaits a client-side resource, and fails with `message` at the deadline.
    async fn with_deadline<T>(
        &self,
        what: impl Future<Output = T>,
        message: &str,
    ) -> Result<T, AttemptError> {
        let waited = tokio::time::timeout(self.remaining(), what).await;
        waited.map_err(|_| AttemptError::local(Reason::Overloaded, message))
    }

    /// Makes one attempt on the best node that has not been tried in this round.
    async fn attempt<R: Rpc>(&mut self, request: &R) -> Result<R::Answer, AttemptError> {
        let inner = self.inner;
        let table = Arc::clone(&self.table);
        let picked = match self.options.route {
            Route::Sticky => Box::pin(self.sticky_node()).await,
            route => inner.router.pick(&table, self.shard, route, &self.tried),
        };
        let Some(connection) = picked else {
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
        let _permit = match R::IS_WORK && !request.may_wait() {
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
        let mut may_be_queued = R::TAKES_LOCKS || was_locked || may_await_updates;
        let mut sent = std::pin::pin!(sender.send(&connection, channel, request));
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
            let has_alternative = other.is_some_and(|other| other.flow().has_capacity())
                && !self.needs_all_voters(request);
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

    /// Returns whether `node` leads the shard or, for a CRDT shard, whether it responds at all.
    async fn still_serves(&self, node: &Arc<Connection>) -> bool {
        let deadline = Instant::now() + PROBE_TIMEOUT;
        if self.options.route == Route::Sticky {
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
    fn needs_all_voters(&self, request: &impl Rpc) -> bool {
        let mandatory = self.table.keyspace(&self.keyspace).map(|it| it.settings().ack());
        request
            .ack_level()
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

    /// Updates the routing state after a failed attempt, and backs off before the next one.
    ///
    /// # Errors
    /// Returns the call's final error if it will not be retried.
    async fn handle_failure(&mut self, error: AttemptError) -> Result<()> {
        self.maybe_applied |=
            error.effect == Effect::Maybe && self.options.class != RetryClass::Read;
        if error.reason() == Some(Reason::Overloaded) && self.options.class != RetryClass::Read {
            self.retry_time_min = self.retry_time_min.max(self.remaining() / SHED_TIME_DIVISOR);
        }
        if error.is_applied() {
            self.applied = Some(Box::new(error.clone().detail(&self.request_id)));
        }
        let mut known_leader = false;
        if let Some(failure) = &error.failure {
            self.inner.observe_epoch(failure.map_epoch);
            if failure.leader_node_id != 0 {
                let before = self.shard.map(|p| self.table.leader(p));
                self.inner.router.update_leader(failure.shard, failure.leader_node_id);
                let after = self.shard.map(|p| self.table.leader(p));
                known_leader = before != after;
            }
        }
        tracing::debug!(
            request_id = self.request_id,
            reason = error.reason().map(Reason::name),
            error = error.message,
            "attempt: failed"
        );
        let wait = match self.next_action(&error) {
            _ if !self.inner.config.retries || self.throttled => {
                return Err(self.give_up(error));
            }
            RetryAction::GiveUp => return Err(self.give_up(error)),
            RetryAction::TryAnotherNode if self.tried.is_empty() => Some(self.backoff.wait(None)),
            RetryAction::TryAnotherNode => None,
            // The failure named a new leader, so try that node without a backoff.
            RetryAction::Wait if known_leader => None,
            RetryAction::Wait => {
                self.tried.clear();
                Some(self.backoff.wait(error.retry_after()))
            }
            RetryAction::RefreshMap => {
                self.tried.clear();
                self.inner.refresh_map(self.options.deadline).await;
                Some(self.backoff.wait(None))
            }
            RetryAction::NewSession => {
                self.tried.clear();
                let earlier =
                    self.maybe_applied || matches!(self.options.session, SessionMode::Explicit(_));
                let from_future = error.reason() == Some(Reason::SessionFromFuture);
                match earlier {
                    // Keep the session, which may hold the response. The shard's log time will
                    // catch up with it.
                    true if from_future => Some(self.backoff.wait(None)),
                    true => return Err(self.give_up(error)),
                    false if self.sessions_replaced >= SESSIONS_REPLACED_MAX => {
                        return Err(self.give_up(error));
                    }
                    false => self.replace_session(&error).await?,
                }
            }
        };
        let (needs_budget, retry_after) = (retry::needs_budget(&error), error.retry_after());
        self.last = Some(error);
        self.pause(wait, needs_budget, retry_after).await
    }

    /// Applies the retry policy, with the exceptions that depend on how the attempt was routed.
    fn next_action(&mut self, error: &AttemptError) -> RetryAction {
        if let Some(action) = self.failover_action(error) {
            return action;
        }
        let was_near = self.options.route == Route::Replica && self.table.has_near_nodes();
        if was_near && retry::may_succeed_farther(error) {
            self.options.route = if self.shard.is_some() { Route::Leader } else { Route::Any };
            return RetryAction::TryAnotherNode;
        }
        match error.reason().filter(|_| !self.keyspace.is_empty()) {
            // The client's map has the keyspace, so either that map or the node's is outdated.
            Some(Reason::BadKeyspace) if self.table.keyspace(&self.keyspace).is_some() => {
                RetryAction::RefreshMap
            }
            // The session belongs to a dropped keyspace of the same name.
            Some(Reason::BadToken) if self.ticket.is_some() => RetryAction::NewSession,
            _ => retry::next(self.options.class, error),
        }
    }

    /// Sleeps for `wait` and, if `needs_budget` is set, until the budget allows a retry.
    ///
    /// # Errors
    /// Returns the call's final error if the deadline would pass first.
    async fn pause(
        &mut self,
        wait: Option<Duration>,
        needs_budget: bool,
        retry_after: Option<Duration>,
    ) -> Result<()> {
        let mut wait = wait;
        loop {
            if let Some(wait) = wait {
                if wait + self.min_attempt_time() >= self.remaining() {
                    return Err(self.deadline_error());
                }
                tokio::time::sleep(wait).await;
            }
            if !needs_budget || self.inner.retries.take() {
                return Ok(());
            }
            wait = Some(self.backoff.wait(retry_after));
        }
    }

    /// Returns the final error of a call whose last attempt failed with `error`.
    fn give_up(&mut self, error: AttemptError) -> Error {
        if self.options.class == RetryClass::Read {
            let error = match error.is_timeout() {
                true => AttemptError::local(Reason::ReadTimeout, error.message),
                false => error,
            };
            return error.into_error(&self.request_id);
        }
        if error.effect == Effect::Final || !(self.maybe_applied || self.leaves_unknown(&error)) {
            let outcome = self.outcome_of_write(&error);
            return error.into_error(&self.request_id).with_outcome(outcome);
        }
        let write = match &self.options.session {
            SessionMode::None => None,
            SessionMode::Explicit(id) => Some(id.clone()),
            SessionMode::Shared | SessionMode::OneShot => {
                self.ticket.as_ref().map(SequenceGuard::id)
            }
        };
        if let Some(ticket) = self.ticket.take() {
            ticket.keep_open();
        }
        if let Some(detail) = self.applied.take() {
            return Error::Unknown { detail, write };
        }
        // Even if the last attempt was certainly not applied, the write as a whole may be.
        let earlier = match error.effect {
            Effect::None | Effect::Final if self.maybe_applied => {
                "an earlier attempt may have been applied; then: "
            }
            Effect::Maybe | Effect::None | Effect::Final => "",
        };
        let detail = error.detail(&self.request_id);
        Error::Unknown {
            detail: Box::new(Detail {
                reason: Some(Reason::OutcomeUnknown),
                outcome: Outcome::Unknown,
                message: format!("{earlier}{}", detail.message),
                ..detail
            }),
            write,
        }
    }

    /// Returns whether the outcome stays unknown because an earlier call sent the same write. An
    /// invalid request is reported as such, and implies nothing about that write.
    fn leaves_unknown(&self, error: &AttemptError) -> bool {
        matches!(self.options.session, SessionMode::Explicit(_)) && !error.is_invalid()
    }

    /// Returns the outcome of a write that this call did not apply. If an earlier call may have
    /// sent it, only this attempt is known not to have been applied.
    fn outcome_of_write(&self, error: &AttemptError) -> Outcome {
        match &self.options.session {
            SessionMode::Explicit(_) if error.effect != Effect::Final => Outcome::AttemptNotApplied,
            _ => Outcome::NotApplied,
        }
    }

    fn deadline_error(&mut self) -> Error {
        let last = self.last.take();
        let error = last.unwrap_or_else(|| {
            let reason = match self.options.class {
                RetryClass::Read => Reason::ReadTimeout,
                RetryClass::SessionWrite | RetryClass::SessionlessWrite => Reason::NoLeader,
            };
            AttemptError::local(reason, "the deadline passed before the request could be sent")
        });
        self.give_up(error)
    }
}
