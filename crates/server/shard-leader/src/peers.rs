//! Calls the `Data` service of other nodes. Timeouts and retries are up to the caller.

mod calls;
mod hints;

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_multiraft::Leadership;
use quorate_proto::limits::DECODE_BYTES_MAX;
use quorate_proto::raft::v1::data_client::DataClient;
use quorate_proto::v1::{Failure, Reason};
use quorate_raft::{GroupId, NodeId};
use quorate_router::forward::ConnectionClass;
use quorate_router::node_context::NodeContext;
use tokio::sync::Semaphore;
use tonic::Request;

use crate::replica::failure;
pub(crate) use calls::{Call, RpcResult};
use hints::LeaderHints;

pub(crate) struct Peers {
    node_ctx: Arc<NodeContext>,
    hints: LeaderHints,
    /// Keeps waiting Prepares from taking all streams to a node, which the Resolves that they wait
    /// for need too.
    waiting_calls: Mutex<BTreeMap<NodeId, Arc<Semaphore>>>,
}

impl Peers {
    pub fn new(node_ctx: Arc<NodeContext>) -> Self {
        Self { node_ctx, hints: LeaderHints::default(), waiting_calls: Mutex::default() }
    }

    /// Sends a request once, to the other node that most likely leads `shard`.
    pub async fn call_leader<C: Call>(&self, shard: u64, call: C) -> Result<C::Response, Failure> {
        let local = self.node_ctx.engine.shards().get(GroupId(shard));
        let Some(local) = local else { return self.call_guessed(shard, call).await };
        let mut changes = local.watch_leadership();
        let known = *changes.borrow();
        // A removed replica never hears of later elections.
        let is_usable = |node: &NodeId| *node != self.node_ctx.node && !known.is_outside_group();
        let leader = known.leader.filter(is_usable);
        let response = async {
            match leader {
                Some(node) => self.call(node, call).await,
                None => self.call_guessed(shard, call).await,
            }
        };
        let is_replaced = |now: &Leadership| now.leader.is_some() && now.leader != known.leader;
        tokio::select! {
            biased;
            response = response => response,
            // A paused leader does not respond at all.
            _ = changes.wait_for(is_replaced) => {
                Err(failure(Reason::OutcomeUnknown, shard, "has changed its leader"))
            }
        }
    }

    async fn call_guessed<C: Call>(&self, shard: u64, call: C) -> Result<C::Response, Failure> {
        let map = self.node_ctx.map()?;
        // A learner in this node's map may have become the leader.
        let replicas = map.proto().replicas_of(shard).iter().filter(|it| !it.is_lost());
        let nodes = replicas.map(|replica| NodeId(replica.node_id));
        let nodes: Vec<_> = nodes.filter(|node| *node != self.node_ctx.node).collect();
        let Some(guess) = self.hints.guess(shard, &nodes) else {
            return Err(failure(Reason::NoLeader, shard, "has no known leader"));
        };
        let response = self.call(guess.node, call).await?;
        let leader = C::failure(&response).map_or(guess.node.0, |failure| failure.leader_node_id);
        if nodes.contains(&NodeId(leader)) {
            guess.learn(NodeId(leader));
        }
        Ok(response)
    }

    /// Sends a request to `node`.
    pub async fn call<C: Call>(&self, node: NodeId, call: C) -> Result<C::Response, Failure> {
        let (map, forwarder) = (self.node_ctx.map()?, &self.node_ctx.forwarder);
        let Some(peer) = map.node(node).filter(|peer| !peer.is_gone()) else {
            let message = format!("the cluster map has no node {}", node.0);
            return Err(Failure::of(Reason::NoLeader, message));
        };
        // Forwarded requests that wait for intents can fill the unary connection.
        let channel = forwarder.channel(node, ConnectionClass::Operations, &peer.peer_address)?;
        let client = DataClient::new(channel).max_decoding_message_size(DECODE_BYTES_MAX);
        let mut request = Request::new(call);
        forwarder.add_credentials(node, request.metadata_mut())?;
        let _permit = match C::MAY_WAIT {
            true => self.waiting_limit(node).acquire_owned().await.ok(),
            false => None,
        };
        let response = C::send(client, request).await.map_err(|status| {
            let message = format!("the call to node {} failed: {}", node.0, status.message());
            Failure::of(Reason::OutcomeUnknown, message)
        })?;
        if let Some(failure) = C::failure(response.get_ref()) {
            self.node_ctx.map.observe_epoch(failure.map_epoch);
        }
        Ok(response.into_inner())
    }

    fn waiting_limit(&self, node: NodeId) -> Arc<Semaphore> {
        let permits = (self.node_ctx.config.max_calls_per_connection as usize * 3 / 4).max(1);
        let mut limits = self.waiting_calls.lock();
        limits.entry(node).or_insert_with(|| Arc::new(Semaphore::new(permits))).clone()
    }
}
