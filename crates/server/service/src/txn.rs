//! The Txn service.

use std::sync::Arc;

use prost::Message;
use quorate_admission::Budget;
use quorate_auth::{Principal, RequiredPermission, RequiredPermissions, program_permissions};
use quorate_proto::method::Method;
use quorate_proto::order::Order;
use quorate_proto::v1::txn_server::Txn;
use quorate_proto::v1::{
    AcceptTimeRequest, AcceptTimeResponse, CommitRequest, CommitResponse, Failure, Grant,
    ListTransactionsRequest, ListTransactionsResponse, PreparedTransaction, Program, ProgramResult,
    Reason, Right, TxnRange,
};
use quorate_raft::SMALL_BYTES;
use quorate_router::admin::AdminHandler;
use quorate_router::context::RequestContext;
use quorate_router::metrics::{ShedCounts, ShedReason};
use quorate_router::outcome::{OutcomeScope, retry_after};
use quorate_router::txn::TxnCoordinator;
use quorate_router::validate::invalid;
use quorate_router::{Store, keyspace, leases};
use tonic::{Request, Response, Status};

use crate::keyspaces::check_visible;
use crate::middleware::{KvOperation, Middleware, RequestInfo};

/// The length of a transaction id.
const ID_BYTES: usize = 16;

/// Stands for the name of a keyspace that the caller may not see. Empty would mean the default one.
const HIDDEN_KEYSPACE: &str = "?";

type RpcResult<T> = Result<Response<T>, Status>;

/// The Txn service.
#[derive(Clone)]
pub struct TxnService {
    middleware: Middleware,
    admin: AdminHandler,
    coordinator: Arc<dyn TxnCoordinator>,
}

impl TxnService {
    /// Creates the service.
    #[must_use]
    pub fn new(
        middleware: Middleware,
        admin: AdminHandler,
        coordinator: Arc<dyn TxnCoordinator>,
    ) -> Self {
        Self { middleware, admin, coordinator }
    }
}

#[tonic::async_trait]
impl Txn for TxnService {
    async fn commit(&self, request: Request<CommitRequest>) -> RpcResult<CommitResponse> {
        self.middleware
            .unary(request.map(Commit::from), |node_ctx, context, commit| async move {
                let store = Store::new(node_ctx.clone());
                let response = store.commit(&context, commit.request, &*self.coordinator).await?;
                fit_budget(
                    &node_ctx.response_budget,
                    &node_ctx.metrics.shed,
                    response,
                    commit.is_read_only,
                )
            })
            .await
    }

    async fn list_transactions(
        &self,
        request: Request<ListTransactionsRequest>,
    ) -> RpcResult<ListTransactionsResponse> {
        let viewer = self.middleware.viewer(&request);
        self.middleware
            .unary(request, |node_ctx, context, request| async move {
                let viewer = viewer?;
                check_visible(viewer.as_deref(), &request.keyspace)?;
                check_id(&request.id)?;
                keyspace::resolve(&node_ctx, &context, &request.keyspace, None).await?;
                let mut response = self.coordinator.list(context, request).await?;
                if let Some(viewer) = viewer {
                    response.transactions.iter_mut().for_each(|it| redact(it, &viewer));
                }
                Ok(response)
            })
            .await
    }

    async fn accept_time(
        &self,
        request: Request<AcceptTimeRequest>,
    ) -> RpcResult<AcceptTimeResponse> {
        self.middleware
            .unary(request, |_, context, request| async move {
                let time_ms = request.time_ms;
                (self.admin)(context, Order::AcceptTime(request)).await?;
                Ok(AcceptTimeResponse { time_ms })
            })
            .await
    }
}

/// A Commit as the middleware sees it.
pub(crate) struct Commit {
    request: CommitRequest,
    bytes: usize,
    is_read_only: bool,
}

impl From<CommitRequest> for Commit {
    fn from(request: CommitRequest) -> Self {
        let is_read_only = request.program.iter().all(Program::is_read_only);
        Self { bytes: request.encoded_len(), is_read_only, request }
    }
}

/// A Commit that another node has forwarded in a Pipeline.
impl KvOperation for Commit {
    type Request = CommitRequest;
    type Response = CommitResponse;

    async fn execute(
        self,
        store: &Store,
        context: &RequestContext,
    ) -> Result<CommitResponse, Failure> {
        let services = leases::services(store.node_ctx())?;
        store.commit(context, self.request, services.coordinator()).await
    }
}

