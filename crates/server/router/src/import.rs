//! The hooks through which the Backup service reaches the shards of a keyspace.

use futures::future::BoxFuture;
use quorate_proto::v1::{Failure, ImportRequest, ImportResponse};

use crate::context::RequestContext;

/// The state of a keyspace's shards, each read linearizably.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ModeStatus {
    /// Whether none has a key or an exclusive intent.
    pub is_empty: bool,
}

/// Imports rows, and observes changes of mode. Both follow elections, splits and merges.
pub trait Importer: Send + Sync + 'static {
    /// Validates and applies an import. After a failure, some of its rows may be applied.
    fn import<'a>(
        &'a self,
        context: &'a RequestContext,
        request: ImportRequest,
    ) -> BoxFuture<'a, Result<ImportResponse, Failure>>;

    /// Waits until every shard enforces `mode_epoch`. Fails with WRONG_MODE if it is superseded.
    fn wait_for_mode<'a>(
        &'a self,
        context: &'a RequestContext,
        keyspace: u32,
        mode_epoch: u64,
    ) -> BoxFuture<'a, Result<ModeStatus, Failure>>;
}
