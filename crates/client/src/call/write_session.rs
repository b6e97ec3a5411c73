//! Assigns each write a session and a sequence number, which make it safe to retry.

use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_proto::limits::{SESSION_TTL, SESSION_UNANSWERED_MAX};
use quorate_proto::v1::{OpenSessionRequest, OpenSessionResponse, Reason, WriteSession};

use super::{Call, CallOptions, SessionMode};
use crate::attempt::AttemptError;
use crate::error::{Detail, Result};
use crate::inner::ClientInner;
use crate::pool::Connection;
use crate::retry::RetryClass;
use crate::router::Route;
use crate::session::{SequenceGuard, Session, SessionScope};

/// The maximum number of rejected sessions that one call replaces. Each rejection costs a log
/// entry. A session created at the shard's reported log time is normally accepted.
pub(super) const SESSIONS_REPLACED_MAX: u32 = 8;

/// A new session, and the node that opened it.
pub(crate) type OpenedSession = (OpenSessionResponse, Option<Arc<Connection>>);

/// A session that a shard rejected.
struct RejectedSession {
    /// Whether it was created in the shard's future; otherwise it has expired.
    from_future: bool,
    /// The shard's log time, or 0 if not reported.
    log_time: u64,
    /// The node that opened it, whose clock may be wrong.
    opened_by: Option<Arc<Connection>>,
}

impl ClientInner {
    /// Opens a session, preferably on a node other than `avoid`. The future is boxed because it is
    /// recursive: one call runs inside another.
    pub(crate) fn open_session(
        &self,
        request: OpenSessionRequest,
        avoid: Option<Arc<Connection>>,
        deadline: Instant,
    ) -> Pin<Box<dyn Future<Output = Result<OpenedSession>> + Send + '_>> {
        let options = CallOptions {
            route: Route::Replica,
            class: RetryClass::Read,
            session: SessionMode::None,
            slot: None,
            deadline,
        };
        Box::pin(self.execute_avoiding(request, options, avoid))
    }
}

/// Returns the error for a write whose session could not be opened. The write was never sent, so
/// the reason must not suggest a read or a lost response.
fn open_error(detail: &Detail) -> AttemptError {
    let reason = match detail.reason {
        Some(reason @ Reason::BadKeyspace) => return AttemptError::local(reason, &detail.message),
        None | Some(Reason::ReadTimeout | Reason::OutcomeUnknown) => Reason::NoLeader,
        Some(reason) => reason,
    };
    let message = format!("no session could be opened for the write: {}", detail.message);
    AttemptError::local(reason, message)
}

impl Call<'_> {
    /// Returns the session fields for the next attempt, or `None` if the write has no session.
    pub(super) async fn write_session(&mut self) -> Result<Option<WriteSession>, AttemptError> {
        Ok(match &self.options.session {
            SessionMode::None => None,
            SessionMode::Explicit(id) => Some(WriteSession {
                id: id.session.clone(),
                sequence: id.sequence,
                // All that is known is that every sequence number at least one window below this
                // one has been acknowledged.
                answered_below: id.sequence.saturating_sub(SESSION_UNANSWERED_MAX - 1).max(1),
                ..WriteSession::default()
            }),
            SessionMode::Shared | SessionMode::OneShot => {
                let last = self.options.session == SessionMode::OneShot;
                if self.ticket.is_none() {
                    self.ticket = Some(self.allocate_sequence(last, None).await?);
                }
                self.ticket.as_ref().map(|t| t.to_proto(last))
            }
        })
    }

    /// Allocates a sequence number in the shard's session or, if `one_shot`, in a dedicated new
    /// session. `rejected` describes the session being replaced.
    async fn allocate_sequence(
        &self,
        one_shot: bool,
        rejected: Option<&RejectedSession>,
    ) -> Result<SequenceGuard, AttemptError> {
        let inner = self.inner;
        let shard =
            self.shard.filter(|_| !self.traits.is_append).map_or(0, |p| self.table.shard(p).id);
        let scope = match shard {
            0 => SessionScope::Keyspace(self.keyspace.clone()),
            shard => SessionScope::Shard(shard),
        };
        loop {
            let current = match one_shot {
                true => None,
                false => inner.sessions.current(&scope),
            };
            let session = match current {
                Some(session) => session,
                None if one_shot => self.open(shard, rejected).await?,
                None => {
                    let opening = inner.sessions.opening(&scope);
                    let message = "timed out waiting for a session to be opened";
                    let _guard = self.with_deadline(opening.lock(), message).await?;
                    match inner.sessions.current(&scope) {
                        Some(opened_meanwhile) => opened_meanwhile,
                        None => {
                            let session = self.open(shard, rejected).await?;
                            inner.sessions.replace(&scope, Arc::clone(&session));
                            session
                        }
                    }
                }
            };
            let message = "timed out because the session has too many outstanding writes";
            if let Some(ticket) = self.with_deadline(session.next(), message).await? {
                return Ok(ticket);
            }
        }
    }

    async fn open(
        &self,
        shard: u64,
        rejected: Option<&RejectedSession>,
    ) -> Result<Arc<Session>, AttemptError> {
        let started = Instant::now();
        let deadline = self.options.deadline;
        let keyspace = self.keyspace.clone();
        let mut request = OpenSessionRequest { shard, keyspace, ..OpenSessionRequest::default() };
        match rejected {
            Some(rejected) if rejected.from_future => request.not_after = rejected.log_time,
            Some(rejected) => request.not_before = rejected.log_time,
            None => {}
        }
        let avoid = rejected.and_then(|rejected| rejected.opened_by.clone());
        let opened = self.inner.open_session(request, avoid, deadline).await;
        self.inner.clusters.check_replacement()?;
        let (response, opened_by) = opened.map_err(|error| open_error(error.detail()))?;
        let ttl = response.ttl.and_then(|t| Duration::try_from(t).ok());
        let ttl = ttl.unwrap_or(SESSION_TTL);
        Ok(Session::new(response.session_id, started + ttl / 2, opened_by))
    }

    /// Replaces a session that the shard rejected. The new one is opened on another node, with its
    /// creation time bounded by the shard's log time.
    pub(super) async fn replace_session(
        &mut self,
        error: &AttemptError,
    ) -> Result<Option<Duration>> {
        let mut rejected = RejectedSession {
            from_future: error.reason() == Some(Reason::SessionFromFuture),
            log_time: error.failure.as_ref().map_or(0, |f| f.log_time),
            opened_by: None,
        };
        if let Some(ticket) = self.ticket.take() {
            rejected.opened_by = ticket.session().opened_by().cloned();
        }
        self.sessions_replaced += 1;
        let one_shot = self.options.session == SessionMode::OneShot;
        match self.allocate_sequence(one_shot, Some(&rejected)).await {
            Ok(ticket) => self.ticket = Some(ticket),
            Err(error) => return Err(self.give_up(error)),
        }
        Ok(Some(self.backoff.wait(None)))
    }
}
