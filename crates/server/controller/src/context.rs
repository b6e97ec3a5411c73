//! State shared by the controller's tasks, and the functions that change the cluster map.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_bugs::{CrashPoint, crash_point};
use quorate_placement::Observer;
use quorate_proto::ids::Incarnation;
use quorate_proto::raft::v1::shape_client::ShapeClient;
use quorate_proto::raft::v1::{AskRequest, ReshapeStage};
use quorate_proto::v1::{ClusterMap, Failure, Partitioner, Reason};
use quorate_proto::version::{PERIOD_LEVEL, SHAPE_LEVEL};
use quorate_raft::{GroupId, NodeId};
use quorate_router::cut::retention_of;
use quorate_router::history_mark::{needs_run, start_run};
use quorate_router::node_context::NodeContext;
use quorate_router::proposal::{LocalProposal, propose_exempt};
use quorate_router::time;
use quorate_state_machine::command::{encode_change_map, encode_map_changes};
use quorate_state_machine::{CommandResponse, Map, map_rules};
use quorate_transport::{PeerCredentials, Transport};
use tokio::sync::Notify;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};
use tracing::info;

use crate::split_search::SplitSearch;

/// Timeout of a request to another node, apart from the time that its distance takes.
pub(crate) const RPC_TIMEOUT: Duration = Duration::from_secs(1);

/// A move, split or merge is cancelled after lacking a required replica for this long, because it
/// blocks all other changes to its shard.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for the meta group to commit an entry or confirm its leader.
const META_TIMEOUT: Duration = Duration::from_secs(5);

/// State shared by the controller's tasks on one node.
pub struct ControllerContext {
    pub(crate) node_ctx: Arc<NodeContext>,
    pub(crate) transport: Transport,
    pub(crate) incarnation: Incarnation,
    pub(crate) credentials: PeerCredentials,
    pub(crate) observed: Arc<Mutex<ObservedState>>,
    /// Notified when the meta leader reports a newer map epoch.
    pub(crate) map_outdated: Notify,
    /// Held while a replica's rows are verified on request.
    pub(crate) checking: Arc<tokio::sync::Mutex<()>>,
    /// Held while a full plan is computed, so that planning uses at most one core.
    pub(crate) planning: Arc<tokio::sync::Mutex<()>>,
    /// Held during a search for a split key, so that one runs at a time.
    pub(crate) split_searches: Arc<tokio::sync::Mutex<BTreeMap<GroupId, SplitSearch>>>,
    /// Held from reading the map until the update is applied, to avoid local conflicts.
    updating: tokio::sync::Mutex<()>,
}

/// In-memory observations. They affect when the controller acts, never whether an action is safe.
#[derive(Default)]
pub(crate) struct ObservedState {
    /// When each disconnected node was first seen disconnected.
    pub disconnected_since: BTreeMap<u64, Instant>,
    /// The load and the lasting conditions of the shards.
    pub observer: Observer,
    /// Per local replica: the last verification run that it completed, and whether that found
    /// damage.
    pub checked: BTreeMap<u64, (u64, bool)>,
    /// When each split or merge became blocked, keyed by its first child.
    pub stalled: BTreeMap<u64, Instant>,
    /// When each of their copies was first seen, and the bytes copied by then.
    pub copies: BTreeMap<u64, (Instant, u64)>,
    /// When each CREATING shard was first seen with a working majority.
    pub started: BTreeMap<u64, Instant>,
    /// Running moves, keyed by shard and map epoch.
    pub moves: BTreeMap<(u64, u64), MoveProgress>,
}

/// The observed progress of a move.
#[derive(Clone, Copy)]
pub(crate) struct MoveProgress {
    pub stage: ReshapeStage,
    /// When the move was first seen, and the bytes copied by then.
    pub first: (Instant, u64),
    /// When the move was last able to make progress.
    pub last_unblocked: Instant,
}

impl ControllerContext {
    /// Creates the context. `credentials` authenticates this node to its peers.
    #[must_use]
    pub fn new(
        node_ctx: Arc<NodeContext>,
        transport: Transport,
        incarnation: Incarnation,
        credentials: PeerCredentials,
    ) -> Self {
        let (observed, map_outdated, checking, planning, updating) = Default::default();
        Self {
            node_ctx,
            transport,
            incarnation,
            credentials,
            observed,
            map_outdated,
            checking,
            planning,
            split_searches: Arc::default(),
            updating,
        }
    }

    pub(crate) fn node_id(&self) -> u64 {
        self.node_ctx.node.0
    }

    /// Returns the meta leader as known to the local meta voter, if there is one.
    pub(crate) fn meta_leader(&self) -> Option<u64> {
        let now = self
            .node_ctx
            .engine
            .shards()
            .get(GroupId::META)
            .filter(|meta| meta.is_serving())?
            .leadership();
        now.leader.filter(|_| !now.is_non_voter).map(|node| node.0)
    }

    pub(crate) fn is_meta_leader(&self) -> bool {
        self.meta_leader() == Some(self.node_id())
    }

    /// Reads the map linearizably.
    pub(crate) async fn confirmed_map(&self) -> Result<Arc<Map>, Failure> {
        match timeout(META_TIMEOUT, self.node_ctx.engine.confirm_leader(GroupId::META)).await {
            Ok(Some(_)) => self.node_ctx.map(),
            _ => Err(no_leader()),
        }
    }

