//! Rejection of writes to a keyspace that is over its quota.

use quorate_multiraft::ReplicaHandle;
use quorate_proto::v1::{Failure, MapKeyspace};

use super::is_replay;
use super::validated::ValidatedWrite;
use crate::context::RequestContext;
use crate::keyspace::over_quota;
use crate::node_context::NodeContext;

/// Checks, on the leader, that a write adds nothing to a full keyspace. A retry whose response is
/// cached passes, so that the write that filled the keyspace still learns its result.
pub(super) async fn check_exempt(
    node_ctx: &NodeContext,
    context: &RequestContext,
    keyspace: &MapKeyspace,
    shard: &ReplicaHandle,
    write: &ValidatedWrite,
) -> Result<(), Failure> {
    if !write.stores_value() || is_replay(node_ctx, context, shard, write).await {
        return Ok(());
    }
    Err(over_quota(keyspace))
}
