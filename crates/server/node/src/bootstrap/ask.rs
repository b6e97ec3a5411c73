//! The client and server sides of the `Ask` RPC during bootstrap.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use quorate_config::Config;
use quorate_controller::ControllerService;
use quorate_datadir::{ClusterIdentity, Identity};
use quorate_multiraft::clock::Clock;
use quorate_proto::ids::{ClusterId, Incarnation};
use quorate_proto::raft::v1 as wire;
use quorate_raft::NodeId;
use quorate_transport::{AskHandler, PeerCredentials};
use quorate_util::time_limit::TimeLimit;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::{BootstrapPlan, Consent, PeerState};

/// The least timeout for one peer, including name resolution. It is multiplied in a large cluster,
/// where one slow response would waste a long round.
const ASK_TIMEOUT: Duration = Duration::from_secs(1);
const ASK_TIMEOUT_MAX: Duration = Duration::from_secs(10);
/// Without a limit, a large cluster's requests would time out.
const ASKS_IN_FLIGHT: usize = 4;

type Responses = BTreeMap<NodeId, Result<wire::AskResponse, String>>;

/// Responds to `Ask` requests, both before and after bootstrap.
#[derive(Clone)]
pub struct BootstrapResponder {
    controller: ControllerService,
    identity: Arc<Identity>,
    plan_hash: u64,
    plan: String,
    name: String,
    peer_address: String,
    consent: Arc<Consent>,
}

impl BootstrapResponder {
    pub fn new(
        identity: Arc<Identity>,
        plan: &BootstrapPlan,
        controller: ControllerService,
    ) -> Self {
        let (name, peer_address, consent) = Default::default();
        Self {
            controller,
            identity,
            plan_hash: plan.hash(),
            plan: plan.describe(),
            name,
            peer_address,
            consent,
        }
    }

    /// Adds what the other founders need to know of a node with `--discover`.
    pub fn with_discovery(self, config: &Config, consent: Arc<Consent>) -> Self {
        Self {
            name: config.name.clone(),
            peer_address: config.advertise.to_string(),
            consent,
            ..self
        }
    }
}

impl AskHandler for BootstrapResponder {
    fn node(&self) -> NodeId {
        self.identity.node_id()
    }

    fn respond(&self, request: wire::AskRequest) -> BoxFuture<'_, wire::AskResponse> {
        // Members ask the peers to which they have no link for their maps. A node that wants to
        // join asks too, but names the cluster.
        let is_member = request.from_node != 0 && request.cluster_name.is_empty();
        if is_member && request.map_newer_than.is_some() {
            self.consent.withdraw();
            if !request.peer_address.is_empty() {
                *self.consent.caller.lock() = Some(request.peer_address.clone());
            }
        }
        Box::pin(async {
            wire::AskResponse {
                name: self.name.clone(),
                peer_address: self.peer_address.clone(),
                may_found: self.consent.is_given(),
                node_id: self.identity.node_id().0,
                incarnation: self.identity.incarnation().to_bytes().to_vec().into(),
                plan_hash: self.plan_hash,
                plan: self.plan.clone(),
                formed: self.identity.formed().map(|formed| formed_to_wire(&formed)),
                joined: self.identity.joined_epoch() != 0,
                clock_ms: Clock.unix_millis(),
                ..self.controller.handle_ask(request).await
            }
        })
    }
}

/// Returns the timeout for one peer, which grows after a slow round.
pub(super) fn time_limit(plan: &BootstrapPlan) -> TimeLimit {
    TimeLimit::new(ASK_TIMEOUT_MAX.min(ASK_TIMEOUT * plan.size_factor()), ASK_TIMEOUT_MAX)
}

/// Polls the selected peers of the plan concurrently.
pub(super) async fn ask_all(
    identity: &Identity,
    plan: &BootstrapPlan,
    credentials: &PeerCredentials,
    limit: &mut TimeLimit,
    is_polled: impl Fn(NodeId) -> bool,
) -> BTreeMap<NodeId, PeerState> {
    let parse = |(node, response): (NodeId, Result<wire::AskResponse, String>)| match response {
        Ok(response) => (node, parse_response(node, &plan.initial_cluster[&node], &response)),
        Err(reason) => (node, PeerState::Unreachable(reason)),
    };
    let started = Instant::now();
    let responses = poll(identity, plan, credentials, limit.get(), is_polled).await;
    limit.record(started.elapsed());
    responses.into_iter().map(parse).collect()
}

