//! Reads of one key.

use std::sync::Arc;

use quorate_crdt::calm::{Finality, Operation};
use quorate_crdt::replica::Observed;
use quorate_proto::method::Method;
use quorate_proto::v1::{Coordination, CrdtValue, Failure, ReadRequest, ReadResponse, Receipt};
use quorate_raft::NodeId;
use quorate_router::context::RequestContext;

use super::local::Local;
use super::route::route_as;
use super::target::Target;
use crate::service::CrdtReplicaService;

/// Reads a key, with one page of its members.
///
/// # Errors
/// The request is invalid, or the writers that it needs cannot be reached.
pub async fn read(
    service: &CrdtReplicaService,
    context: &RequestContext,
    request: ReadRequest,
) -> Result<ReadResponse, Failure> {
    let target = Target::of_key(service, context, &request.keyspace, &request.key).await?;
    quorate_crdt::check_read(target.schema.crdt_type, &request)?;
    let (required, request) = (target.decode_seen(&request.seen)?, Arc::new(request));
    let node = Some(NodeId(request.node_id)).filter(|it| it.0 != 0);
    route_as(Method::Read, node, &target, &*request, &required, |local| serve(local, &request))
        .await
}

async fn serve(local: Local<'_>, request: &Arc<ReadRequest>) -> Result<ReadResponse, Failure> {
    let (target, operation) =
        (local.target, Operation::read(request.reads.as_ref(), request.exact));
    // The path depends on whether the key is sealed.
    let mut observed = page(&local, request.clone()).await?;
    let coordination = target.choose_path(operation, observed.value.sealed);
    let receipt = local.gather(coordination, request.reads).await?;
    if coordination != Coordination::None {
        observed = page(&local, request.clone()).await?;
    }
    let Observed { value, seen, unsettled } = observed;
    let is_final = target.classify(operation, value.sealed).finality == Finality::Always;
    Ok(ReadResponse {
        crdt_type: target.schema.crdt_type.into(),
        value: Some(value),
        receipt: Some(Receipt { is_final, unsettled, ..receipt }),
        seen: target.encode_seen(&seen),
    })
}

async fn page(
    local: &Local<'_>,
    request: Arc<ReadRequest>,
) -> Result<Observed<CrdtValue>, Failure> {
    local.query(move |view| view.read(&request)).await
}
