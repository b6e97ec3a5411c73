//! Rejection of writes to a keyspace that is over its quota.

use std::sync::Arc;

use quorate_multiraft::Shard;
use quorate_proto::v1::{Failure, MapKeyspace, Reason};
use quorate_storage::{RowKey, RowKind};

use super::operation::stores_value;
use super::validated::ValidatedWrite;
use crate::context::RequestContext;
use crate::node_context::NodeContext;
use crate::read;

/// Checks, on the leader, that a write adds nothing to a full keyspace. A retry whose response is
/// cached passes, so that the write that filled the keyspace still learns its result.
pub(super) async fn check_exempt(
    node_ctx: &NodeContext,
    context: &RequestContext,
    keyspace: &MapKeyspace,
    shard: &Arc<Shard>,
    write: &ValidatedWrite,
) -> Result<(), Failure> {
    if !write.operations().iter().any(stores_value) {
        return Ok(());
    }
    if let Some(key) = write.write_key() {
        let cached = read::row(node_ctx, context, shard, RowKey::new(RowKind::Session, 0, &key));
        if matches!(cached.await, Ok(Some(_))) {
            return Ok(());
        }
    }
    let (name, limit) = (&keyspace.name, keyspace.settings().max_bytes);
    let message = format!(
        "the keyspace \"{name}\" has used up its quota of {limit} bytes; delete keys, or raise \
         the quota with `kvctl keyspace alter {name} --max-bytes SIZE`"
    );
    Err(Failure { limit, ..Failure::of(Reason::Quota, message) })
}
