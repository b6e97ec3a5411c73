//! Reads a keyspace's new changes once for all watchers of a listener.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_admission::{Budget, Permit, User};
use quorate_proto::etcd::EtcdError;
use quorate_proto::etcdserverpb::ResponseHeader;
use quorate_proto::raft::v1::read_etcd_request::Query;
use quorate_proto::raft::v1::{EtcdChanges, EtcdState, ReadEtcdRequest, ReadEtcdResponse};
use quorate_proto::span::KeyRange;
use quorate_proto::v1::{Failure, Reason};
use quorate_router::context::RequestContext;
use quorate_router::metrics::ShedReason;
use quorate_router::node_context::NodeContext;
use quorate_util::time_limit::TimeLimit;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::cursors::{Cursors, Point, Work};
use crate::keyspace::Keyspace;
use crate::metrics::EtcdMetrics;
use crate::ongoing::wait_for_shard;
use crate::transfer::Source;

/// The longest pause after no replica has served a read.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The time limit of a read. The most allows for a page of 4 MiB from another node.
const READ_LIMIT: TimeLimit = TimeLimit::new(Duration::from_secs(5), Duration::from_secs(150));

/// The watchers of one listener.
pub(crate) struct Watches {
    pub(super) metrics: EtcdMetrics,
    /// The queue of the pages of history that wait for memory.
    pub(super) large_pages: Budget,
    watchers: OnceLock<Budget>,
    feed: Mutex<Weak<RunningFeed>>,
}

impl Watches {
    pub fn new(metrics: EtcdMetrics) -> Self {
        Self {
            metrics,
            large_pages: Budget::new(1),
            watchers: OnceLock::new(),
            feed: Mutex::default(),
        }
    }

    /// Counts a watcher until the permit is dropped.
    pub(super) fn reserve(&self, node_ctx: &NodeContext, user: User) -> Result<Permit, Failure> {
        let limit = node_ctx.config.max_watches as u64;
        let create = || Budget::with_share(limit).with_gauge(self.metrics.etcd_watchers.clone());
        if let Some(permit) = self.watchers.get_or_init(create).try_take(user, 1) {
            return Ok(permit);
        }
        node_ctx.metrics.shed.record(ShedReason::Watches);
        let message = format!(
            "etcdserver: this listener has {limit} watchers, which is the limit (--max-watches)"
        );
        Err(Failure { field: EtcdError::FIELD.into(), ..Failure::of(Reason::Overloaded, message) })
    }

    /// Adds a stream to the feed of the keyspace `id`, which starts at `now` unless it is running.
    pub(super) fn subscribe(
        &self,
        keyspace: &Arc<Keyspace>,
        node_ctx: Arc<NodeContext>,
        id: u32,
        now: &EtcdState,
    ) -> Subscription {
        let mut current = self.feed.lock();
        let running = current.upgrade().filter(|it| it.feed.id == id).unwrap_or_else(|| {
            let bytes_max = node_ctx.config.etcd_watch_buffer();
            let feed = Arc::new(Feed {
                keyspace: keyspace.clone(),
                node_ctx,
                id,
                cursors: Mutex::new(Cursors::new(point(now), bytes_max)),
                term: AtomicU64::new(now.term),
                wants_previous: AtomicBool::new(false),
                dropped: OnceLock::new(),
                history_limit: Mutex::new(READ_LIMIT),
            });
            let task = AbortOnDropHandle::new(tokio::spawn(feed.clone().run()));
            Arc::new(RunningFeed { feed, _task: task })
        });
        *current = Arc::downgrade(&running);
        let wake = Arc::new(Notify::new());
        let stream = running.feed.cursors.lock().open(wake.clone());
        Subscription { keyspace: id, running, stream, wake }
    }
}

struct Feed {
    keyspace: Arc<Keyspace>,
    node_ctx: Arc<NodeContext>,
    /// The keyspace's id.
    id: u32,
    cursors: Mutex<Cursors>,
    term: AtomicU64,
    /// Whether any watcher has asked for previous values. Until then, large ones stay deferred.
    wants_previous: AtomicBool,
    /// Set once the keyspace is gone.
    dropped: OnceLock<Failure>,
    /// The limit for the watchers' own reads.
    history_limit: Mutex<TimeLimit>,
}