/// Returns the unparsed responses of [`ask_all`]. A node without an id also polls itself.
async fn poll(
    identity: &Identity,
    plan: &BootstrapPlan,
    credentials: &PeerCredentials,
    limit: Duration,
    is_polled: impl Fn(NodeId) -> bool,
) -> Responses {
    let peers =
        plan.initial_cluster.keys().copied().filter(|node| *node != plan.me && is_polled(*node));
    let permits = &Semaphore::new(ASKS_IN_FLIGHT);
    join_all(peers.map(|node| async move {
        let _permit = permits.acquire().await;
        let reply = tokio::time::timeout(limit, ask(identity, plan, node, credentials)).await;
        (node, reply.unwrap_or_else(|_| Err(format!("no response within {limit:?}"))))
    }))
    .await
    .into_iter()
    .collect()
}

/// Polls the founders. One that advertises another address than its entry must respond there too,
/// because the cluster will use only that.
pub(super) async fn poll_founders(
    identity: &Identity,
    plan: &BootstrapPlan,
    credentials: &PeerCredentials,
    limit: &mut TimeLimit,
) -> Responses {
    let started = Instant::now();
    let mut responses = poll(identity, plan, credentials, limit.get(), |_| true).await;
    let advertised = responses.iter().filter_map(|(node, response)| {
        let address = &response.as_ref().ok().filter(|it| it.may_found)?.peer_address;
        (*address != plan.initial_cluster[node]).then(|| (*node, address.clone()))
    });
    let advertised = BootstrapPlan { initial_cluster: advertised.collect(), ..plan.clone() };
    for (node, second) in poll(identity, &advertised, credentials, limit.get(), |_| true).await {
        let why = match (&responses[&node], second) {
            (Ok(first), Ok(second)) if first.incarnation == second.incarnation => continue,
            (_, second) => second.err().unwrap_or_else(|| "another node is there".to_owned()),
        };
        let address = &advertised.initial_cluster[&node];
        responses.insert(node, Err(format!("at its --advertise address {address}: {why}")));
    }
    limit.record(started.elapsed());
    responses
}

async fn ask(
    identity: &Identity,
    plan: &BootstrapPlan,
    node: NodeId,
    credentials: &PeerCredentials,
) -> Result<wire::AskResponse, String> {
    let request = wire::AskRequest {
        from_node: plan.me.0,
        from_incarnation: identity.incarnation().to_bytes().to_vec().into(),
        to_node: node.0,
        cluster_name: plan.cluster_name.clone(),
        plan_hash: plan.hash(),
        ..wire::AskRequest::default()
    };
    quorate_transport::ask(&plan.initial_cluster[&node], request, credentials).await
}

/// Parses a response. If it is inconsistent or from the wrong node, the peer counts as unreachable.
fn parse_response(node: NodeId, address: &str, response: &wire::AskResponse) -> PeerState {
    if response.node_id != node.0 {
        return PeerState::Unreachable(format!("{address} is node {}", response.node_id));
    }
    let Some(incarnation) = Incarnation::from_bytes(&response.incarnation) else {
        return PeerState::Unreachable("its incarnation does not have 16 bytes".into());
    };
    match &response.formed {
        None => PeerState::Unformed {
            incarnation,
            plan_hash: response.plan_hash,
            plan: response.plan.clone(),
        },
        Some(formed) => match formed_from_wire(formed) {
            Ok(formed)
                if !response.joined
                    && formed.members.get(&node).is_some_and(|known| *known != incarnation) =>
            {
                PeerState::Unreachable(
                    "its incarnation differs from the one in its member list".into(),
                )
            }
            Ok(formed) => PeerState::Formed(formed),
            Err(reason) => PeerState::Unreachable(reason),
        },
    }
}

fn formed_to_wire(formed: &ClusterIdentity) -> wire::AskFormed {
    let member = |(node, incarnation): (&NodeId, &Incarnation)| wire::AskMember {
        node_id: node.0,
        incarnation: incarnation.to_bytes().to_vec().into(),
    };
    wire::AskFormed {
        cluster_id: formed.cluster_id.to_bytes().to_vec().into(),
        cluster_name: formed.cluster_name.clone(),
        members: formed.members.iter().map(member).collect(),
        shards: formed.shards,
        replicas: formed.replicas,
    }
}

/// Parses a cluster identity and verifies its id by recomputing it.
pub(super) fn formed_from_wire(response: &wire::AskFormed) -> Result<ClusterIdentity, String> {
    let mut members = BTreeMap::new();
    for member in &response.members {
        let incarnation = Incarnation::from_bytes(&member.incarnation)
            .ok_or("a member's incarnation does not have 16 bytes")?;
        if members.insert(NodeId(member.node_id), incarnation).is_some() {
            return Err(format!("it lists node {} twice", member.node_id));
        }
    }
    let formed =
        ClusterIdentity::new(&response.cluster_name, members, response.shards, response.replicas);
    if ClusterId::from_bytes(&response.cluster_id) != Some(formed.cluster_id) {
        return Err("its cluster id does not match its members".into());
    }
    Ok(formed)
}
