//! The door: the leader of the meta group looks at a node that asks to become a member.

use std::time::{Duration, Instant};

use quorate_placement::orders::{carry_out, join};
use quorate_proto::order::Order;
use quorate_proto::raft::v1::{Applicant, AskRequest, AskResponse};
use quorate_proto::v1::{ClusterMap, Failure, MapNode, MapReplica, Reason, ReplaceNodeRequest};
use quorate_proto::version::SHAPE_LEVEL;
use tokio::time::timeout;

use crate::context::{CALL_TIMEOUT, Site};
use crate::reports;

/// The greatest difference of an applicant's clock to that of the cluster.
const CLOCK_OFFSET_MAX: Duration = Duration::from_secs(1);

/// Why an applicant is not a member, in a sentence for its operator.
enum Objection {
    /// It may pass.
    ForNow(String),
    Final(String),
}

impl From<Failure> for Objection {
    fn from(failure: Failure) -> Self {
        Self::ForNow(failure.message)
    }
}

/// The part of the answer to a question that needs the map.
pub(crate) async fn answer(site: &Site, question: AskRequest) -> AskResponse {
    let mut answer = AskResponse::default();
    if question.storage_failed && site.leads() {
        let given_up = give_up(site, &question).await;
        answer.objection = given_up.err().map(|failure| failure.message).unwrap_or_default();
    }
    if let Some(applicant) = question.applicant.filter(|_| site.leads()) {
        (answer.objection, answer.refused) =
            match admit(site, &question.cluster_name, applicant).await {
                Ok(()) => (String::new(), false),
                Err(Objection::ForNow(sentence)) => (sentence, false),
                Err(Objection::Final(sentence)) => (sentence, true),
            };
    }
    let map = site.shared.map.get();
    let wanted = map.filter(|map| question.map_newer_than.is_some_and(|epoch| map.epoch() > epoch));
    AskResponse { map: wanted.map(|map| map.proto().clone()), ..answer }
}

/// Gives up a directory whose storage has failed for as long as a repair waits, if the others can
/// do without it, and none of them is being rebuilt.
async fn give_up(site: &Site, question: &AskRequest) -> Result<(), Failure> {
    let (node_id, survey) =
        (question.from_node, reports::take(site, site.shared.map()?.proto()).await);
    site.change(|map| {
        let node = map.node(node_id).filter(|it| it.incarnation == question.from_incarnation);
        let is_whole =
            map.moves.is_empty() && map.groups().flat_map(|(_, of)| of).all(MapReplica::is_voter);
        if node.is_some_and(MapNode::is_member) && is_whole && survey.lost.contains(&node_id) {
            map.note(format!("the storage of n{node_id} has failed"));
            let order = Order::ReplaceNode(ReplaceNodeRequest { node_id, ..Default::default() });
            carry_out(map, &survey, &order)?;
        }
        Ok(())
    })
    .await
}

async fn admit(site: &Site, name: &str, applicant: Applicant) -> Result<(), Objection> {
    let mut map = site.confirmed_map().await?.proto().clone();
    let Applicant { node, feature_level, free_bytes } = applicant;
    let node = node.unwrap_or_default();
    check_cluster(site, &map, name, feature_level)?;
    let is_expected = map.node(node.id).is_some();
    join(&mut map, node.clone()).map_err(Objection::Final)?;
    let doubt = look_at(site, &node, free_bytes).await?;
    if let Some(doubt) = doubt.filter(|_| !is_expected) {
        let id = node.id;
        return Err(Objection::ForNow(format!(
            "{doubt}; `kvctl node admit {id}` lets it in anyway"
        )));
    }
    let refused = |sentence| Failure::of(Reason::ChangeRefused, sentence);
    Ok(site.change(|map| join(map, node).map_err(refused)).await?)
}

fn check_cluster(site: &Site, map: &ClusterMap, name: &str, level: u32) -> Result<(), Objection> {
    let (ours, version, config) = (&map.cluster_name, map.cluster_version, &site.shared.config);
    if name != ours {
        return Err(Objection::Final(format!(
            "the cluster is named {ours}, but this node was started with --cluster-name {name}"
        )));
    }
    if level < version {
        return Err(Objection::Final(format!(
            "this program has feature level {level}, and the cluster has version {version}; start \
             this node with the program of the others"
        )));
    }
    if version < SHAPE_LEVEL {
        return Err(Objection::ForNow(format!(
            "the cluster has version {version}, and takes new nodes from version {SHAPE_LEVEL} on; \
             upgrade and start all its nodes"
        )));
    }
    let is_alone = map.nodes.iter().filter(|node| !node.is_gone()).count() == 1;
    if is_alone && config.initial_cluster.len() == 1 && config.join.is_empty() {
        return Err(Objection::ForNow(format!(
            "node {} is started as a cluster by itself, and would found a second one if it lost \
             its disk; restart it with --join and the peer addresses of the new nodes",
            site.me()
        )));
    }
    Ok(())
}

/// Calls the applicant where it says it is. Returns what speaks against it.
async fn look_at(
    site: &Site,
    node: &MapNode,
    free_bytes: u64,
) -> Result<Option<String>, Objection> {
    let (shared, address, begun) = (&site.shared, &node.peer_address, Instant::now());
    let asked = timeout(CALL_TIMEOUT, quorate_transport::ask(address, site.question(), &site.key));
    let answer = match asked.await {
        Ok(Ok(other)) if other.incarnation != node.incarnation => {
            Err(format!("node {} is there", other.node_id))
        }
        Ok(answer) => answer,
        Err(_) => Err(format!("it does not answer within {CALL_TIMEOUT:?}")),
    };
    let me = site.me();
    let answer = answer.map_err(|why| {
        Objection::ForNow(format!(
            "node {me} does not reach this node at {address} (--advertise): {why}"
        ))
    })?;
    let (took, most) = (begun.elapsed(), shared.config.election_min);
    let now = shared.clocks.median_ms(shared.clock.moment());
    let offset = Duration::from_millis(answer.clock_ms.abs_diff(now));
    Ok(if took > most {
        Some(format!(
            "connecting to this node takes {took:.0?}, more than --election-min ({most:?})"
        ))
    } else if offset > CLOCK_OFFSET_MAX + took {
        Some(format!(
            "the clock of this node is off by {offset:.1?}, more than {CLOCK_OFFSET_MAX:?}"
        ))
    } else {
        (free_bytes == 0).then(|| "the disk of this node is full up to its reserve".to_owned())
    })
}
