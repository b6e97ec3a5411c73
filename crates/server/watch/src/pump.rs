//! The task that fills a shard's feed, and closes the times that its watches wait for.

use std::sync::Arc;
use std::time::Duration;

use quorate_proto::raft::v1::ReadChangesRequest;
use quorate_proto::v1::Reason;
use quorate_raft::GroupId;
use quorate_router::context::RequestContext;
use quorate_router::cut;
use quorate_router::routing::wait_for_route;
use quorate_state_machine::LogTime;
use tokio::time::{Instant, sleep_until};
use tokio_util::task::AbortOnDropHandle;

use crate::feed::Feed;
use crate::page::{PAGE_BYTES_MAX, Position};
use crate::source::{CALL_LIMIT, RETRY_DELAY, Source};

/// The least time between two requests to close a shard.
const CLOSE_INTERVAL: Duration = Duration::from_millis(100);
/// How far slow watches can hold a feed back before it skips to the present.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// How long reads must fail before a shard counts as unavailable. It covers an election.
const UNAVAILABLE_AFTER: Duration = Duration::from_secs(5);

/// A feed and its task, which ends when this is dropped.
pub(crate) struct Pump {
    pub feed: Arc<Feed>,
    _task: AbortOnDropHandle<()>,
}

impl Pump {
    pub fn spawn(source: Arc<Source>, shard: GroupId, feed: Arc<Feed>) -> Self {
        let shared = feed.clone();
        let task = tokio::spawn(async move {
            tokio::join!(fill(&source, shard, &shared), close_times(&source, shard, &shared));
        });
        Self { feed, _task: AbortOnDropHandle::new(task) }
    }
}

async fn fill(source: &Source, shard: GroupId, feed: &Feed) {
    let bytes_max = PAGE_BYTES_MAX as u32;
    let mut request = ReadChangesRequest { shard: shard.0, bytes_max, ..Default::default() };
    let (mut head, mut failing_since): (Option<Position>, Option<Instant>) = (None, None);
    // The time without demand since the feed last had everything.
    let mut paused = Duration::ZERO;
    let mut limit = CALL_LIMIT;
    loop {
        if failing_since.is_none() {
            let started = Instant::now();
            feed.wait_for_demand().await;
            paused += started.elapsed();
        }
        head = head.filter(|_| paused <= PAUSE_MAX);
        request.from = head.clone().map(Into::into);
        let (started, given) = (Instant::now(), limit.get());
        let read = source.read(&request, None, given).await;
        limit.record(started.elapsed());
        let page = match read {
            Ok(page) => page,
            // Each watch finds out from the rows whether it has lost anything.
            Err(failure) if failure.reason() == Reason::Compacted && head.is_some() => {
                head = None;
                continue;
            }
            Err(_) if source.was_slow(shard, started.elapsed(), given) => continue,
            Err(_) => {
                let since = failing_since.get_or_insert(started);
                feed.set_unavailable(since.elapsed() >= UNAVAILABLE_AFTER);
                wait_for_route(&source.node_ctx, shard, RETRY_DELAY).await;
                continue;
            }
        };
        failing_since = None;
        feed.set_unavailable(false);
        if page.size() < PAGE_BYTES_MAX / 2 {
            paused = Duration::ZERO;
        }
        match head.replace(page.next.clone()) {
            None => feed.restart(page.next),
            Some(old) if old == page.next => {}
            Some(_) => feed.publish(page),
        }
    }
}

async fn close_times(source: &Source, shard: GroupId, feed: &Feed) {
    let mut closed = 0;
    loop {
        let time = feed.take_close_request().await;
        if time <= closed {
            continue;
        }
        let context = RequestContext::internal();
        let close = |time| Box::pin(cut::close(&source.node_ctx, &context, shard, time));
        match close(LogTime(time)).await {
            Ok(()) => closed = time,
            // A time from a wrong clock must not displace the requests of other watches.
            Err(failure)
                if failure.reason() == Reason::TimeAhead && close(source.now()).await.is_ok() => {}
            Err(_) => feed.request_close(time),
        }
        sleep_until(context.started + CLOSE_INTERVAL).await;
    }
}
