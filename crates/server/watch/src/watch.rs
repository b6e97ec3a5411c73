//! The loop of one watch.
//!
//! A watch runs only while its consumer polls it, and may be left unpolled at any `await`. Work
//! that takes a shared resource, such as a thread or a stream to a peer, therefore runs as a job.

use std::collections::BTreeMap;
use std::mem::take;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use quorate_proto::raft::v1::ReadChangesRequest;
use quorate_proto::span::KeyRange;
use quorate_proto::v1::{Failure, Reason, TxnRange, WatchRequest};
use quorate_raft::GroupId;
use quorate_router::context::RequestContext;
use quorate_router::demands::DemandGuard;
use quorate_router::outcome::retry_after;
use quorate_router::routing::wait_for_route;
use quorate_router::{cut, history_mark, keyspace, time};
use quorate_state_machine::LogTime;
use quorate_util::time_limit::TimeLimit;
use tokio::task::{JoinError, JoinSet, coop};
use tokio::time::{Instant, Sleep, sleep, sleep_until};

use crate::batch::{Batch, SharedResponse, Summary};
use crate::cohort::Member;
use crate::feed::Subscription;
use crate::hub::{Hub, Registration};
use crate::merge::Merge;
use crate::page::{Page, Position};
use crate::plan::Plan;
use crate::pump::Pump;
use crate::schedule::{Schedule, position_age_max};
use crate::source::{CALL_LIMIT, RETRY_DELAY};
use crate::token::{Bookmark, TokenCodec};

/// The pages that one watch reads from the rows at a time.
const FETCHES_MAX: usize = 4;
/// How often a busy watch updates its positions in the shards that have no events for it.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// The wait before a map sync, which limits their rate and lets watches share one.
const SYNC_DELAY: Duration = Duration::from_millis(50);
/// How long a watch outlasts failed reads of the rows before their shard counts as unavailable.
const FETCH_PATIENCE: Duration = Duration::from_secs(5);
/// How long a watch continues without some of its shards, which another node might reach.
const DEGRADED_MAX: Duration = Duration::from_secs(30);

/// Where a cursor gets its pages.
struct Input {
    shard: GroupId,
    subscription: Subscription,
    /// The awaited time of the last read.
    awaited: u64,
    is_fetching: bool,
    failing_since: Option<Instant>,
    fetch_limit: TimeLimit,
    _pump: Arc<Pump>,
}

impl Input {
    fn is_unavailable(&self) -> bool {
        self.subscription.is_unavailable()
            || self.failing_since.is_some_and(|since| since.elapsed() >= FETCH_PATIENCE)
    }
}

enum Job {
    Fetched {
        shard: GroupId,
        page: Result<Page, Box<Failure>>,
        took: Duration,
    },
    /// The node's map has all shards that existed at this time; 0 if the sync failed.
    Synced(u64),
}

pub(crate) struct Watch {
    hub: Arc<Hub>,
    registration: Registration,
    _demand: Option<DemandGuard>,
    plan: Plan,
    codec: TokenCodec,
    merge: Merge,
    /// Its place in the cohort that has the shards of `merge`.
    member: Member,
    /// One for each cursor of `merge`.
    inputs: Vec<Input>,
    /// The input to read first, so that a busy shard starves no other.
    first_shard: usize,
    window: usize,
    map_epoch: u64,
    jobs: JoinSet<Job>,
    is_syncing: bool,
    schedule: Schedule,
    timer: Pin<Box<Sleep>>,
    refresh_at: Instant,
    batch_until: Option<Instant>,
    /// Since when any of its shards has been unavailable.
    degraded_since: Option<Instant>,
}

