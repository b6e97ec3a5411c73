//! Waiting for a lock and taking it, on the leader of its key.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::duration::non_negative;
use quorate_proto::raft::v1::CommandOperation;
use quorate_proto::raft::v1::command_operation::Kind;
use quorate_proto::v1::condition::Expect;
use quorate_proto::v1::{
    AcquireLockRequest, AcquireLockResponse, Condition, Failure, GetRequest, GetResponse,
    LockHolder, ObserveLockRequest, ReadLevel, ReadOptions, Reason, RouteHint,
};
use quorate_router::Store;
use quorate_router::context::RequestContext;
use quorate_router::led::{LedShard, clock_ms};
use quorate_router::node_context::duration;
use quorate_router::overdue;
use quorate_router::write::{WriteCommand, WriteGuards, WriteOutput};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use super::waits::{LockState, LockWaits, Subscription, applied_record, end_of_wait};
use crate::lease::metrics::Counts;

/// A smaller bound on staleness is rarely met without asking a quorum.
const AGE_MIN: Duration = Duration::from_millis(100);

pub(super) struct LockCall<'a> {
    pub context: &'a RequestContext,
    pub led: &'a LedShard,
    pub counts: &'a Counts,
    pub waits: &'a LockWaits,
}

impl LockCall<'_> {
    pub async fn acquire(
        &self,
        request: AcquireLockRequest,
    ) -> Result<AcquireLockResponse, Failure> {
        let (lease, began, until) = (request.lease_id, Instant::now(), self.end_of(request.wait));
        // A single try ignores the queue, because the calls ahead may never take the lock.
        let waits = request.wait.is_some();
        let is_first = |state: &LockState| state.queue.is_first(lease, Instant::now());
        let mut waiter =
            Waiter::new(self.waits.subscribe(self.led, &request.key), lease, self.counts);
        let mut has_met_overdue = false;
        loop {
            // Only the response needs a quorum, so a long queue costs little.
            let (revision, holder, is_overdue) = self.peek(&waiter.lock, &request.key).await?;
            let may_take = !waits || is_first(&waiter.lock.state.borrow());
            // The write expires an overdue key. If it cannot, the sweeper ends the wait.
            if may_take && (revision == 0 || is_overdue && !has_met_overdue) {
                has_met_overdue |= is_overdue;
                let Some(taken) = self.take(&request).await? else { continue };
                waiter.lock.report(revision_of(&taken));
                return Ok(taken);
            }
            if holder == Some(lease) || Instant::now() >= until {
                let found = self.read(&waiter.lock, &request.keyspace, &request.key, began).await?;
                let acquired = found.holder.as_ref().is_some_and(|it| it.lease_id == lease);
                let is_free_now = found.holder.is_none() && may_take;
                if acquired || Instant::now() >= until && !is_free_now {
                    waiter.may_return = waits && !acquired;
                    return Ok(AcquireLockResponse { acquired, ..found });
                }
                continue;
            }
            let is_news = |state: &LockState| state.revision == 0 || state.revision != revision;
            waiter.wait(until, |state| is_news(state) && is_first(state)).await;
        }
    }

    pub async fn observe(
        &self,
        request: ObserveLockRequest,
    ) -> Result<AcquireLockResponse, Failure> {
        let (known, until) = (request.known_revision, self.end_of(request.wait));
        let mut lock = self.waits.subscribe(self.led, &request.key);
        loop {
            let found = self.read(&lock, &request.keyspace, &request.key, Instant::now()).await?;
            if revision_of(&found) != known || Instant::now() >= until {
                return Ok(found);
            }
            lock.wait(until, known).await;
        }
    }

    fn end_of(&self, wait: Option<prost_types::Duration>) -> Instant {
        end_of_wait(wait.and_then(non_negative).unwrap_or_default()).min(self.context.deadline)
    }

    /// Returns the revision and the lease of the key as this replica has applied it, and whether a
    /// write would expire it.
    async fn peek(
        &self,
        lock: &Subscription,
        key: &[u8],
    ) -> Result<(u64, Option<u64>, bool), Failure> {
        self.led.check_led()?;
        let record = applied_record(self.led, self.context, key).await?;
        let LedShard { node_ctx, shard, .. } = self.led;
        let deadline = record.as_ref().and_then(|it| it.expiry);
        let is_overdue = deadline.is_some_and(|it| it <= clock_ms(node_ctx))
            && overdue::is_possible(node_ctx, shard);
        let (revision, lease) = record.map_or((0, None), |it| (it.revision, it.lease));
        lock.report(revision);
        Ok((revision, lease, is_overdue))
    }

    /// Reads the holder as it was at some moment after `since`. After a wait, a heartbeat has
    /// usually confirmed the leadership in that time, and the read needs no quorum of its own.
    async fn read(
        &self,
        lock: &Subscription,
        keyspace: &str,
        key: &Bytes,
        since: Instant,
    ) -> Result<AcquireLockResponse, Failure> {
        self.led.check_led()?;
        let (store, context, route) = self.store();
        let (key, keyspace) = (key.clone(), keyspace.to_owned());
        // Half of the time allows for any drift of the clock.
        let age_max = since.elapsed() / 2;
        let read = (age_max >= AGE_MIN).then(|| ReadOptions {
            level: ReadLevel::Bounded.into(),
            max_staleness: Some(duration(age_max)),
            ..ReadOptions::default()
        });
        let get = GetRequest { key, keyspace, route, read, ..GetRequest::default() };
        let key = store.resolve_and_read(&context, get).await.map_err(|failure| {
            match failure.reason() {
                Reason::TooStale => self.led.deposed(),
                _ => failure,
            }
        })?;
        let fence = key.create_revision.max(key.takeover_revision);
        let GetResponse { found, value, revision, lease_id, log_time, .. } = key;
        lock.report(revision);
        let holder = found.then_some(LockHolder { fence, lease_id, value, revision });
        Ok(AcquireLockResponse { acquired: false, holder, log_time })
    }

    /// Creates the key, or returns `None` if it exists.
    async fn take(
        &self,
        request: &AcquireLockRequest,
    ) -> Result<Option<AcquireLockResponse>, Failure> {
        let AcquireLockRequest { key, lease_id, value, keyspace, .. } = request.clone();
        let (store, context, route) = self.store();
        let mut put = WriteCommand::batch(vec![CommandOperation {
            key,
            condition: Some(Condition { expect: Some(Expect::Absent(true)) }),
            kind: Some(Kind::Put(value.clone())),
            ..CommandOperation::default()
        }]);
        put.options.guards = WriteGuards::of([lease_id], Bytes::new(), 0);
        (put.options.keyspace, put.options.route) = (keyspace, route);
        let (revision, log_time) = match store.resolve_and_propose(&context, put).await? {
            WriteOutput::Operations(done) if done.applied => (done.revision, done.log_time),
            _ => return Ok(None),
        };
        self.counts.locks_acquired.inc();
        let holder = Some(LockHolder { fence: revision, lease_id, value, revision });
        Ok(Some(AcquireLockResponse { acquired: true, holder, log_time }))
    }

    /// Prepares a request to the store, whose timeouts must not include the wait so far.
    fn store(&self) -> (Store, RequestContext, Option<RouteHint>) {
        let context = RequestContext { started: Instant::now(), ..self.context.clone() };
        let route = RouteHint { keyspace_id: self.led.keyspace(), ..RouteHint::default() };
        (Store::new(self.led.node_ctx.clone()), context, Some(route))
    }
}

