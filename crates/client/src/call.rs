//! The retry loop. A *call* is one logical request, and an *attempt* sends it to one node.
//!
//! The loop routes each attempt, attaches the write session, and determines the outcome of the call
//! from the effects of all its attempts.

mod dispatch;
mod failover;
mod outcome;
mod recovery;
mod request;
mod write_session;

use std::any::Any;
use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::TryFutureExt;
use futures::future::BoxFuture;
use quorate_proto::limits::{DECODE_BYTES_MAX, REQUEST_BYTES_MAX};
use quorate_proto::v1::{AckLevel, Reason};

use self::request::{AnyRequest, Traits};
use crate::attempt::AttemptError;
use crate::error::{Detail, Result};
use crate::inner::ClientInner;
use crate::pool::Connection;
use crate::retry::{Backoff, RetryClass};
use crate::router::{Route, RoutingTable};
use crate::rpc::{Answer, Rpc};
use crate::session::SequenceGuard;
use crate::write_id::{WriteId, WriteIdSlot};

/// Minimum remaining time for another attempt.
pub(crate) const RETRY_TIME_MIN: Duration = Duration::from_millis(100);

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

/// A response, and the node that gave it.
type Responded = (Box<dyn Answer>, Option<Arc<Connection>>);

/// The state of one call.
struct Call<'a> {
    inner: &'a ClientInner,
    options: CallOptions,
    started: Instant,
    /// The name of the keyspace; empty for the default keyspace.
    keyspace: String,
    traits: Traits,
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
    async fn execute_avoiding<R: Rpc>(
        &self,
        mut request: R,
        options: CallOptions,
        avoid: Option<Arc<Connection>>,
    ) -> Result<(R::Answer, Option<Arc<Connection>>)> {
        let (response, node) = self.run_boxed(&mut request, options, avoid).await?;
        let response = (response as Box<dyn Any>).downcast().expect("the response of this request");
        Ok((*response, node))
    }

    /// An `async fn` would be compiled again in each crate that awaits it.
    fn run_boxed<'a>(
        &'a self,
        request: &'a mut dyn AnyRequest,
        options: CallOptions,
        avoid: Option<Arc<Connection>>,
    ) -> BoxFuture<'a, Result<Responded>> {
        Box::pin(self.run(request, options, avoid))
    }

    /// Futures on rare paths are boxed, here and below. Otherwise they would enlarge the future of
    /// every call.
    async fn run(
        &self,
        request: &mut dyn AnyRequest,
        options: CallOptions,
        avoid: Option<Arc<Connection>>,
    ) -> Result<Responded> {
        self.retries.record_call();
        let mut call = Call {
            inner: self,
            options,
            started: Instant::now(),
            keyspace: request.keyspace().to_owned(),
            traits: request.traits(),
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
        let bytes = call.traits.bytes;
        if bytes > SENDABLE_BYTES_MAX {
            let message = format!(
                "the request is {bytes} bytes long; the limit is {REQUEST_BYTES_MAX} bytes"
            );
            return Err(call.give_up(AttemptError::local(Reason::TooLarge, message)));
        }
        if let Some(message) = call.traits.undecodable.take() {
            return Err(call.give_up(AttemptError::local(Reason::TooLarge, message)));
        }
        loop {
            if call.remaining() < call.min_attempt_time() {
                return Err(call.deadline_error());
            }
            if let Err(error) = call.prepare(request).await {
                Box::pin(call.handle_failure(error)).await?;
                continue;
            }
            match call.attempt(request).await {
                Ok(response) => {
                    if call.traits.reads_current {
                        let epoch = response.receipt().map_or(0, |receipt| receipt.map_epoch);
                        let checked =
                            self.check_response(&call.keyspace, epoch, call.options.deadline);
                        checked.await.map_err(|error| error.into_error(&call.request_id))?;
                    }
                    // Any node opens a session, even without a quorum.
                    if call.traits.is_work {
                        self.outage.record_success();
                    }
                    self.observe_response(request, &*response);
                    return Ok((response, call.tried.pop()));
                }
                Err(error) => {
                    // A former leader that forwards too slowly sends no receipt with its successor.
                    if call.options.route == Route::Leader && call.remaining() < RETRY_TIME_MIN {
                        self.refresh_if_due();
                    }
                    Box::pin(call.handle_failure(error)).await?;
                }
            }
        }
    }

    fn observe_response(&self, request: &dyn AnyRequest, response: &dyn Answer) {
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
            self.merge_token(token);
        }
    }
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
    async fn prepare(&mut self, request: &mut dyn AnyRequest) -> Result<(), AttemptError> {
        self.inner.ensure_map(self.options.deadline).await;
        self.inner.clusters.check()?;
        let table = self.inner.router.table();
        if table.map.partial && table.keyspace(&self.keyspace).is_none() {
            // The keyspace may have been granted since, which no epoch would reveal.
            self.inner.refresh_if_due();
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
        if let Some(session) = session.as_ref().filter(|_| self.traits.is_append) {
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
}
