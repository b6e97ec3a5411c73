//! Rejection of writes to a keyspace that is over its quota.

use quorate_multiraft::Shard;
use quorate_proto::v1::{Failure, MapKeyspace, Reason};

use super::is_replay;
use super::validated::ValidatedWrite;
use crate::context::RequestContext;
use crate::node_context::NodeContext;

/// Checks, on the leader, that a write adds nothing to a full keyspace. A retry whose response is
/// cached passes, so that the write that filled the keyspace still learns its result.
pub(super) async fn check_exempt(
    node_ctx: &NodeContext,
    context: &RequestContext,
    keyspace: &MapKeyspace,
    shard: &Shard,
    write: &ValidatedWrite,
) -> Result<(), Failure> {
    if !write.stores_value() || is_replay(node_ctx, context, shard, write).await {
        return Ok(());
    }
    let (name, limit) = (&keyspace.name, keyspace.settings().max_bytes);
    let message = format!(
        "the keyspace \"{name}\" has used up its quota of {limit} bytes; delete keys, or raise \
         the quota with `kvctl keyspace alter {name} --max-bytes SIZE`"
    );
    Err(Failure { limit, ..Failure::of(Reason::Quota, message) })
}