impl Feed {
    async fn read(
        &self,
        query: Query,
        user: User,
        limit: &Mutex<TimeLimit>,
    ) -> Result<ReadEtcdResponse, Failure> {
        let request = ReadEtcdRequest {
            keyspace: self.id,
            serializable: true,
            query: Some(query),
            defers: true,
            ..ReadEtcdRequest::default()
        };
        let deadline = Instant::now() + limit.lock().get();
        let context = RequestContext { principal: user, deadline, ..RequestContext::internal() };
        let result = self.keyspace.shards.read(&self.node_ctx, &context, request).await;
        // Doubled, because the replicas divide the limit.
        limit.lock().record(context.started.elapsed() * 2);
        result
    }

    async fn run(self: Arc<Self>) {
        let limit = Mutex::new(READ_LIMIT);
        loop {
            let Point { revision: after, log_time: after_time } = self.cursors.lock().head();
            let defers_previous = !self.wants_previous.load(Ordering::Relaxed);
            let changes =
                EtcdChanges { after, after_time, defers_previous, ..EtcdChanges::default() };
            match self.read(Query::Changes(changes), None, &limit).await {
                Ok(ReadEtcdResponse { state, events, compacted, .. }) => {
                    let state = state.unwrap_or_default();
                    self.term.fetch_max(state.term, Ordering::Relaxed);
                    let events = events.into_iter().map(Into::into).collect();
                    match compacted {
                        true => self.cursors.lock().skip_to(point(&state)),
                        false => self.cursors.lock().append(events, point(&state)),
                    }
                }
                Err(failure) => {
                    if failure.reason() == Reason::BadKeyspace {
                        self.dropped.get_or_init(|| failure);
                        self.cursors.lock().wake_all();
                    }
                    wait_for_shard(&self.keyspace, RETRY_DELAY).await;
                }
            }
        }
    }
}

/// Ends the feed with its last stream.
struct RunningFeed {
    feed: Arc<Feed>,
    _task: AbortOnDropHandle<()>,
}

/// One stream's use of a feed. The methods on watchers are those of [`Cursors`].
pub(super) struct Subscription {
    /// The keyspace's id.
    pub keyspace: u32,
    running: Arc<RunningFeed>,
    stream: u64,
    wake: Arc<Notify>,
}

impl Subscription {
    fn cursors(&self) -> parking_lot::MutexGuard<'_, Cursors> {
        self.running.feed.cursors.lock()
    }

    /// Waits until the stream may have work. Cancel-safe.
    pub async fn changed(&self) {
        self.wake.notified().await;
    }

    pub fn wake(&self) {
        self.wake.notify_one();
    }

    /// Fails if the keyspace is gone.
    pub fn check(&self) -> Result<(), Failure> {
        self.running.feed.dropped.get().cloned().map_or(Ok(()), Err)
    }

    pub fn revision(&self) -> u64 {
        self.cursors().head().revision
    }

    pub fn header(&self, revision: u64) -> Option<ResponseHeader> {
        let Feed { keyspace, node_ctx, id, term, .. } = &*self.running.feed;
        keyspace.header(node_ctx, *id, (revision, term.load(Ordering::Relaxed)))
    }

    pub async fn read(&self, query: Query, user: User) -> Result<ReadEtcdResponse, Failure> {
        self.running.feed.read(query, user, &self.running.feed.history_limit).await
    }

    pub fn source(&self, user: User) -> Source {
        let Feed { keyspace, node_ctx, id, .. } = &*self.running.feed;
        Source { shards: keyspace.shards.clone(), node_ctx: node_ctx.clone(), keyspace: *id, user }
    }

    pub fn want_previous(&self) {
        self.running.feed.wants_previous.store(true, Ordering::Relaxed);
    }

    pub fn add(&self, id: i64, keys: &KeyRange, start: u64, now: &EtcdState) {
        self.cursors().add(self.stream, id, keys.clone(), start, point(now));
    }

    pub fn remove(&self, id: i64) {
        self.cursors().remove(self.stream, id);
    }

    pub fn resume(&self, id: i64, served: Option<&EtcdState>) {
        self.cursors().resume(self.stream, id, served.map(point));
    }

    pub fn take(&self, awaits_progress: bool) -> Work {
        self.cursors().take(self.stream, awaits_progress)
    }

    pub fn progress_of(&self, id: i64) -> Option<u64> {
        self.cursors().progress_of(self.stream, id)
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.cursors().close(self.stream);
    }
}

fn point(state: &EtcdState) -> Point {
    Point { revision: state.revision, log_time: state.log_time }
}
