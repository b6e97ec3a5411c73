//! Admission of new nodes, which the meta leader checks before adding them to the map.

use std::time::{Duration, Instant};

use quorate_placement::admin::{give_up_directory, id_for, join};
use quorate_proto::raft::v1::{Applicant, AskRequest, AskResponse};
use quorate_proto::v1::{ClusterMap, Failure, MapNode, MapReplica, Reason};
use quorate_proto::version::SHAPE_LEVEL;
use tokio::time::timeout;

use crate::context::{ControllerContext, RPC_TIMEOUT};
use crate::reports;

/// Maximum offset of a joining node's clock from the cluster's median.
const CLOCK_OFFSET_MAX: Duration = Duration::from_secs(1);

/// Why a node was not admitted, as a message for its operator.
enum JoinError {
    /// The condition may be temporary.
    Retry(String),
    Rejected(String),
}

impl From<Failure> for JoinError {
    fn from(failure: Failure) -> Self {
        Self::Retry(failure.message)
    }
}

/// Returns the fields of an `AskResponse` that depend on the map.
pub(crate) async fn handle_ask(ctx: &ControllerContext, request: AskRequest) -> AskResponse {
    let mut response = AskResponse::default();
    if request.storage_failed && ctx.is_meta_leader() {
        let replaced = replace_failed_node(ctx, &request).await;
        response.objection = replaced.err().map(|failure| failure.message).unwrap_or_default();
    }
    if let Some(applicant) = request.applicant.filter(|_| ctx.is_meta_leader()) {
        (response.objection, response.refused) =
            match admit(ctx, &request.cluster_name, applicant).await {
                Ok(()) => (String::new(), false),
                Err(JoinError::Retry(message)) => (message, false),
                Err(JoinError::Rejected(message)) => (message, true),
            };
    }
    let map = ctx.node_ctx.map.get();
    let wanted = map.filter(|map| request.map_newer_than.is_some_and(|epoch| map.epoch() > epoch));
    AskResponse { map: wanted.map(|map| map.proto().clone()), ..response }
}

/// Replaces a node whose storage has been failed for `--repair-after`, provided that the cluster
/// can spare it and no replica is being moved or rebuilt.
async fn replace_failed_node(ctx: &ControllerContext, request: &AskRequest) -> Result<(), Failure> {
    let (node_id, reports) =
        (request.from_node, reports::collect(ctx, ctx.node_ctx.map()?.proto()).await);
    ctx.update_map(|map| {
        let node = map.node(node_id).filter(|it| it.incarnation == request.from_incarnation);
        let is_whole =
            map.moves.is_empty() && map.groups().flat_map(|(_, of)| of).all(MapReplica::is_voter);
        let is_due = reports.lost.contains(&node_id) && !map.is_in_maintenance(node_id);
        if node.is_some_and(MapNode::is_member) && is_whole && is_due {
            map.note(format!("the storage of n{node_id} has failed"));
            give_up_directory(map, &reports, node_id)?;
        }
        Ok(())
    })
    .await
}

async fn admit(ctx: &ControllerContext, name: &str, applicant: Applicant) -> Result<(), JoinError> {
    let mut map = ctx.confirmed_map().await?.proto().clone();
    let Applicant { node, feature_level, free_bytes, replaces } = applicant;
    let node = node.unwrap_or_default();
    check_cluster(ctx, &map, name, feature_level)?;
    let namesake = map.node_named(&node.name).filter(|it| replaces && !it.is_gone());
    if let Some(lost) = namesake.filter(|it| it.incarnation != node.incarnation) {
        if let Some(failed_check) = probe(ctx, &node, free_bytes).await? {
            return Err(JoinError::Retry(failed_check));
        }
        replace_lost_node(ctx, &map, lost).await?;
        map = ctx.node_ctx.map()?.proto().clone();
    }
    let known = map.nodes.len();
    add(&mut map, &node).map_err(JoinError::Rejected)?;
    let is_expected = map.nodes.len() == known;
    let failed_check = probe(ctx, &node, free_bytes).await?;
    if let Some(failed_check) = failed_check.filter(|_| !is_expected) {
        let node = if node.name.is_empty() { node.id.to_string() } else { node.name };
        return Err(JoinError::Retry(format!(
            "{failed_check}; `kvctl node admit {node}` admits it anyway"
        )));
    }
    let refused = |message| Failure::of(Reason::ChangeRefused, message);
    Ok(ctx.update_map(|map| add(map, &node).map_err(refused)).await?)
}

