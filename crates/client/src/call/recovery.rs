//! The steps between a failed attempt and the next one.

use std::time::Duration;

use quorate_proto::v1::Reason;
use tonic::Code;

use super::write_session::SESSIONS_REPLACED_MAX;
use super::{Call, SessionMode};
use crate::attempt::{AttemptError, Effect};
use crate::error::Result;
use crate::retry::{self, RetryAction, RetryClass};
use crate::router::Route;

/// After a write is shed, it is not retried in the last 1/N of the time that then remained.
/// Overloaded nodes respond late, which would leave the outcome unknown.
const SHED_TIME_DIVISOR: u32 = 10;

impl Call<'_> {
    /// Updates the routing state after a failed attempt, and backs off before the next one.
    ///
    /// # Errors
    /// Returns the call's final error if it will not be retried.
    pub(super) async fn handle_failure(&mut self, error: AttemptError) -> Result<()> {
        self.maybe_applied |=
            error.effect == Effect::Maybe && self.options.class != RetryClass::Read;
        if error.reason() == Some(Reason::Overloaded) && self.options.class != RetryClass::Read {
            self.retry_time_min = self.retry_time_min.max(self.remaining() / SHED_TIME_DIVISOR);
        }
        if error.is_applied() {
            self.applied = Some(Box::new(error.clone().detail(&self.request_id)));
        }
        self.inner.outage.record_failure(&error, self.started);
        self.inner.observe_mode(&error);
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
        let action = self.next_action(&error);
        // Later writes need another session even if this one is not retried.
        if action == RetryAction::NewSession
            && let Some(ticket) = &self.ticket
        {
            ticket.session().retire();
        }
        let wait = match action {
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
        let may_repeat = match error.effect {
            Effect::None => true,
            Effect::Maybe => self.options.class != RetryClass::SessionlessWrite,
            Effect::Final => false,
        };
        if error.code == Code::Unauthenticated && self.inner.login.report_rejection() && may_repeat
        {
            return RetryAction::Wait;
        }
        let was_near = self.options.route == Route::Replica && self.table.has_near_nodes();
        if was_near && retry::may_succeed_farther(error) {
            self.options.route = if self.shard.is_some() { Route::Leader } else { Route::Any };
            return RetryAction::TryAnotherNode;
        }
        match error.reason() {
            // The client's map has the keyspace, so either that map or the node's is outdated.
            Some(Reason::BadKeyspace)
                if !self.keyspace.is_empty() && self.table.keyspace(&self.keyspace).is_some() =>
            {
                RetryAction::RefreshMap
            }
            // The session was signed with a former secret, or belongs to a dropped keyspace.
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
}