impl Watch {
    pub async fn open(
        hub: Arc<Hub>,
        context: &RequestContext,
        request: &WatchRequest,
    ) -> Result<Box<Self>, Failure> {
        let node_ctx = &hub.source.node_ctx;
        history_mark::confirm(node_ctx, context, request.history_mark).await?;
        let keyspace = keyspace::resolve(node_ctx, context, &request.keyspace, None).await?;
        let plan = Plan::new(keyspace, request)?;
        // After a lapse, a resumption then fails with COMPACTED, which tells clients to start over.
        let demand = if request.after == 0 || !request.resume_token.is_empty() {
            cut::demand_recording(node_ctx, context, keyspace).await?
        } else if plan.until > time::ceiling(node_ctx).0 {
            cut::extend_recording(node_ctx, keyspace)
        } else {
            // Backups and mirrors keep reading the past, for which they have holds.
            None
        };
        cut::check_retention(node_ctx, context, keyspace).await?;
        let (map, keys) = (node_ctx.map()?, plan.span.keys.clone());
        let layout = plan.layout(map.proto())?;
        let registration = hub.register(context.principal, layout.shards.len())?;
        let range = TxnRange { start: keys.start.clone(), end: keys.end.clone() };
        let codec = TokenCodec::new(&node_ctx.cluster_id, &map.proto().history, keyspace, keys);
        let bookmark = match request.after {
            _ if !request.resume_token.is_empty() => codec.decode(&request.resume_token)?,
            0 => {
                let age_max = position_age_max(layout.retention);
                let now = cut::fresh(node_ctx, context, keyspace, &range, age_max);
                Bookmark::after(Box::pin(now).await?.0)
            }
            after => {
                let (times, mark) = (after..=plan.until, request.history_mark);
                Box::pin(cut::check_known(node_ctx, context, keyspace, times, mark)).await?;
                Bookmark::after(after)
            }
        };
        if request.after != 0 || !request.resume_token.is_empty() {
            // Otherwise the watch would skip the writes that are still to be stamped below it.
            let start = LogTime(bookmark.after);
            Box::pin(cut::ensure_past(node_ctx, context, keyspace, &range, start)).await?;
        }
        history_mark::confirm(node_ctx, context, bookmark.history_mark).await?;
        let mut merge = Merge::new(bookmark, plan.ordered, plan.until);
        merge.horizon = 0;
        let mut watch = Box::new(Self {
            registration,
            _demand: demand,
            codec,
            merge,
            member: hub.cohorts.join(plan.cohort_key(&[])),
            inputs: Vec::new(),
            first_shard: 0,
            window: hub.window(),
            map_epoch: 0,
            jobs: JoinSet::new(),
            is_syncing: false,
            schedule: Schedule::new(layout.retention, plan.progress_interval, plan.until),
            timer: Box::pin(sleep(Duration::ZERO)),
            refresh_at: Instant::now(),
            batch_until: None,
            degraded_since: None,
            plan,
            hub,
        });
        watch.follow_map()?;
        Ok(watch)
    }

    /// Returns the next response, or `None` after `until`.
    pub async fn next(&mut self) -> Result<Option<SharedResponse>, Failure> {
        if self.merge.is_finished() {
            return Ok(None);
        }
        self.run().await.map(Some).map_err(|failure| self.hub.source.node_ctx.complete(failure))
    }

    async fn run(&mut self) -> Result<SharedResponse, Failure> {
        if let Some(until) = self.batch_until.take() {
            sleep_until(until).await;
        }
        loop {
            coop::consume_budget().await;
            self.update()?;
            let mut batch = Batch::default();
            self.member.follow(&mut self.merge, &mut batch, self.window);
            let has_read = self.read_inputs();
            self.member.take(&mut self.merge, &mut batch, self.window);
            let Summary { count, newest, .. } = batch.summary;
            if count > 0 && self.plan.ordered {
                // Only the progress tells that a large transaction is complete.
                self.schedule.report_at(newest);
            }
            let is_due = self.schedule.take_due(self.merge.progress());
            if self.merge.horizon < self.schedule.awaited.max(newest) {
                self.sync_map();
            }
            if is_due || count > 0 || self.merge.is_finished() {
                return Ok(self.respond(batch));
            }
            if !has_read {
                self.check_available()?;
                tokio::select! {
                    biased;
                    () = self.registration.wake.notified() => {}
                    Some(job) = self.jobs.join_next() => self.finish(job)?,
                    () = &mut self.timer => {}
                }
            }
        }
    }