/// Adds a node to the map, and chooses the id of a named one.
fn add(map: &mut ClusterMap, node: &MapNode) -> Result<(), String> {
    let id = if node.name.is_empty() { node.id } else { id_for(map, node)? };
    join(map, MapNode { id, ..node.clone() })
}

/// Replaces a member on behalf of a node that has its name and an empty directory.
async fn replace_lost_node(
    ctx: &ControllerContext,
    map: &ClusterMap,
    lost: &MapNode,
) -> Result<(), JoinError> {
    let (node_id, reports) = (lost.id, reports::collect(ctx, map).await);
    if reports.by_node.contains_key(&node_id) {
        let message = format!("n{node_id} has this name and is running; set another --name");
        return Err(JoinError::Rejected(message));
    }
    ctx.update_map(|map| {
        // An earlier attempt may have succeeded meanwhile.
        if map.node(node_id) == Some(lost) {
            map.note(format!("{} has started with an empty data directory", lost.name));
            give_up_directory(map, &reports, node_id)?;
        }
        Ok(())
    })
    .await
    .map_err(JoinError::from)
}

fn check_cluster(
    ctx: &ControllerContext,
    map: &ClusterMap,
    name: &str,
    level: u32,
) -> Result<(), JoinError> {
    let (ours, version, config) = (&map.cluster_name, map.cluster_version, &ctx.node_ctx.config);
    if name != ours {
        return Err(JoinError::Rejected(format!(
            "the cluster is named {ours}, but this node was started with --cluster-name {name}"
        )));
    }
    if level < version {
        return Err(JoinError::Rejected(format!(
            "this binary has format level {level}, but the cluster has version {version}; \
             upgrade this node"
        )));
    }
    if version < SHAPE_LEVEL {
        return Err(JoinError::Retry(format!(
            "the cluster has version {version}, but adding nodes requires version {SHAPE_LEVEL}; \
             upgrade and start all its nodes"
        )));
    }
    let is_alone = map.nodes.iter().filter(|node| !node.is_gone()).count() == 1;
    if is_alone && config.initial_cluster.len() == 1 && config.join.is_empty() {
        return Err(JoinError::Retry(format!(
            "node {} was started as a single-node cluster and would bootstrap a second one if it \
             lost its disk; restart it with --join and the peer addresses of the new nodes",
            ctx.node_id()
        )));
    }
    Ok(())
}

/// Connects to a joining node at its advertised address and checks latency, clock and disk space.
/// Returns a description of the first check that fails.
async fn probe(
    ctx: &ControllerContext,
    node: &MapNode,
    free_bytes: u64,
) -> Result<Option<String>, JoinError> {
    let (node_ctx, address, started) = (&ctx.node_ctx, &node.peer_address, Instant::now());
    let patience = RPC_TIMEOUT.max(node_ctx.config.election_min);
    let asked =
        timeout(patience, quorate_transport::ask(address, ctx.ask_request(), &ctx.credentials));
    let response = match asked.await {
        Ok(Ok(other)) if other.incarnation != node.incarnation => {
            Err(format!("the address belongs to node {}", other.node_id))
        }
        Ok(response) => response,
        Err(_) => Err(format!("no response within {patience:?}")),
    };
    let me = ctx.node_id();
    let response = response.map_err(|why| {
        JoinError::Retry(format!(
            "node {me} cannot reach this node at {address} (--advertise): {why}"
        ))
    })?;
    let (took, limit) = (started.elapsed(), node_ctx.config.election_min);
    let now = node_ctx.clocks.median_ms(node_ctx.clock.moment());
    let offset = Duration::from_millis(response.clock_ms.abs_diff(now));
    Ok(if took > limit {
        Some(format!(
            "connecting to this node takes {took:.0?}, more than --election-min ({limit:?})"
        ))
    } else if offset > CLOCK_OFFSET_MAX + took {
        Some(format!(
            "the clock of this node is off by {offset:.1?}, more than {CLOCK_OFFSET_MAX:?}"
        ))
    } else {
        (free_bytes == 0).then(|| "this node has no free disk space above its reserve".to_owned())
    })
}
