//! Gray failures: one cut link or one slow disk, during which every node must keep serving.

use std::time::Duration;

use rand::Rng;
use rand::seq::IndexedRandom;

use super::{ActiveFault, FaultKind, Nemesis, Repeat, Undo, names};
use crate::links::Link;

/// The delay per sync, well above the election timeout.
const SLOW_SYNC: Duration = Duration::from_millis(1_500);

impl Nemesis<'_> {
    /// Chooses the leader of a shard of the workload, and another node.
    async fn leader_and_other(&mut self) -> Result<[u64; 2], String> {
        let (map, leaders) = (self.cluster.newest_map().await?, self.cluster.leaders().await);
        let keyspace = map.keyspace_named(self.workers.keyspace()).map_or(0, |it| it.id);
        let mut led = Vec::new();
        for shard in map.shards_in(keyspace) {
            led.extend(leaders.get(&shard.id).copied());
        }
        let leader = *led.choose(self.random).ok_or("no shard has a leader")?;
        let mut others = self.cluster.ids();
        others.retain(|id| *id != leader);
        Ok([leader, *others.choose(self.random).ok_or("it needs three nodes")?])
    }

    pub(super) async fn cut_one_link(&mut self, kind: FaultKind) -> Result<ActiveFault, String> {
        let [leader, other] = self.leader_and_other().await?;
        let mut links = vec![(leader, other), (other, leader)];
        let mut target = format!("n{leader} | n{other}");
        if kind == FaultKind::GrayOneWay {
            links.remove(self.random.random_range(0..2));
            target = format!("n{} cannot reach n{}", links[0].0, links[0].1);
        }
        let closed = self.closed_link();
        target += if closed == Link::Cut { ", with resets" } else { ", silently" };
        self.disturb(&links, closed).await?;
        let mut fault = ActiveFault::new(kind, target, Undo::Heal);
        if kind == FaultKind::GrayFlapping {
            // Each cut is long enough to fail a request that only waits for its end.
            let (for_ms, open_ms) =
                (self.random.random_range(2_500..3_500), self.random.random_range(500..2_000));
            fault.repeat.push(Repeat::Links { links, closed, for_ms, open_ms });
        }
        Ok(fault)
    }

    pub(super) async fn slow_one_disk(&mut self) -> Result<ActiveFault, String> {
        if let Some(reason) = &self.resources.slow_disks_error {
            return Err(reason.clone());
        }
        let node = self.leader_and_other().await?[self.random.random_range(0..2_usize)];
        super::host::delay_syncs(self.cluster.slow_disk(node), SLOW_SYNC).await?;
        Ok(ActiveFault::new(FaultKind::GrayDisk, names(&[node]), Undo::Syncs(node)).on(&[node]))
    }
}
