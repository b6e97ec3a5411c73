//! Joins a running cluster. Any member supplies the map, which locates the meta leader, which
//! admits the node.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use quorate_config::Config;
use quorate_controller::check_fetched;
use quorate_datadir::{ClusterIdentity, Identity, local_map_node};
use quorate_proto::raft::v1::{Applicant, AskRequest, AskResponse};
use quorate_proto::v1::{ClusterMap, MapNode, MapNodeState};
use quorate_proto::version::{NAME_LEVEL, feature_level};
use quorate_storage::Space;
use quorate_transport::PeerCredentials;
use quorate_util::time_limit::TimeLimit;
use tokio::time::Instant;

use super::ask::formed_from_wire;

/// The least timeout of a join request, including the leader's probe of this node.
const JOIN_TIMEOUT: Duration = Duration::from_secs(3);
/// Leaves time for a large map on a slow link.
const JOIN_TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// The result of one join attempt.
pub(super) enum JoinResult {
    Member(ClusterIdentity, Box<ClusterMap>),
    Wait(String),
    Refused(String),
}

/// Contacts the cluster on behalf of a node that has no storage and therefore no map.
pub(super) struct Joiner<'a> {
    config: &'a Config,
    credentials: &'a PeerCredentials,
    me: MapNode,
    /// Whether to replace the member of this name. A refusal ends that, or a second node of one
    /// name would take over when the first restarts.
    replaces: bool,
    /// The discovered cluster and its newest known map.
    known: Option<(ClusterIdentity, ClusterMap)>,
    /// The cluster of the last member that responded, even if it had no map.
    pub(super) found: Option<ClusterIdentity>,
    limit: TimeLimit,
}

impl<'a> Joiner<'a> {
    pub(super) fn new(
        config: &'a Config,
        identity: &Identity,
        credentials: &'a PeerCredentials,
    ) -> Self {
        Self {
            config,
            credentials,
            me: local_map_node(config, identity),
            replaces: config.auto_replace,
            known: None,
            found: None,
            limit: TimeLimit::new(JOIN_TIMEOUT, JOIN_TIMEOUT_MAX),
        }
    }

    /// Returns whether the map lists this node id as vacant or with this incarnation.
    pub(super) async fn is_expected(&mut self) -> bool {
        // The second round reaches the meta group, which has the newest map.
        for _ in 0..2 {
            self.ask_all(AskRequest::default()).await;
        }
        let place = self.known.as_ref().and_then(|(_, map)| map.node(self.me.id));
        place.is_some_and(|it| {
            it.state() == MapNodeState::Vacant || it.incarnation == self.me.incarnation
        })
    }

    /// Requests admission. The first attempt only discovers the cluster, so that two clusters
    /// cannot both admit the node.
    pub(super) async fn try_join(&mut self) -> JoinResult {
        let is_too_old = |(_, map): &mut (_, ClusterMap)| map.cluster_version < NAME_LEVEL;
        let old = self.known.take_if(|it| self.config.discovers() && is_too_old(it));
        let space = Space::of(&self.config.data_dir);
        let applicant = self.known.is_some().then(|| Applicant {
            node: Some(self.me.clone()),
            replaces: self.replaces,
            feature_level: feature_level(),
            free_bytes: space.map_or(0, |space| space.free.saturating_sub(space.reserve())),
        });
        let otherwise = self.ask_all(AskRequest { applicant, ..AskRequest::default() }).await;
        let has_me =
            |map: &ClusterMap| map.nodes.iter().any(|it| it.incarnation == self.me.incarnation);
        match self.known.take_if(|(_, map)| has_me(map)) {
            Some((formed, map)) => JoinResult::Member(formed, Box::new(map)),
            None if old.is_some() => JoinResult::Wait(format!(
                "--discover requires cluster version {NAME_LEVEL}; upgrade and start all members"
            )),
            None => otherwise,
        }
    }

    /// Takes the map of a member that has contacted this node, since no configured address may
    /// have a member left. The map must have this node's name: otherwise the member was looking for
    /// an earlier user of the address.
    pub(super) async fn learn_from_caller(&mut self, address: &str) -> Option<()> {
        let request = self.complete(AskRequest::default());
        let asked = quorate_transport::ask(address, request, self.credentials);
        let response = tokio::time::timeout(JOIN_TIMEOUT_MAX, asked).await.ok()?.ok()?;
        let (formed, map) = (formed_from_wire(&response.formed?).ok()?, response.map?);
        check_fetched(&map, &formed.cluster_id.to_bytes()).ok()?;
        let is_ours = formed.cluster_name == self.config.cluster_name
            && map.node_named(&self.me.name).is_some()
            && self.found.as_ref().is_none_or(|found| *found == formed);
        is_ours.then(|| self.known = Some((formed, map)))
    }

