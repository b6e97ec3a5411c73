//! The hook through which the Cluster service calls the controller, so that neither crate depends
//! on the other.

use std::sync::Arc;

use futures::future::BoxFuture;
use quorate_proto::order::Order;
use quorate_proto::v1::{Failure, ShapeReport};

use crate::context::RequestContext;

/// Executes an administrative request on the meta group's leader.
pub type AdminHandler = Arc<
    dyn Fn(RequestContext, Order) -> BoxFuture<'static, Result<ShapeReport, Failure>> + Send + Sync,
>;
