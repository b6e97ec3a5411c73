//! The hooks through which the services call the controller, so that neither crate depends on the
//! other.

use std::sync::Arc;

use futures::future::BoxFuture;
use quorate_proto::order::Order;
use quorate_proto::raft::v1::SwapKeyspaces;
use quorate_proto::v1::{Failure, KeyspaceStatus, ShapeReport};

use crate::context::RequestContext;

/// Executes an administrative request on the meta group's leader.
pub type AdminHandler = Arc<
    dyn Fn(RequestContext, Order) -> BoxFuture<'static, Result<ShapeReport, Failure>> + Send + Sync,
>;

/// Describes the keyspace with the given name, or all if the name is empty.
pub type KeyspaceLister = Arc<
    dyn Fn(RequestContext, String) -> BoxFuture<'static, Result<Vec<KeyspaceStatus>, Failure>>
        + Send
        + Sync,
>;

/// Compares and swaps keyspaces in the cluster map.
pub type KeyspaceSwapper = Arc<
    dyn Fn(RequestContext, SwapKeyspaces) -> BoxFuture<'static, Result<(), Failure>> + Send + Sync,
>;
