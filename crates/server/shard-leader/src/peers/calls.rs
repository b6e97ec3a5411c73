//! The methods of the `Data` service, behind one trait.

use quorate_proto::raft::v1::data_client::DataClient;
use quorate_proto::raft::v1::prepare_shard_response::Result as Vote;
use quorate_proto::raft::v1::{
    ConfirmModeRequest, ConfirmModeResponse, GetOutcomeRequest, GetOutcomeResponse,
    ImportShardRequest, ImportShardResponse, ListIntentsRequest, ListIntentsResponse,
    PrepareShardRequest, PrepareShardResponse, ReleaseBarrierRequest, ReleaseBarrierResponse,
    ResolveShardRequest, ResolveShardResponse,
};
use quorate_proto::v1::Failure;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

type Client = DataClient<Channel>;
pub(crate) type RpcResult<T> = Result<Response<T>, Status>;

/// A request to another node.
pub(crate) trait Call: Sized + Send {
    type Response: Send;

    /// Whether the receiver may keep the request waiting for other transactions.
    const MAY_WAIT: bool = false;

    fn send(
        client: Client,
        request: Request<Self>,
    ) -> impl Future<Output = RpcResult<Self::Response>> + Send;

    fn failure(_response: &Self::Response) -> Option<&Failure> {
        None
    }
}

impl Call for PrepareShardRequest {
    type Response = PrepareShardResponse;
    const MAY_WAIT: bool = true;

    async fn send(mut client: Client, request: Request<Self>) -> RpcResult<Self::Response> {
        client.prepare_shard(request).await
    }

    fn failure(response: &Self::Response) -> Option<&Failure> {
        match &response.result {
            Some(Vote::Failure(failure)) => Some(failure),
            _ => None,
        }
    }
}

impl Call for ResolveShardRequest {
    type Response = ResolveShardResponse;

    async fn send(mut client: Client, request: Request<Self>) -> RpcResult<Self::Response> {
        client.resolve_shard(request).await
    }

    fn failure(response: &Self::Response) -> Option<&Failure> {
        response.failure.as_ref()
    }
}

impl Call for ReleaseBarrierRequest {
    type Response = ReleaseBarrierResponse;

    async fn send(mut client: Client, request: Request<Self>) -> RpcResult<Self::Response> {
        client.release_barrier(request).await
    }

    fn failure(response: &Self::Response) -> Option<&Failure> {
        response.failure.as_ref()
    }
}

impl Call for GetOutcomeRequest {
    type Response = GetOutcomeResponse;

    async fn send(mut client: Client, request: Request<Self>) -> RpcResult<Self::Response> {
        client.get_outcome(request).await
    }
}

impl Call for ListIntentsRequest {
    type Response = ListIntentsResponse;

    async fn send(mut client: Client, request: Request<Self>) -> RpcResult<Self::Response> {
        client.list_intents(request).await
    }
}

impl Call for ImportShardRequest {
    type Response = ImportShardResponse;
    const MAY_WAIT: bool = true;

    async fn send(mut client: Client, request: Request<Self>) -> RpcResult<Self::Response> {
        client.import_shard(request).await
    }

    fn failure(response: &Self::Response) -> Option<&Failure> {
        response.failure.as_ref()
    }
}

impl Call for ConfirmModeRequest {
    type Response = ConfirmModeResponse;
    const MAY_WAIT: bool = true;

    async fn send(mut client: Client, request: Request<Self>) -> RpcResult<Self::Response> {
        client.confirm_mode(request).await
    }

    fn failure(response: &Self::Response) -> Option<&Failure> {
        response.failure.as_ref()
    }
}
