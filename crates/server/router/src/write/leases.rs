//! Checks of the leases that a write names.
//!
//! The node that was called checks their owner, because only it knows the caller's rights. The
//! leader finds those that have ended, and leaves the refusal to apply, which first looks for a
//! cached response.

use std::sync::Arc;

use quorate_multiraft::ReplicaHandle;
use quorate_proto::raft::v1::LiveLease;
use quorate_proto::raft::v1::command::Action;
use quorate_proto::v1::{Failure, Program};
use quorate_state_machine::Map;
use quorate_state_machine::leases::home_key;

use super::is_replay;
use super::validated::ValidatedWrite;
use crate::context::RequestContext;
use crate::keyspace;
use crate::leases::{self, LeaseUser, for_other_shards};
use crate::node_context::NodeContext;

impl ValidatedWrite {
    fn lease_ids(&self) -> Vec<u64> {
        self.program().into_iter().flat_map(Program::lease_ids).collect()
    }

    /// Checks that the keyspace has leases, and that the caller may use those of every branch.
    pub(crate) async fn check_lease_access(
        &self,
        node_ctx: &Arc<NodeContext>,
        context: &RequestContext,
    ) -> Result<(), Failure> {
        let ids = self.lease_ids();
        if ids.is_empty() {
            return Ok(());
        }
        let query = |map: &Arc<Map>| leases::check(map, || self.destination.keyspace_in(map));
        keyspace::with_current_map(node_ctx, context, query).await?;
        let user = LeaseUser::of(context);
        if !user.is_restricted() {
            return Ok(());
        }
        self.read_leases(node_ctx, context, ids).await?.iter().try_for_each(|it| user.check(it))
    }

    /// Records in the command which leases have ended, except those that apply checks itself.
    pub(super) async fn find_ended_leases(
        &mut self,
        node_ctx: &NodeContext,
        context: &RequestContext,
        shard: &ReplicaHandle,
    ) -> Result<(), Failure> {
        let mut ids = self.lease_ids();
        if !ids.is_empty() && !self.needs_coordinator(&shard.span) {
            ids.retain(|id| !shard.span.contains(&home_key(*id)));
        }
        if ids.is_empty() || is_replay(node_ctx, context, shard, self).await {
            return Ok(());
        }
        let alive = self.read_leases(node_ctx, context, ids.clone()).await?;
        ids.retain(|id| alive.binary_search_by_key(id, |lease| lease.id).is_err());
        if let Some(Action::Txn(txn)) = &mut self.command.action {
            txn.ended_leases = ids;
        }
        Ok(())
    }

    async fn read_leases(
        &self,
        node_ctx: &NodeContext,
        context: &RequestContext,
        ids: Vec<u64>,
    ) -> Result<Vec<LiveLease>, Failure> {
        let _parked = context.park();
        let services = leases::services(node_ctx)?;
        services.live_leases(for_other_shards(context), self.destination.keyspace_id(), ids).await
    }
}