fn revision_of(lock: &AcquireLockResponse) -> u64 {
    lock.holder.as_ref().map_or(0, |holder| holder.revision)
}

/// A call in a lock's queue, which it leaves on drop.
struct Waiter<'a> {
    lock: Subscription,
    lease: u64,
    counts: &'a Counts,
    wake: Arc<Notify>,
    may_return: bool,
}

impl<'a> Waiter<'a> {
    fn new(lock: Subscription, lease: u64, counts: &'a Counts) -> Self {
        let mut wake = Arc::default();
        lock.state.send_if_modified(|state| {
            wake = state.queue.enter(lease, Instant::now());
            false
        });
        counts.lock_waiters.inc();
        Self { lock, lease, counts, wake, may_return: false }
    }

    /// Waits until `is_ready` holds, for the end of the leadership, or at most `until`.
    async fn wait(&self, until: Instant, is_ready: impl Fn(&LockState) -> bool) {
        let is_over = || {
            let state = self.lock.state.borrow();
            state.is_closed || is_ready(&state)
        };
        loop {
            let woken = self.wake.notified();
            if is_over() || timeout_at(until, woken).await.is_err() {
                return;
            }
        }
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.counts.lock_waiters.dec();
        self.lock.state.send_if_modified(|state| {
            let now = Instant::now();
            state.queue.leave(self.lease, self.may_return, now);
            if state.revision == 0 {
                state.queue.wake_first(now);
            }
            false
        });
    }
}