    /// Handles shutdown, finished jobs, a new map and the timer.
    fn update(&mut self) -> Result<(), Failure> {
        if self.hub.source.node_ctx.lifecycle.refuses() {
            let message = "the node is shutting down; resume the watch at another node";
            return Err(Failure::of(Reason::Draining, message));
        }
        while !self.jobs.is_empty()
            && let Some(job) = self.jobs.try_join_next()
        {
            self.finish(job)?;
        }
        if self.hub.map_epoch() > self.map_epoch {
            self.follow_map()?;
        }
        let now = Instant::now();
        if now >= self.timer.deadline() {
            self.timer.as_mut().reset(self.schedule.tick(now, self.hub.source.now().millis()));
            self.refresh_at = now;
        }
        self.schedule.await_time(self.merge.awaited_time());
        Ok(())
    }

    fn follow_map(&mut self) -> Result<(), Failure> {
        let map = self.hub.source.node_ctx.map()?;
        if map.epoch() == self.map_epoch {
            return Ok(());
        }
        let layout = self.plan.layout(map.proto())?;
        (self.map_epoch, self.schedule.retention) = (map.epoch(), layout.retention);
        self.codec.history_mark = map.proto().history_mark();
        if layout.is_complete {
            self.merge.horizon = u64::MAX;
        }
        if layout.shards.iter().map(|it| it.0).eq(self.inputs.iter().map(|it| it.shard)) {
            return Ok(());
        }
        // Only the feeds of the parents know how much this watch can skip.
        self.refresh_at = Instant::now();
        self.read_inputs();
        self.member = self.hub.cohorts.join(self.plan.cohort_key(&layout.shards));
        self.merge.set_shards(layout.shards)?;
        let mut old: BTreeMap<_, _> =
            take(&mut self.inputs).into_iter().map(|it| (it.shard, it)).collect();
        let shards = self.merge.cursors().iter().map(|cursor| cursor.shard);
        self.inputs =
            shards.map(|id| old.remove(&id).unwrap_or_else(|| self.subscribe(id))).collect();
        Ok(())
    }

    fn subscribe(&self, shard: GroupId) -> Input {
        let (pump, wake) = (self.hub.pump(shard), self.registration.wake.clone());
        let subscription = pump.feed.subscribe(self.plan.span.keys.clone(), wake);
        Input {
            shard,
            subscription,
            awaited: 0,
            is_fetching: false,
            failing_since: None,
            fetch_limit: CALL_LIMIT,
            _pump: pump,
        }
    }

    /// Gives a page to each cursor that needs one. Returns whether any got one.
    fn read_inputs(&mut self) -> bool {
        let now = Instant::now();
        let refresh = now >= self.refresh_at;
        if refresh {
            (self.refresh_at, self.window) = (now + REFRESH_INTERVAL, self.hub.window());
        }
        let (count, awaited, mut has_read) = (self.inputs.len(), self.schedule.awaited, false);
        let (first, mut behind) = (self.first_shard.min(count), Vec::new());
        for i in (first..count).chain(0..first) {
            let (input, cursor) = (&mut self.inputs[i], &self.merge.cursors()[i]);
            let must_close = cursor.read.time <= awaited && input.awaited < awaited;
            let is_due = refresh || must_close || cursor.must_read || input.subscription.is_ready();
            if !is_due || input.is_fetching || !self.merge.wants_page(i, self.window) {
                continue;
            }
            input.awaited = awaited;
            match input.subscription.read(&cursor.read, self.merge.page_bytes(self.window), awaited)
            {
                Some(page) => {
                    input.failing_since = None;
                    has_read |= page.next > cursor.read;
                    self.first_shard = i + 1;
                    self.merge.push(i, page);
                }
                None => behind.push((input.failing_since.is_some(), cursor.read.clone(), i)),
            }
        }
        self.catch_up(behind);
        has_read
    }

    /// Starts the reads of the inputs that are furthest behind. Those that have been failing come
    /// last, and leave half of the jobs to the others.
    fn catch_up(&mut self, mut behind: Vec<(bool, Position, usize)>) {
        behind.sort_unstable();
        for (is_failing, from, i) in behind {
            if self.jobs.len() < if is_failing { FETCHES_MAX / 2 } else { FETCHES_MAX } {
                self.fetch(i, from);
            }
        }
    }

