//! Per-replica state: the Raft group that an event loop owns, and the handle other threads share.

pub(crate) mod acks;
pub(crate) mod applied_index;
pub(crate) mod change_replicas;
pub(crate) mod changes;
pub(crate) mod group;
pub(crate) mod handle;
pub(crate) mod kept_copy;
pub(crate) mod key_sampler;
pub(crate) mod lagging;
pub(crate) mod restore;
pub(crate) mod snapshots;
