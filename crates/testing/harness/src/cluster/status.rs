//! Queries and waits based on the status that nodes report.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use quorate_proto::v1::cluster_client::ClusterClient;
use quorate_proto::v1::{
    ClusterMap, GetMapRequest, GetStatusRequest, GetStatusResponse, MapReplica, MapShardState,
    ReplicaRole, ReplicaStatus,
};

use super::{Cluster, TIMEOUT};
use crate::wait::until_async;

impl Cluster {
    /// Returns a node's status if it responds within two seconds.
    pub async fn status(&self, id: u64) -> Option<GetStatusResponse> {
        // Status is polled often, so reuse one connection.
        let channel = self.node(id).status_channel.get_or_init(|| self.channel(id));
        let mut client = ClusterClient::new(channel.clone());
        // The first request after a restart may find the connection closed.
        for _ in 0..2 {
            let ask = client.get_status(GetStatusRequest::default());
            match tokio::time::timeout(Duration::from_secs(2), ask).await {
                Ok(Ok(answer)) => return Some(answer.into_inner()),
                Ok(Err(_)) => {}
                Err(_) => return None,
            }
        }
        None
    }

    /// Returns the status of each running node that responds.
    pub async fn statuses(&self) -> BTreeMap<u64, GetStatusResponse> {
        let running = self.nodes.iter().filter(|node| node.process.is_some());
        let ask = |id: u64| async move { Some((id, self.status(id).await?)) };
        let answers = join_all(running.map(|node| ask(node.id))).await;
        answers.into_iter().flatten().collect()
    }

    /// The newest map of these nodes.
    pub(crate) async fn map_of(
        &self,
        statuses: &BTreeMap<u64, GetStatusResponse>,
    ) -> Option<ClusterMap> {
        let (id, _) = statuses.iter().max_by_key(|(_, status)| status.map_epoch)?;
        let mut client = ClusterClient::new(self.node(*id).status_channel.get()?.clone());
        let asked =
            tokio::time::timeout(Duration::from_secs(2), client.get_map(GetMapRequest::default()));
        asked.await.ok()?.ok()?.into_inner().map
    }

    /// Waits until every running node is ready and every shard has a leader that is one of them.
    pub async fn wait_ready(&self) {
        let running = self.nodes.iter().filter(|node| node.process.is_some()).count();
        until_async("every shard has a leader, every node is ready", TIMEOUT, || async {
            let statuses = self.statuses().await;
            if statuses.values().filter(|status| status.ready).count() < running {
                return None;
            }
            let (led, map) = (leaders(&statuses), self.map_of(&statuses).await?);
            let all_led = map.groups().all(|(group, _)| led.contains_key(&group));
            let all_created = map.all_shards().all(|it| it.state() != MapShardState::Creating);
            (all_led && all_created).then_some(())
        })
        .await;
    }

    /// Maps each shard to the node that claims to lead it.
    pub async fn leaders(&self) -> BTreeMap<u64, u64> {
        leaders(&self.statuses().await)
    }

    /// The leader of one shard; waits until there is one.
    pub async fn leader(&self, shard: u64) -> u64 {
        until_async("the shard has a leader", TIMEOUT, || async {
            self.leaders().await.get(&shard).copied()
        })
        .await
    }

    /// Returns the groups whose preferred leader (first voter) is this node. The meta group is 0.
    ///
    /// # Panics
    /// If the map cannot be fetched.
    pub async fn preferred(&self, id: u64) -> BTreeSet<u64> {
        let map = self.client().map().await.expect("the map");
        let first = |replicas: &[MapReplica]| {
            replicas.iter().find(|replica| !replica.reader).map(|replica| replica.node_id)
        };
        let mine = map.groups().filter(|(_, replicas)| first(replicas) == Some(id));
        mine.map(|(shard, _)| shard).collect()
    }

    /// Describes the shards whose replicas have different digests at the same index. Returns `None`
    /// while a voter or read replica lags, or a node does not respond.
    pub async fn differences(&self) -> Option<Vec<String>> {
        let statuses = self.statuses().await;
        let mut by_shard: BTreeMap<u64, Vec<&ReplicaStatus>> = BTreeMap::new();
        for replica in statuses.values().flat_map(|status| &status.replicas) {
            by_shard.entry(replica.shard).or_default().push(replica);
        }
        let map = self.map_of(&statuses).await?;
        let is_whole = |(group, mapped): (u64, &[MapReplica])| {
            let Some(replicas) = by_shard.get(&group) else { return false };
            let first = replicas[0];
            let members = first.voters.iter().chain(mapped.iter().filter(|it| it.reader));
            replicas.len() == members.filter(|member| self.is_running(member.node_id)).count()
                && replicas.iter().all(|replica| replica.digest_applied == first.digest_applied)
        };
        let settled = by_shard.len() == map.groups().count() && map.groups().all(is_whole);
        let differ = |(shard, replicas): (&u64, &Vec<&ReplicaStatus>)| {
            let differ = replicas.iter().any(|replica| replica.digest != replicas[0].digest);
            differ.then(|| format!("shard {shard}: replicas differ at one index: {replicas:?}"))
        };
        settled.then(|| by_shard.iter().filter_map(differ).collect())
    }

    /// Waits until the running replicas of each shard have applied the same index.
    ///
    /// # Panics
    /// On timeout, or if their digests differ.
    pub async fn wait_converged(&self) {
        let what = "all replicas have applied the same index";
        let differences = until_async(what, TIMEOUT, || self.differences()).await;
        assert!(differences.is_empty(), "{}", differences.join("\n"));
    }
}

/// Maps each shard to the node that claims leadership in the highest term.
pub(crate) fn leaders(statuses: &BTreeMap<u64, GetStatusResponse>) -> BTreeMap<u64, u64> {
    let mut leaders: BTreeMap<u64, (u64, u64)> = BTreeMap::new();
    for (node, status) in statuses {
        for replica in &status.replicas {
            if replica.role() == ReplicaRole::Leader {
                let newest = leaders.entry(replica.shard).or_default();
                *newest = (*newest).max((replica.term, *node));
            }
        }
    }
    leaders.into_iter().map(|(shard, (_, node))| (shard, node)).collect()
}