    fn fetch(&mut self, i: usize, from: Position) {
        self.inputs[i].is_fetching = true;
        let (source, shard) = (self.hub.source.clone(), self.inputs[i].shard);
        let KeyRange { start, end } = self.plan.span.keys.clone();
        let (from, bytes_max) = (Some(from.into()), self.merge.page_bytes(self.window) as u32);
        let request =
            ReadChangesRequest { shard: shard.0, from, start, end, bytes_max, catch_up: true };
        let (user, limit) = (self.registration.user, self.inputs[i].fetch_limit.get());
        self.jobs.spawn(async move {
            let started = Instant::now();
            let page = source.read(&request, user, limit).await.map_err(Box::new);
            let took = started.elapsed();
            if page.is_err() {
                wait_for_route(&source.node_ctx, shard, RETRY_DELAY).await;
            }
            Job::Fetched { shard, page, took }
        });
    }

    /// Starts to confirm that no shard has been added among the watched keys.
    fn sync_map(&mut self) {
        if std::mem::replace(&mut self.is_syncing, true) {
            return;
        }
        let time = self.hub.source.now().0.max(self.schedule.awaited);
        let (node_ctx, since) = (self.hub.source.node_ctx.clone(), Instant::now());
        self.jobs.spawn(async move {
            sleep(SYNC_DELAY).await;
            Job::Synced(if node_ctx.map_sync.sync(&node_ctx, since).await { time } else { 0 })
        });
    }

    fn finish(&mut self, job: Result<Job, JoinError>) -> Result<(), Failure> {
        match job.map_err(|_| Failure::of(Reason::Internal, "the watch's reader was stopped"))? {
            Job::Synced(time) => {
                self.follow_map()?;
                (self.is_syncing, self.merge.horizon) = (false, self.merge.horizon.max(time));
            }
            Job::Fetched { shard, page, took } => {
                let Some(i) = self.inputs.iter().position(|it| it.shard == shard) else {
                    return Ok(());
                };
                let (input, metrics) = (&mut self.inputs[i], &self.hub.source.metrics);
                let failing_since = input.failing_since.take();
                input.is_fetching = false;
                let was_slow = self.hub.source.was_slow(shard, took, input.fetch_limit.get());
                input.fetch_limit.record(took);
                match page {
                    Ok(page) => {
                        metrics.watch_catch_up_pages.inc();
                        self.merge.push(i, page);
                    }
                    Err(failure) if failure.reason() == Reason::Compacted => {
                        metrics.watch_compacted.inc();
                        return Err(*failure);
                    }
                    Err(_) if was_slow => input.failing_since = failing_since,
                    Err(_) => input.failing_since = failing_since.or(Some(Instant::now())),
                }
            }
        }
        Ok(())
    }

    /// Heartbeats would keep the client at a node that is cut off.
    fn check_available(&mut self) -> Result<(), Failure> {
        let until = self.plan.until;
        let inputs = self.inputs.iter().zip(self.merge.cursors());
        let mut needed = inputs.filter(|(_, cursor)| cursor.read.time <= until).map(|it| it.0);
        let Some(shard) = needed.clone().find(|it| it.is_unavailable()).map(|it| it.shard) else {
            self.degraded_since = None;
            return Ok(());
        };
        let degraded_for = self.degraded_since.get_or_insert_with(Instant::now).elapsed();
        if degraded_for < DEGRADED_MAX && !needed.all(Input::is_unavailable) {
            return Ok(());
        }
        let message = format!(
            "this node reaches no current replica of shard {shard}; resume the watch at another \
             node",
            shard = shard.0
        );
        Err(retry_after(Failure { shard: shard.0, ..Failure::of(Reason::NoLeader, message) }, 100))
    }

    pub fn respond(&mut self, batch: Batch) -> SharedResponse {
        self.hub.source.metrics.watch_events.inc_by(batch.summary.count as u64);
        if (1..self.window / 2).contains(&batch.summary.size) {
            self.batch_until = self.hub.batch_delay().map(|delay| Instant::now() + delay);
        }
        let progress = self.merge.progress();
        batch.into_response(progress, self.merge.token(&self.codec))
    }
}
