//! Reads a watch's stream, and replaces it at the last resume token when it fails.

use std::time::{Duration, Instant};

use quorate_proto::limits::WATCH_HEARTBEAT;
use quorate_proto::span::after_prefix;
use quorate_proto::v1::{Reason, WatchRequest, WatchResponse};
use tonic::{Code, Streaming};

use super::codec;
use crate::attempt::{AttemptError, explain_unknown_method};
use crate::channel::Channel;
use crate::error::Result;
use crate::long_call::{LongCall, retire_after};
use crate::retry::Backoff;
use crate::router::{Route, RoutingTable};
use crate::stream_pool::StreamSlot;

/// How long a stream may be silent.
const SILENCE_MAX: Duration = WATCH_HEARTBEAT.saturating_add(Duration::from_secs(5));

/// How long a stream can last without some of its shards: the node's 30 s, and the time to notice.
const DEGRADED_MAX: Duration = Duration::from_secs(60);

/// How often a watch checks that its node has not become a standby, which no response shows.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

type Stream = Streaming<WatchResponse>;

pub(super) struct Follower {
    call: LongCall,
    /// The request, with the token of the last response.
    request: WatchRequest,
    stream: Stream,
    slot: StreamSlot,
    opened: Instant,
    checked: Instant,
    progress: u64,
    outage_max: Duration,
}

impl Follower {
    /// Starts a watch. Also returns the response that confirms the start.
    pub async fn start(
        mut call: LongCall,
        request: WatchRequest,
        outage_max: Duration,
    ) -> Result<(Follower, WatchResponse)> {
        let ((stream, first), slot) = open(&mut call, &request).await?;
        call.deadline = None;
        let opened = Instant::now();
        let mut follower = Follower {
            call,
            request,
            stream,
            slot,
            opened,
            checked: opened,
            progress: 0,
            outage_max,
        };
        follower.check_primary()?;
        let first = follower.advance(first);
        Ok((follower, first))
    }

    /// Returns the next response, or `None` once `until` is reached.
    pub async fn next(&mut self) -> Result<Option<WatchResponse>> {
        if (1..=self.progress).contains(&self.request.until) {
            return Ok(None);
        }
        let response = match receive(&mut self.stream).await {
            Ok(response) => {
                let has_news = !response.events.is_empty() || response.progress > self.progress;
                if has_news || proves_recovery(&self.request, self.opened.elapsed()) {
                    (self.call.backoff, self.call.deadline) = (Backoff::default(), None);
                    self.call.outage.record_success();
                }
                response
            }
            Err(error) => Box::pin(self.resume(error)).await?,
        };
        self.check_primary()?;
        Ok(Some(self.advance(response)))
    }

    /// A watch without an end passes for the current state of its keys.
    fn check_primary(&mut self) -> Result<()> {
        if self.request.until != 0 {
            return Ok(());
        }
        if self.checked.elapsed() >= CHECK_INTERVAL {
            self.checked = Instant::now();
            self.call.identify_node();
        }
        self.call.inner.check_primary(&self.request.keyspace).map_err(|error| error.into_error(""))
    }

    async fn resume(&mut self, error: AttemptError) -> Result<WatchResponse> {
        retire_after(&self.slot, &error);
        if self.call.deadline.is_none() || error.reason() != Some(Reason::NoLeader) {
            self.call.deadline = Instant::now().checked_add(self.outage_max);
        }
        // The stream had the credentials of its start, and the client may have newer ones.
        if error.code != Code::Unauthenticated || !self.call.inner.config.retries {
            self.call.back_off(error).await?;
        }
        let first;
        ((self.stream, first), self.slot) = open(&mut self.call, &self.request).await?;
        self.opened = Instant::now();
        Ok(first)
    }

    fn advance(&mut self, response: WatchResponse) -> WatchResponse {
        self.request.resume_token = response.resume_token.clone();
        self.progress = self.progress.max(response.progress);
        // A write that reacts to an event must not fall into an earlier cut than the event.
        let times = response.events.iter().flat_map(|event| &event.row).map(|row| row.log_time);
        self.call.inner.tokens.observe_time(times.max().unwrap_or(0));
        WatchResponse { progress: self.progress, ..response }
    }
}

/// Returns whether a stream of this age ends an outage even without news. A node confirms a watch
/// and sends heartbeats for a while before it gives up on unavailable shards, and a single one
/// stalls an ordered watch.
fn proves_recovery(request: &WatchRequest, age: Duration) -> bool {
    age > if request.ordered { DEGRADED_MAX } else { SILENCE_MAX }
}

/// Opens a stream on the first node that confirms it.
async fn open(
    call: &mut LongCall,
    request: &WatchRequest,
) -> Result<((Stream, WatchResponse), StreamSlot)> {
    loop {
        let timeout = match call.inner.config.retries {
            true => call.backoff.soft_timeout().min(SILENCE_MAX),
            false => SILENCE_MAX,
        };
        let send = |channel| subscribe(channel, request.clone());
        match call.attempt(Route::Replica, |table| shard(request, table), timeout, send).await {
            Ok(opened) => return Ok(opened),
            Err(error) => {
                if !error.is_timeout() {
                    call.backoff.connection_refused();
                }
                call.back_off(error).await?;
            }
        }
    }
}

async fn subscribe(
    channel: Channel,
    request: WatchRequest,
) -> Result<(Stream, WatchResponse), AttemptError> {
    let response = codec::call(channel, request).await.map_err(explain_unknown_method);
    let mut stream = response.map_err(|status| AttemptError::from_status(&status))?;
    let first = receive(&mut stream).await?;
    Ok((stream, first))
}

async fn receive(stream: &mut Stream) -> Result<WatchResponse, AttemptError> {
    match tokio::time::timeout(SILENCE_MAX, stream.message()).await {
        Ok(Ok(Some(response))) => Ok(response),
        Ok(Ok(None)) => Err(AttemptError::unreachable("the watch's stream ended early".into())),
        Ok(Err(status)) => Err(AttemptError::from_status(&status)),
        Err(_) => Err(AttemptError::timed_out("the node that serves the watch", SILENCE_MAX)),
    }
}

/// Returns the shard that owns all watched keys, if there is one.
fn shard(request: &WatchRequest, table: &RoutingTable) -> Option<usize> {
    let WatchRequest { keyspace, key, prefix, start, end, .. } = request;
    if !key.is_empty() {
        table.shard_of(keyspace, key)
    } else if !prefix.is_empty() {
        table.shard_of_range(keyspace, prefix, &after_prefix(prefix))
    } else {
        table.shard_of_range(keyspace, start, end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heartbeats_do_not_end_the_outage_of_a_stalled_ordered_watch() {
        let ordered = WatchRequest { ordered: true, ..WatchRequest::default() };
        // The age at which a node ends a stream that lacks one shard.
        let age = Duration::from_secs(35);
        assert!(!proves_recovery(&ordered, age));
        assert!(proves_recovery(&ordered, 2 * age));
        assert!(proves_recovery(&WatchRequest::default(), age));
    }
}
