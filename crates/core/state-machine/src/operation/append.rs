//! Append: stores a value under a new key in a lane of a round-robin keyspace.
//!
//! The key contains the entry's index. A child's log continues after its parents', so the keys of a
//! lane keep growing through splits and merges.

use bytes::Bytes;
use quorate_proto::keyspace::DEFAULT_KEYSPACE_ID;
use quorate_proto::lane::Lane;
use quorate_proto::raft::v1::CommandOperation;
use quorate_proto::raft::v1::command_operation::Kind;

/// Returns whether an append is unconditional and addresses the tail of a lane.
pub(crate) fn is_well_formed(append: &CommandOperation) -> bool {
    append.keyspace != DEFAULT_KEYSPACE_ID
        && append.condition.is_none()
        && Lane::of_key(&append.key).is_some_and(|lane| lane.tail() == append.key)
}

/// Returns the key that `operation` creates at log index `index`, if it is an append.
pub(crate) fn created_key(operation: &CommandOperation, index: u64) -> Option<Bytes> {
    match operation.kind {
        Some(Kind::Append(_)) => Some(Lane::of_key(&operation.key)?.key(index)),
        _ => None,
    }
}