    /// Reports that this member's storage has failed. Succeeds once the node is vacant and has been
    /// removed from every group. Until then, the error says what is outstanding.
    pub(super) async fn report_failure(&mut self, identity: &Identity) -> Result<(), String> {
        let verdict =
            self.ask_all(AskRequest { storage_failed: true, ..AskRequest::default() }).await;
        let is_free = |node: &MapNode| {
            node.state() == MapNodeState::Vacant || (node.is_removed() && self.config.discovers())
        };
        let is_released = self.known.as_ref().is_some_and(|(formed, map)| {
            identity.formed().as_ref() == Some(formed)
                && map.epoch > identity.joined_epoch()
                && map.node(self.me.id).is_some_and(is_free)
                && map.groups().flat_map(|(_, of)| of).all(|it| it.node_id != self.me.id)
        });
        match verdict {
            _ if is_released => Ok(()),
            JoinResult::Wait(why) | JoinResult::Refused(why) if self.known.is_none() => {
                Err(format!("no member is reachable (--join): {why}"))
            }
            _ => Err(
                "waiting for --repair-after and a healthy majority of each shard on other nodes"
                    .into(),
            ),
        }
    }

    fn addresses(&self) -> BTreeSet<String> {
        let seeds = self.config.join.iter().chain(self.config.initial_cluster.values());
        let mut all: BTreeSet<String> = seeds.map(ToString::to_string).collect();
        if let Some((_, map)) = &self.known {
            let nodes = map.meta_replicas.iter().filter_map(|replica| map.node(replica.node_id));
            all.extend(nodes.map(|node| node.peer_address.clone()));
        }
        all.retain(|address| !address.is_empty() && *address != self.me.peer_address);
        all
    }

    /// Adds the sender to `request`, and asks for a newer map.
    fn complete(&self, request: AskRequest) -> AskRequest {
        AskRequest {
            from_node: self.me.id,
            from_incarnation: self.me.incarnation.clone(),
            cluster_name: self.config.cluster_name.clone(),
            map_newer_than: Some(self.known.as_ref().map_or(0, |(_, map)| map.epoch)),
            ..request
        }
    }

    /// Sends `request` to all known addresses and keeps the newest map. Returns what blocks
    /// joining.
    async fn ask_all(&mut self, request: AskRequest) -> JoinResult {
        let request = self.complete(request);
        let addresses = super::resolve::expand(self.addresses(), quorate_tls::lookup).await;
        let (started, limit) = (Instant::now(), self.limit.get());
        let asked = addresses.iter().map(|address| {
            let asked = quorate_transport::ask(address, request.clone(), self.credentials);
            tokio::time::timeout(limit, asked)
        });
        let responses = join_all(asked).await;
        self.limit.record(started.elapsed());
        let flag = if self.config.discovers() { "--discover" } else { "--join" };
        let (mut objection, mut others) = (None, Vec::new());
        for (address, response) in addresses.iter().zip(responses) {
            match response.unwrap_or_else(|_| Err(format!("timed out after {limit:?}"))) {
                Ok(response) if response.refused => {
                    self.replaces = false;
                    return JoinResult::Refused(response.objection);
                }
                Ok(response) if !response.objection.is_empty() => {
                    objection = Some(response.objection);
                }
                Ok(response) => match self.learn(response) {
                    Ok(what) => others.push(format!("{address} {what}")),
                    Err(why) => {
                        // Otherwise another attempt would apply to both clusters.
                        self.known = None;
                        return JoinResult::Refused(format!("{address} ({flag}): {why}"));
                    }
                },
                Err(why) => others.push(format!("no answer from {address} ({why})")),
            }
        }
        if addresses.is_empty() {
            return JoinResult::Refused(format!(
                "{flag} names only this node; give addresses of members"
            ));
        }
        JoinResult::Wait(objection.unwrap_or_else(|| others.join("; ")))
    }

    /// Stores the map in a response if it is newer. Returns why the responder did not admit this
    /// node.
    fn learn(&mut self, response: AskResponse) -> Result<&'static str, String> {
        let Some(formed) = &response.formed else { return Ok("is not a member of a cluster") };
        let formed = formed_from_wire(formed)?;
        self.found = Some(formed.clone());
        if let Some((other, _)) = self.known.as_ref().filter(|(known, _)| *known != formed) {
            let (one, other) = (formed.cluster_id, other.cluster_id);
            return Err(format!("it is in cluster {one}, and another node in cluster {other}"));
        }
        let epoch = self.known.as_ref().map_or(0, |(_, map)| map.epoch);
        if let Some(map) = response.map.filter(|map| map.epoch > epoch) {
            check_fetched(&map, &formed.cluster_id.to_bytes())?;
            self.known = Some((formed, map));
        }
        Ok(match self.known {
            Some(_) => "does not lead the meta group",
            None => "is starting, or runs an older version",
        })
    }
}
