//! The consumer's end of a watch.

use std::collections::VecDeque;
use std::mem;

use bytes::Bytes;
use futures::Stream;
use quorate_proto::v1::{Reason, WatchEvent, WatchResponse};
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;

use super::follower::Follower;
use crate::attempt::AttemptError;
use crate::error::Result;

/// A running watch, which ends when it is dropped.
///
/// If its node fails or falls silent, it resumes at another without a gap or a duplicate. It also
/// outlasts its bearer token, provided that the client [has a newer one][login]. A watcher that is
/// not read takes bounded memory, and delays no other request.
///
/// [login]: crate::Client::stay_logged_in
#[derive(Debug)]
pub struct Watcher {
    responses: mpsc::Receiver<Result<Option<WatchResponse>>>,
    /// The rest of the last response.
    pending: VecDeque<WatchEvent>,
    /// The position after the last response.
    received: Position,
    /// The position before the last response.
    previous: Position,
    end: Option<Result<()>>,
    _follower: AbortOnDropHandle<()>,
}

#[derive(Debug, Default)]
struct Position {
    progress: u64,
    token: Bytes,
}

impl Watcher {
    pub(super) fn new(mut follower: Follower, first: WatchResponse) -> Watcher {
        let (sender, responses) = mpsc::channel(1);
        // A task of its own, so that a cancelled read does not interrupt a failover.
        let task = AbortOnDropHandle::new(tokio::spawn(async move {
            loop {
                let next = follower.next().await;
                let is_last = !matches!(next, Ok(Some(_)));
                if sender.send(next).await.is_err() || is_last {
                    return;
                }
            }
        }));
        Watcher {
            responses,
            pending: first.events.into(),
            received: Position { progress: first.progress, token: first.resume_token },
            previous: Position::default(),
            end: None,
            _follower: task,
        }
    }

    /// Waits for the next event. Returns `None` only once [`until`](super::Watch::until) is
    /// reached. This method is cancel safe.
    ///
    /// # Errors
    /// An error ends the watch. `COMPACTED` means that it fell behind the change history, so the
    /// keys must be read again. Other causes include `NOT_RECORDING` and a revoked permission.
    pub async fn next(&mut self) -> Result<Option<WatchEvent>> {
        while self.pending.is_empty() && self.receive().await? {}
        Ok(self.pending.pop_front())
    }

    /// Like [`next`](Self::next), but returns a whole response. One without events reports
    /// progress.
    ///
    /// # Errors
    /// See [`next`](Self::next).
    pub async fn next_batch(&mut self) -> Result<Option<WatchResponse>> {
        if self.pending.is_empty() && !self.receive().await? {
            return Ok(None);
        }
        Ok(Some(WatchResponse {
            events: mem::take(&mut self.pending).into(),
            progress: self.received.progress,
            resume_token: self.received.token.clone(),
        }))
    }

    /// Returns a time up to which every change has been returned.
    #[must_use]
    pub fn progress(&self) -> u64 {
        self.position().progress
    }

    /// Returns a token with which a later watch can [resume](super::Watch::resume).
    ///
    /// It is exact after [`next_batch`](Self::next_batch). After [`next`](Self::next), the later
    /// watch repeats the events of a response that was returned only in part.
    #[must_use]
    pub fn resume_token(&self) -> &Bytes {
        &self.position().token
    }

    /// Converts the watcher into a stream, which ends after its first error.
    pub fn into_stream(self) -> impl Stream<Item = Result<WatchEvent>> + Send {
        futures::stream::try_unfold(self, |mut watcher| async move {
            Ok(watcher.next().await?.map(|event| (event, watcher)))
        })
    }

    fn position(&self) -> &Position {
        if self.pending.is_empty() { &self.received } else { &self.previous }
    }

    /// Waits for a response. Returns `false` at the end of the watch.
    async fn receive(&mut self) -> Result<bool> {
        if let Some(end) = &self.end {
            return end.clone().map(|()| false);
        }
        let stopped = || AttemptError::local(Reason::Internal, "the watch's task has stopped");
        match self.responses.recv().await.unwrap_or_else(|| Err(stopped().into_error(""))) {
            Ok(Some(WatchResponse { events, progress, resume_token: token })) => {
                self.pending = events.into();
                self.previous = mem::replace(&mut self.received, Position { progress, token });
                Ok(true)
            }
            end => self.end.insert(end.map(drop)).clone().map(|()| false),
        }
    }
}
