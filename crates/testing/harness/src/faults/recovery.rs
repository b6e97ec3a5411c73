//! The recovery of shards whose lost nodes return.
//!
//! The two nodes are first cut off from each other, so that every commit needs a survivor. The
//! recovery must then lose nothing but the CRDT updates that had a single copy when their node was
//! killed. Nothing that the nodes acknowledge after their return is excused.

use quorate_checker::{FEWER_VOTERS, FaultState};
use quorate_client::Order;
use quorate_client::crdt::Replicas;
use quorate_proto::map::voters;
use quorate_proto::v1::{
    ClusterMap, GetStatusResponse, NodePhase, RecoverShardsRequest, ReplicaStatus,
};
use rand::seq::IteratorRandom;

use super::{ActiveFault, FaultKind, Nemesis, Undo, names};
use crate::cluster::TIMEOUT;
use crate::links::Link;
use crate::wait::try_until;

impl Nemesis<'_> {
    pub(super) async fn recover(&mut self) -> Result<ActiveFault, String> {
        self.cluster.settle().await?;
        let (map, plain) = (self.cluster.newest_map().await?, self.on_plain_disks());
        let keyspace = map.keyspace_named(self.workers.keyspace()).map_or(0, |it| it.id);
        let pairs = map.shards_in(keyspace).iter().filter_map(|shard| {
            let nodes = Vec::from_iter(voters(&shard.replicas).map(|it| it.node_id));
            let [a, b, _] = nodes[..] else { return None };
            (plain.contains(&a) && plain.contains(&b)).then_some([a, b])
        });
        let lost = pairs.choose(self.random).filter(|_| map.meta_replicas.len() >= 5);
        let lost = lost.ok_or("needs five nodes, and shards with three voters")?;
        self.workers.record_fault(FEWER_VOTERS, &names(&lost), FaultState::Installed, &[]);
        let done = self.lose_and_recover(&map, lost).await;
        self.workers.record_fault(FEWER_VOTERS, &names(&lost), FaultState::Undone, &[]);
        self.violations
            .extend(done.err().map(|why| format!("recovery without {}: {why}", names(&lost))));
        Ok(ActiveFault::new(FaultKind::Recover, names(&lost), Undo::Start))
    }

    async fn lose_and_recover(&mut self, map: &ClusterMap, lost: [u64; 2]) -> Result<(), String> {
        self.link_pair(lost, Link::Cut);
        let caught_up = self.wait_for_survivors(lost).await.and(self.copy_updates(map, lost).await);
        lost.into_iter().for_each(|id| self.kill_for_good(id));
        self.link_pair(lost, Link::Open);
        caught_up.ok_or("the survivors did not catch up")?;

        let request = RecoverShardsRequest { stopped_node_ids: lost.into(), ..Default::default() };
        let retired = try_until(TIMEOUT, || async {
            // A survivor may still lead for a moment.
            self.order(Order::RecoverShards(request.clone())).await.ok()?;
            self.cluster.newest_map().await.ok()?.node(lost[0])?.is_gone().then_some(())
        });
        retired.await.ok_or("the recovery was not accepted")?;
        self.disrupt().await;
        let served = try_until(TIMEOUT, || async {
            self.cluster
                .newest_map()
                .await
                .ok()?
                .all_shards()
                .all(|it| it.recovery.is_none())
                .then_some(())
        });
        served.await.ok_or("the recovery did not finish")?;

        // Together they are a majority of the old shards.
        lost.into_iter().for_each(|id| self.cluster.start_node(id));
        for id in lost {
            self.expect_exit(id, &[10]).await?;
        }
        for id in lost {
            self.cluster.wipe(id);
            self.cluster.start_node(id);
            self.wait_for_phase(id, NodePhase::Ready).await?;
        }
        self.cluster.settle().await
    }

    fn link_pair(&self, [a, b]: [u64; 2], link: Link) {
        self.cluster.links().set_all(&[(a, b), (b, a)], link);
    }

    /// Makes the survivors fetch the CRDT updates whose two copies are both on `lost` nodes.
    async fn copy_updates(&self, map: &ClusterMap, lost: [u64; 2]) -> Option<()> {
        let crdt = self.cluster.client().crdt(self.workers.keyspace());
        for (shard, replicas) in map.groups().filter(|it| map.crdt_type_of(it.0).is_some()) {
            let survivor =
                crdt.pinned(voters(replicas).find(|it| !lost.contains(&it.node_id))?.node_id);
            try_until(TIMEOUT, || async {
                survivor.list().shard(shard).reads(Replicas::All).limit(1).pages().next().await.ok()
            })
            .await?;
        }
        Some(())
    }

    /// Waits until other nodes have committed every entry that both `lost` nodes have.
    async fn wait_for_survivors(&self, lost: [u64; 2]) -> Option<()> {
        let (a, b) = (self.cluster.status(lost[0]).await?, self.cluster.status(lost[1]).await?);
        let shared =
            |it: &ReplicaStatus| Some((it.shard, it.last.min(replica(&b, it.shard)?.last)));
        let shared = Vec::from_iter(a.replicas.iter().filter_map(shared));
        try_until(TIMEOUT, || async {
            let mut others = self.cluster.statuses().await;
            others.retain(|id, _| !lost.contains(id));
            let map = self.cluster.map_of(&others).await?;
            let is_kept = |(shard, last): &(u64, u64)| {
                let mut replicas = others.values().filter_map(|it| replica(it, *shard));
                // An automatic split or merge may have replaced the shard meanwhile.
                *shard != 0 && map.shard(*shard).is_none() || replicas.any(|it| it.commit >= *last)
            };
            shared.iter().all(is_kept).then_some(())
        })
        .await
    }
}

fn replica(status: &GetStatusResponse, shard: u64) -> Option<&ReplicaStatus> {
    status.replicas.iter().find(|it| it.shard == shard)
}
