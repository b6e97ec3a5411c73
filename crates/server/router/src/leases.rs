//! The rules that writes share with the lease methods: where leases exist, and who may use them.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_proto::raft::v1::LiveLease;
use quorate_proto::v1::{Failure, Partitioner, Reason};
use quorate_proto::version::LEASE_LEVEL;
use quorate_state_machine::Map;

use crate::context::RequestContext;
use crate::coordinator::GuardServices;
use crate::keyspace::{self, Resolved};
use crate::node_context::NodeContext;
use crate::validate::{check_cluster_version, invalid};

/// How long after its arrival a pipelined write may wait for the shards of its lease and lock. It
/// holds up its stream's later writes to its own shard.
const PIPELINE_WAIT_MAX: Duration = Duration::from_secs(1);

/// Returns the id of a keyspace that can have leases.
///
/// # Errors
/// NOT_OFFERED, WRONG_KIND, or those of [`keyspace::resolve`].
pub fn resolve<'a>(
    node_ctx: &'a Arc<NodeContext>,
    context: &'a RequestContext,
    name: &'a str,
) -> BoxFuture<'a, Result<u32, Failure>> {
    Box::pin(async move {
        keyspace::pinned_id(name, None)?;
        let query = |map: &Arc<Map>| check(map, || Resolved::find(map, name, None));
        keyspace::with_current_map(node_ctx, context, query).await
    })
}

/// Returns the id of the keyspace, if it can have leases. The cluster version is checked first.
pub(crate) fn check(
    map: &Map,
    keyspace: impl FnOnce() -> Result<Resolved, Failure>,
) -> Result<u32, Failure> {
    check_cluster_version("a lease or lock", LEASE_LEVEL, map.cluster_version())?;
    let keyspace = keyspace()?;
    let (name, partitioner) = (&keyspace.name, keyspace.partitioner());
    if !matches!(partitioner, Partitioner::List | Partitioner::RoundRobin) {
        return Ok(keyspace.id);
    }
    let message = format!(
        "leases and locks need a hash or range keyspace, but \"{name}\" is partitioned by {}",
        partitioner.name()
    );
    Err(invalid(Reason::WrongKind, "keyspace", message))
}

/// The tag of the principal to whose leases a request is confined; empty = it may use all.
#[derive(Clone, Debug, Default)]
pub struct LeaseUser(pub Bytes);

impl LeaseUser {
    /// Confines an authenticated client, unless it administers the keyspace. A forwarded request
    /// was checked by the node that received it.
    #[must_use]
    pub fn of(context: &RequestContext) -> Self {
        match context.principal {
            Some(tag) if context.own_leases_only => Self(Bytes::copy_from_slice(&tag)),
            _ => Self::default(),
        }
    }

    pub(crate) fn is_restricted(&self) -> bool {
        !self.0.is_empty()
    }

    /// Checks that the request may use a lease.
    ///
    /// # Errors
    /// PERMISSION_DENIED.
    pub fn check(&self, lease: &LiveLease) -> Result<(), Failure> {
        if self.is_restricted() && !lease.principal.is_empty() && lease.principal != self.0 {
            return Err(foreign_lease(lease.id));
        }
        Ok(())
    }
}

/// The failure of a request that names another principal's lease.
#[must_use]
pub fn foreign_lease(id: u64) -> Failure {
    let message = format!(
        "lease {id} belongs to another user; using it needs the admin permission on its keyspace"
    );
    Failure::of(Reason::PermissionDenied, message)
}

/// Returns the services for transactions and leases.
///
/// # Errors
/// STARTING, until the node has them.
pub fn services(node_ctx: &NodeContext) -> Result<Arc<dyn GuardServices>, Failure> {
    let services = node_ctx.guards.get().and_then(Weak::upgrade);
    services.ok_or_else(|| Failure::of(Reason::Starting, "the node is starting"))
}

/// Returns the context for a write's steps in other shards. A pipelined write keeps its turn during
/// them, so that no later write overtakes it.
pub(crate) fn for_other_shards(context: &RequestContext) -> RequestContext {
    let deadline = match context.stream_slot {
        Some(_) => context.deadline.min(context.started + PIPELINE_WAIT_MAX),
        None => context.deadline,
    };
    RequestContext { deadline, stream_slot: None, ..context.clone() }
}
