//! What others ask of this node about the cluster's shape.

use std::sync::{Arc, OnceLock};

use quorate_proto::raft::v1::shape_server::{Shape, ShapeServer};
use quorate_proto::raft::v1::{
    AskRequest, AskResponse, AuditRequest, AuditResponse, OrderRequest, OrderResponse,
    OutvoteRequest, OutvoteResponse, ReshapeRequest, ReshapeResponse, SealRequest, SealResponse,
    SurveyRequest, SurveyResponse,
};
use quorate_service::cluster::Orders;
use tonic::{Request, Response, Status};

use crate::context::{Site, no_leader};
use crate::{admin, consistency_checker, join, reports, scheduler, seals};

type Answer<T> = Result<Response<T>, Status>;

/// The calls. They can be served before the node has opened its storage, and succeed after it.
#[derive(Clone, Default)]
pub struct ShapeService {
    site: Arc<OnceLock<Arc<Site>>>,
}

impl ShapeService {
    /// Answers for this node from now on.
    pub fn attach(&self, site: &Arc<Site>) {
        self.site.get_or_init(|| site.clone());
    }

    /// The gRPC service for other nodes; their listener checks their proofs.
    #[must_use]
    pub fn into_server(self) -> ShapeServer<Self> {
        ShapeServer::new(self)
    }

    /// What carries out the orders of clients.
    #[must_use]
    pub fn orders(&self) -> Orders {
        let site = self.site.clone();
        Arc::new(move |context, order| {
            let site = site.get().cloned().ok_or_else(no_leader);
            Box::pin(async move { admin::anywhere(&*site?, &context, &order).await })
        })
    }

    /// Answers a node that has proved the secret, and asks for the map or to become a member.
    pub async fn answer(&self, question: AskRequest) -> AskResponse {
        match self.site.get() {
            Some(site) => join::answer(site, question).await,
            None => AskResponse::default(),
        }
    }

    fn site(&self) -> Result<&Arc<Site>, Status> {
        self.site.get().ok_or_else(|| Status::unavailable("the node is starting"))
    }
}

#[tonic::async_trait]
impl Shape for ShapeService {
    async fn survey(&self, call: Request<SurveyRequest>) -> Answer<SurveyResponse> {
        let site = self.site()?;
        if call.get_ref().map_epoch > site.shared.map.epoch() {
            site.is_behind.notify_one();
        }
        Ok(Response::new(reports::here(site)))
    }

    async fn reshape(&self, call: Request<ReshapeRequest>) -> Answer<ReshapeResponse> {
        let stage = scheduler::reshape(self.site()?, call.into_inner()).await.into();
        Ok(Response::new(ReshapeResponse { stage }))
    }

    async fn seal(&self, call: Request<SealRequest>) -> Answer<SealResponse> {
        seals::seal(self.site()?, call.get_ref().shard).await;
        Ok(Response::new(SealResponse {}))
    }

    async fn audit(&self, call: Request<AuditRequest>) -> Answer<AuditResponse> {
        let done = consistency_checker::audit(self.site()?, call.into_inner()).await;
        Ok(Response::new(AuditResponse { done }))
    }

    async fn outvote(&self, call: Request<OutvoteRequest>) -> Answer<OutvoteResponse> {
        consistency_checker::outvote(self.site()?, call.into_inner());
        Ok(Response::new(OutvoteResponse {}))
    }

    async fn order(&self, call: Request<OrderRequest>) -> Answer<OrderResponse> {
        let order = call.into_inner().order;
        let order = order.ok_or_else(|| Status::unimplemented("the order is not known here"))?;
        let done = match self.site.get() {
            Some(site) => admin::here(site, &order).await,
            None => Err(no_leader()),
        };
        Ok(Response::new(match done {
            Ok(report) => OrderResponse { report: Some(report), failure: None },
            Err(failure) => OrderResponse { report: None, failure: Some(failure) },
        }))
    }
}
