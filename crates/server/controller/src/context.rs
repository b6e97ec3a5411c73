//! This node, as changes of the cluster's shape see it, and how it changes the map.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_bugs::{Step, crash_point};
use quorate_multiraft::{Answer, Claim, Proposal};
use quorate_proto::ids::Incarnation;
use quorate_proto::raft::v1::shape_client::ShapeClient;
use quorate_proto::raft::v1::{AskRequest, ReshapeStage};
use quorate_proto::v1::{ClusterMap, Failure, Reason};
use quorate_proto::version::SHAPE_LEVEL;
use quorate_raft::{GroupId, NodeId};
use quorate_service::forward::Purpose;
use quorate_service::shared::Shared;
use quorate_state_machine::command::{encode_change_map, encode_map_changes};
use quorate_state_machine::{Map, WriteAnswer, map_rules};
use quorate_transport::{Credentials, Transport};
use tokio::sync::{Notify, oneshot};
use tokio::time::timeout;
use tonic::Request;
use tonic::transport::Channel;
use tracing::info;

/// The meta group.
pub const META: GroupId = GroupId(0);

/// How long another node may take to answer.
pub(crate) const RPC_TIMEOUT: Duration = Duration::from_secs(1);

/// A move, a split or a merge is given up when it has lacked a replica that it needs this long: it
/// keeps every other change from its shard.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the meta group may take to commit or to confirm its leader.
const META_TIMEOUT: Duration = Duration::from_secs(5);

/// This node.
pub struct ControllerContext {
    pub(crate) shared: Arc<Shared>,
    pub(crate) transport: Transport,
    pub(crate) incarnation: Incarnation,
    pub(crate) key: Credentials,
    pub(crate) observed: Arc<Mutex<ObservedState>>,
    /// The leader of the meta group has named a newer map.
    pub(crate) map_outdated: Notify,
    /// Held while a replica reads all its rows.
    pub(crate) checking: Arc<tokio::sync::Mutex<()>>,
    /// Held while a whole plan is made, so that those who ask for one take one processor at most.
    pub(crate) planning: Arc<tokio::sync::Mutex<()>>,
    /// Held from reading the map until its change is applied, so that changes here do not collide.
    updating: tokio::sync::Mutex<()>,
}

/// What this process has observed. It decides when things are done, never whether they are safe.
#[derive(Default)]
pub(crate) struct ObservedState {
    /// Since when nodes have not been connected.
    pub disconnected_since: BTreeMap<u64, Instant>,
    /// Of each shard: when it had done how many operations, and how many a second before that.
    pub load: BTreeMap<u64, (Instant, u64, u64)>,
    /// Of each replica here: the last run for which it has read all its rows.
    pub checked: BTreeMap<u64, u64>,
    /// Since when something is in the way of splits and merges, by their first children.
    pub stalled: BTreeMap<u64, Instant>,
    /// When the copy of each of them was first seen here, and its bytes by then.
    pub copies: BTreeMap<u64, (Instant, u64)>,
    /// The moves, by their shards and epochs.
    pub moves: BTreeMap<(u64, u64), MoveProgress>,
}

/// How a move goes.
#[derive(Clone, Copy)]
pub(crate) struct MoveProgress {
    pub stage: ReshapeStage,
    /// When it was first seen here, and the bytes that were copied by then.
    pub first: (Instant, u64),
    /// When nothing was last in its way.
    pub last_unblocked: Instant,
}

impl ControllerContext {
    /// The node with this data directory, which proves the cluster's secret with `key`.
    #[must_use]
    pub fn new(
        shared: Arc<Shared>,
        transport: Transport,
        incarnation: Incarnation,
        key: Credentials,
    ) -> Self {
        let (observed, map_outdated, checking, planning, updating) = Default::default();
        Self {
            shared,
            transport,
            incarnation,
            key,
            observed,
            map_outdated,
            checking,
            planning,
            updating,
        }
    }

    pub(crate) fn node_id(&self) -> u64 {
        self.shared.node.0
    }

    /// The leader of the meta group, as the voter here knows it.
    pub(crate) fn meta_leader(&self) -> Option<u64> {
        let now = self.shared.engine.shards().get(META).filter(|meta| meta.serves())?.leadership();
        now.leader.filter(|_| !now.is_outside).map(|node| node.0)
    }