impl RequestInfo for Commit {
    fn method(&self) -> Method {
        Method::Commit
    }

    fn outcome_scope(&self) -> OutcomeScope {
        if self.request.session.is_some() { OutcomeScope::Attempt } else { OutcomeScope::Write }
    }

    fn reserved_bytes(&self) -> u64 {
        self.bytes as u64
    }

    fn charged_bytes(&self) -> usize {
        self.bytes
    }

    fn required_features(&self) -> &[u32] {
        &self.request.required_features
    }

    fn permissions(&self) -> &dyn RequiredPermissions {
        self
    }
}

impl RequiredPermissions for Commit {
    fn keyspace(&self) -> &str {
        &self.request.keyspace
    }

    fn for_each_permission(&self, each: &mut dyn FnMut(RequiredPermission<'_>)) {
        if let Some(program) = &self.request.program {
            program_permissions(program, self.keyspace(), each);
        }
        if !self.request.lock.is_empty() {
            each(RequiredPermission::Key(Right::Read, &self.request.lock));
        }
    }
}

/// Handles a large response that the node has no memory to buffer. The listener would drop it, and
/// could then only report an unknown outcome.
fn fit_budget(
    budget: &Budget,
    shed: &ShedCounts,
    mut response: CommitResponse,
    is_read_only: bool,
) -> Result<CommitResponse, Failure> {
    let bytes = response.encoded_len() as u64;
    if bytes <= SMALL_BYTES || budget.try_take(None, bytes).is_some() {
        return Ok(response);
    }
    shed.record(ShedReason::Bodies);
    if is_read_only {
        let message = format!(
            "this node holds too many unread responses to add one of {bytes} bytes; the limit is a \
             share of --memory; retry later"
        );
        return Err(retry_after(Failure::of(Reason::Overloaded, message), 100));
    }
    response.result.iter_mut().for_each(ProgramResult::omit_values);
    Ok(response)
}

fn check_id(id: &[u8]) -> Result<(), Failure> {
    if matches!(id.len(), 0 | ID_BYTES) {
        return Ok(());
    }
    let message = format!("id is {} bytes long; a transaction id has {ID_BYTES}", id.len());
    Err(invalid(Reason::BadRequest, "id", message))
}

/// Removes the keys, ranges and keyspace name that `viewer` may not see.
fn redact(transaction: &mut PreparedTransaction, viewer: &Principal) {
    let PreparedTransaction { keyspace, anchor, intents, waiters, .. } = transaction;
    let is_granted = |grant: Grant| viewer.is_granted(&grant.in_keyspace(keyspace));
    intents.retain(|intent| {
        is_granted(match intent.range.clone() {
            Some(TxnRange { start, end }) => Grant { start, end, ..Grant::of(Right::Read) },
            None => Grant::of_key(Right::Read, &intent.key),
        })
    });
    for key in waiters.iter_mut().map(|waiter| &mut waiter.key).chain([anchor]) {
        if !is_granted(Grant::of_key(Right::Read, key)) {
            key.clear();
        }
    }
    if !viewer.can_see(keyspace) {
        HIDDEN_KEYSPACE.clone_into(keyspace);
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1::txn_result::Kind;
    use quorate_proto::v1::{BatchResult, TxnResult};
    use quorate_router::metrics::ServiceMetrics;

    use super::*;

    fn response(bytes: usize, value_omitted: bool) -> CommitResponse {
        let got = BatchResult { value: vec![0; bytes].into(), value_omitted, ..Default::default() };
        let results = vec![TxnResult { kind: Some(Kind::Key(got)) }];
        let result = Some(ProgramResult { succeeded: true, results });
        CommitResponse { applied: true, result, ..CommitResponse::default() }
    }

    #[test]
    fn a_response_beyond_the_budget_keeps_the_outcome_of_a_write_and_fails_a_read() {
        let (budget, metrics) = (Budget::new(1 << 20), ServiceMetrics::unregistered());
        let fit = |bytes, is_read_only| {
            fit_budget(&budget, &metrics.shed, response(bytes, false), is_read_only)
                .map_err(|it| it.reason())
        };
        assert_eq!(fit(1 << 19, true), Ok(response(1 << 19, false)));
        assert_eq!(fit(1 << 20, false), Ok(response(0, true)));
        assert_eq!(fit(1 << 20, true), Err(Reason::Overloaded));
    }
}
