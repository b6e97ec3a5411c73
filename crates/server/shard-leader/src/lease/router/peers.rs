//! Sends calls to other nodes. Waits for locks could occupy all streams of a connection and hold up
//! renewals, so calls spread over as many connections as they need.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_proto::limits::DECODE_BYTES_MAX;
use quorate_proto::raft::v1::lease_shards_client::LeaseShardsClient;
use quorate_proto::raft::v1::{CallShardRequest, CallShardResponse};
use quorate_raft::NodeId;
use quorate_router::context::RequestContext;
use quorate_router::forward::{ConnectionClass, Forward, Forwarded, LostResponse};
use quorate_router::node_context::NodeContext;
use quorate_router::routing::forward_to;
use tonic::transport::Channel;
use tonic::{Request, Status};

/// The most connections to one node. Further calls queue on the last.
const CONNECTIONS_MAX: usize = 96;

/// The numbers of the connections to each node. Each call in flight holds a reference to one.
#[derive(Default)]
pub(super) struct Peers(Mutex<BTreeMap<NodeId, Vec<Arc<u32>>>>);

impl Peers {
    pub async fn call(
        &self,
        node_ctx: &NodeContext,
        context: &RequestContext,
        node: NodeId,
        request: CallShardRequest,
    ) -> Forwarded<CallShardResponse> {
        let connection = self.reserve(node, node_ctx.config.max_calls_per_connection as usize);
        forward_to(node_ctx, context, node, &PeerCall { request, connection }).await
    }

    fn reserve(&self, node: NodeId, calls_max: usize) -> Arc<u32> {
        let mut nodes = self.0.lock();
        let open = nodes.entry(node).or_default();
        let free = open.iter().position(|it| Arc::strong_count(it) <= calls_max);
        let at = free.unwrap_or(open.len()).min(CONNECTIONS_MAX - 1);
        if at == open.len() {
            open.push(Arc::new(at as u32));
        }
        open[at].clone()
    }
}

struct PeerCall {
    request: CallShardRequest,
    connection: Arc<u32>,
}

impl Forward for PeerCall {
    type Response = CallShardResponse;
    const ON_LOSS: LostResponse = LostResponse::Read;

    fn connection(&self) -> ConnectionClass {
        ConnectionClass::Leases(*self.connection)
    }

    async fn call(&self, channel: Channel, head: Request<()>) -> Result<Self::Response, Status> {
        let mut client =
            LeaseShardsClient::new(channel).max_decoding_message_size(DECODE_BYTES_MAX);
        Ok(client.call_shard(head.map(|()| self.request.clone())).await?.into_inner())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_takes_the_first_connection_with_a_free_stream() {
        let peers = Peers::default();
        let [first, second, third] = [(); 3].map(|()| peers.reserve(NodeId(1), 2));
        assert_eq!([*first, *second, *third, *peers.reserve(NodeId(2), 2)], [0, 0, 1, 0]);
        drop(second);
        assert_eq!(*peers.reserve(NodeId(1), 2), 0);
    }
}