    /// Applies `edit` to the latest map and commits the result if it changed.
    pub(crate) async fn update_map<T>(
        &self,
        edit: impl FnOnce(&mut ClusterMap) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let _updating = self.updating.lock().await;
        let old = self.node_ctx.map()?;
        let mut new = old.proto().clone();
        let result = edit(&mut new)?;
        if !old.proto().changes_to(&new).is_empty() {
            new.epoch += 1;
            crash_point(CrashPoint::MapDecided);
            propose(&self.node_ctx, Some(old.proto()), new).await?;
            crash_point(CrashPoint::MapCommitted);
        }
        Ok(result)
    }

    /// Returns a client for `node` and an authenticated request, or `None` if it is disconnected.
    pub(crate) fn peer_request<T>(
        &self,
        node: u64,
        message: T,
    ) -> Option<(ShapeClient<Channel>, Request<T>)> {
        let (node, connections) = (NodeId(node), &self.node_ctx.connections);
        let peer = self.transport.peer(node).filter(|peer| peer.connected)?;
        let (channel, request) = connections.request(node, &peer.address, message).ok()?;
        Some((ShapeClient::new(channel), request))
    }

    /// Calls `node`. Returns `None` if it is disconnected, fails or does not respond in time.
    pub(crate) async fn call_peer<T, R, F>(
        &self,
        node: u64,
        message: T,
        call: impl FnOnce(ShapeClient<Channel>, Request<T>) -> F,
    ) -> Option<R>
    where
        F: Future<Output = Result<Response<R>, Status>>,
    {
        let (client, request) = self.peer_request(node, message)?;
        // A new connection takes two more round trips, for TCP and TLS.
        let limit = RPC_TIMEOUT + 3 * self.node_ctx.members.distance_to(NodeId(node));
        let response = timeout(limit, call(client, request)).await;
        Some(response.ok()?.ok()?.into_inner())
    }

    /// Returns an `AskRequest` from this node. Its receiver need not know this node.
    pub(crate) fn ask_request(&self) -> AskRequest {
        let from_incarnation = self.incarnation.to_bytes().to_vec().into();
        let peer_address = self.node_ctx.config.advertise.to_string();
        AskRequest {
            from_node: self.node_id(),
            from_incarnation,
            peer_address,
            ..AskRequest::default()
        }
    }
}

pub(crate) fn no_leader() -> Failure {
    Failure::of(Reason::NoLeader, "cannot change the map: the meta group has no leader")
}

pub(crate) fn outcome_unknown() -> Failure {
    let message = "the map change may have been applied; it is safe to retry";
    Failure::of(Reason::OutcomeUnknown, message)
}

/// Commits `new` if the current map is still `old`. Proposes only the differences if the cluster
/// version allows it.
///
/// # Errors
/// `NO_LEADER` if the change was not made, `OUTCOME_UNKNOWN` if it may have been, and
/// `CHANGE_REFUSED` if `new` is invalid.
pub(crate) async fn propose(
    node_ctx: &NodeContext,
    old: Option<&ClusterMap>,
    mut new: ClusterMap,
) -> Result<(), Failure> {
    let mut events = Vec::new();
    for event in new.events.iter_mut().filter(|event| event.clock_ms == 0) {
        event.clock_ms = node_ctx.clock.unix_millis();
        events.push(event.sentence.clone());
    }
    if let Some(old) = old.filter(|old| old.cluster_version >= PERIOD_LEVEL) {
        for keyspace in new.keyspaces.iter_mut().filter(|it| old.keyspace(it.id).is_none()) {
            // The cuts of a predecessor can be ahead of the clocks. The shards of a list keyspace
            // that records start at the ceiling, so none of its own cuts is below that.
            let follows = keyspace.min_revision > 0
                && keyspace.partitioner() == Partitioner::List
                && retention_of(keyspace).is_ok();
            keyspace.created =
                if follows { time::ceiling(node_ctx).0 } else { time::now(node_ctx).0 };
        }
    }
    if needs_run(node_ctx, old.unwrap_or(&new)) {
        start_run(node_ctx, &mut new);
    }
    let (checked, payload) = match old {
        Some(old) if old.cluster_version >= SHAPE_LEVEL => (
            map_rules::check_incremental(old, &new),
            encode_map_changes(old.epoch, old.changes_to(&new)),
        ),
        _ => (map_rules::check_change(old, &new), encode_change_map(new.epoch - 1, new)),
    };
    checked.map_err(|rule| {
        Failure::of(Reason::ChangeRefused, format!("invalid map change: {rule}"))
    })?;
    let change = propose_exempt(&node_ctx.engine, GroupId::META, LocalProposal::barrier(payload));
    match timeout(META_TIMEOUT, change).await.map(|it| it.map(|applied| applied.response)) {
        Ok(Ok(CommandResponse::MapChanged { epoch })) => {
            info!(epoch, news = (!events.is_empty()).then(|| events.join("; ")), "map: changed");
            Ok(())
        }
        Ok(Ok(_)) => Err(no_leader()),
        Ok(Err(failure)) if failure.reason() != Reason::OutcomeUnknown => Err(no_leader()),
        Ok(Err(_)) | Err(_) => Err(outcome_unknown()),
    }
}
