//! How reads and leadership transfers are forwarded.

use std::time::Duration;

use quorate_proto::v1::cluster_client::ClusterClient;
use quorate_proto::v1::{
    GetRequest, GetResponse, MultiGetRequest, MultiGetResponse, Receipt, TransferLeaderRequest,
    TransferLeaderResponse,
};
use tonic::transport::Channel;
use tonic::{Request, Status};

use super::{CHUNK_BYTES, CHUNK_HEADER, Forward, LostResponse, Patience, kv};
use crate::connections::Pool;

/// How long a request looks for a leader: twice the longest election timeout. After that, the
/// client is better off trying another node.
pub const LEADER_TIMEOUT: Duration = Duration::from_millis(2_400);

#[tonic::async_trait]
impl Forward for GetRequest {
    type Response = GetResponse;
    const ON_LOSS: LostResponse = LostResponse::Read;

    fn pool(&self) -> Pool {
        Pool::Long
    }

    fn patience(&self) -> Patience {
        Patience::Shared(LEADER_TIMEOUT)
    }

    fn receipt(response: &GetResponse) -> Option<&Receipt> {
        response.receipt.as_ref()
    }

    async fn call(&self, channel: Channel, head: Request<()>) -> Result<GetResponse, Status> {
        Ok(kv(channel).get(head.map(|()| self.clone())).await?.into_inner())
    }
}

/// The keys must be in one shard. The response is a single message with the receipt and the results
/// for a prefix of the keys; the caller requests the rest when it needs them.
#[tonic::async_trait]
impl Forward for MultiGetRequest {
    type Response = MultiGetResponse;
    const ON_LOSS: LostResponse = LostResponse::Read;

    fn pool(&self) -> Pool {
        Pool::Long
    }

    fn patience(&self) -> Patience {
        Patience::Shared(LEADER_TIMEOUT)
    }

    fn receipt(response: &MultiGetResponse) -> Option<&Receipt> {
        response.receipts.first()
    }

    async fn call(&self, channel: Channel, head: Request<()>) -> Result<Self::Response, Status> {
        let mut request = head.map(|()| self.clone());
        request.metadata_mut().insert(CHUNK_HEADER, CHUNK_BYTES.into());
        let mut responses = kv(channel).multi_get(request).await?.into_inner();
        responses.message().await?.ok_or_else(|| Status::unavailable("the response is empty"))
    }
}

#[tonic::async_trait]
impl Forward for TransferLeaderRequest {
    type Response = TransferLeaderResponse;
    const ON_LOSS: LostResponse = LostResponse::Transfer;
    const FOLLOWERS_FORWARD: bool = true;

    fn patience(&self) -> Patience {
        Patience::WHOLE
    }

    async fn call(&self, channel: Channel, head: Request<()>) -> Result<Self::Response, Status> {
        let request = head.map(|()| self.clone());
        Ok(ClusterClient::new(channel).transfer_leader(request).await?.into_inner())
    }
}
