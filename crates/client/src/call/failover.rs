//! Node selection and failover for the requests of CRDT keyspaces.

use std::sync::Arc;
use std::time::Instant;

use quorate_proto::v1::{GetMapRequest, Reason};

use super::Call;
use crate::affinity::first_responsive;
use crate::attempt::{AttemptError, Effect};
use crate::inner::{ClientInner, get_map};
use crate::pool::Connection;
use crate::retry::RetryAction;
use crate::router::Route;

impl Call<'_> {
    /// Returns the best node that responds and has not been tried in this round.
    pub(super) async fn sticky_node(&mut self) -> Option<Arc<Connection>> {
        let (inner, deadline) = (self.inner, self.options.deadline);
        let is_untried = |node: &Arc<Connection>| !self.tried.iter().any(|t| Arc::ptr_eq(t, node));
        if let Some(node) = inner.affinity.current(&self.table, self.shard).filter(is_untried) {
            return Some(node);
        }
        let mut candidates = inner.affinity.candidates(&inner.router, &self.table, self.shard);
        candidates.retain(is_untried);
        if let Some(best) = candidates.first().cloned() {
            let first = inner.router.reachable(best).await;
            candidates.sort_by_key(|node| !Arc::ptr_eq(node, &first));
        }
        let probe = |node| probe(inner, node, deadline);
        match first_responsive(candidates, self.remaining(), probe).await {
            Ok(node) => {
                inner.affinity.choose(&self.table, self.shard, &node);
                Some(node)
            }
            Err(error) => {
                // One replica's rejection says more than the silence of the others.
                self.last = self.last.take().or(error);
                None
            }
        }
    }

    /// Returns the next step after a failure that depends on the replica's side of a partition.
    pub(super) fn failover_action(&self, error: &AttemptError) -> Option<RetryAction> {
        let replicas = match self.options.route {
            Route::Sticky => self.shard.map_or(1, |p| self.table.shard(p).replicas.len()),
            Route::Node(_) => 1,
            _ => return None,
        };
        let has_untried = (1..replicas).contains(&self.tried.len());
        let otherwise = match error.reason().filter(|_| error.effect == Effect::None)? {
            Reason::JournalFull | Reason::NoRights | Reason::TokenAhead => RetryAction::GiveUp,
            Reason::NoLeader | Reason::NoQuorum => RetryAction::Wait,
            _ => return None,
        };
        Some(if has_untried { RetryAction::TryAnotherNode } else { otherwise })
    }
}

/// Checks that a node responds. A rejection counts, because the request may need other permissions.
pub(super) async fn probe(
    inner: &ClientInner,
    node: Arc<Connection>,
    deadline: Instant,
) -> Result<(), AttemptError> {
    let request = GetMapRequest { newer_than: inner.router.epoch(), ..Default::default() };
    match get_map(&node, request, deadline).await {
        Err(error) if error.failure.is_none() && !error.is_auth_error() => {
            node.mark_suspect();
            Err(AttemptError::unreachable(error.message))
        }
        _ => Ok(()),
    }
}