    pub(crate) fn is_meta_leader(&self) -> bool {
        self.meta_leader() == Some(self.node_id())
    }

    /// The map with every change that was committed before this call.
    pub(crate) async fn confirmed_map(&self) -> Result<Arc<Map>, Failure> {
        match timeout(META_TIMEOUT, self.shared.engine.confirm_leader(META)).await {
            Ok(Some(_)) => self.shared.map(),
            _ => Err(no_leader()),
        }
    }

    /// Edits the newest map, and commits that if it differs.
    pub(crate) async fn update_map<T>(
        &self,
        edit: impl FnOnce(&mut ClusterMap) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let _changing = self.updating.lock().await;
        let old = self.shared.map()?;
        let mut new = old.proto().clone();
        let result = edit(&mut new)?;
        if !old.proto().changes_to(&new).is_empty() {
            new.epoch += 1;
            crash_point(Step::MapDecided);
            propose(&self.shared, Some(old.proto()), new).await?;
            crash_point(Step::MapCommitted);
        }
        Ok(result)
    }

    /// A call to another node, with its proof; `None` while that is not connected.
    pub(crate) fn peer_request<T>(
        &self,
        node: u64,
        message: T,
    ) -> Option<(ShapeClient<Channel>, Request<T>)> {
        let (node, mut request) = (NodeId(node), Request::new(message));
        let peer = self.transport.peer(node).filter(|peer| peer.connected)?;
        self.shared.forward.prove(node, request.metadata_mut()).ok()?;
        let channel = self.shared.forward.channel(node, Purpose::Calls, &peer.address).ok()?;
        Some((ShapeClient::new(channel), request))
    }

    /// A question of this node to one that need not know it.
    pub(crate) fn ask_request(&self) -> AskRequest {
        let from_incarnation = self.incarnation.to_bytes().to_vec().into();
        AskRequest { from_node: self.node_id(), from_incarnation, ..AskRequest::default() }
    }
}

pub(crate) fn no_leader() -> Failure {
    Failure::of(Reason::NoLeader, "the meta group has no leader that can change the map now")
}

pub(crate) fn outcome_unknown() -> Failure {
    let message = "the change of the map may have been made; asking for it again is safe";
    Failure::of(Reason::OutcomeUnknown, message)
}

/// Commits `new` if the map is still `old`, as changes of parts where all nodes know those.
///
/// # Errors
/// NO_LEADER where it was not made, OUTCOME_UNKNOWN, or CHANGE_REFUSED with the rule that it
/// breaks.
pub(crate) async fn propose(
    shared: &Shared,
    old: Option<&ClusterMap>,
    mut new: ClusterMap,
) -> Result<(), Failure> {
    let mut news = Vec::new();
    for event in new.events.iter_mut().filter(|event| event.clock_ms == 0) {
        event.clock_ms = shared.clock.unix_millis();
        news.push(event.sentence.clone());
    }
    let (checked, payload) = match old {
        Some(old) if old.cluster_version >= SHAPE_LEVEL => {
            (map_rules::check_parts(old, &new), encode_map_changes(old.epoch, old.changes_to(&new)))
        }
        _ => (map_rules::check_change(old, &new), encode_change_map(new.epoch - 1, new)),
    };
    checked.map_err(|rule| {
        Failure::of(Reason::ChangeRefused, format!("the map would break a rule: {rule}"))
    })?;
    let (answer, response) = oneshot::channel();
    let proposal = Proposal { group: META, payload, write: None, answer, claim: Claim::default() };
    shared.engine.propose(proposal).map_err(|_| no_leader())?;
    match timeout(META_TIMEOUT, response).await {
        Ok(Ok(Answer::Applied { answer: WriteAnswer::MapChanged { epoch }, .. })) => {
            info!(epoch, news = (!news.is_empty()).then(|| news.join("; ")), "map: changed");
            Ok(())
        }
        Ok(Ok(Answer::Applied { .. } | Answer::Refused(_) | Answer::Lost)) => Err(no_leader()),
        Ok(Ok(Answer::Unknown) | Err(_)) | Err(_) => Err(outcome_unknown()),
    }
}
