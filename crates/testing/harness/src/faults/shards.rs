//! Splits and merges in the workload's keyspace, interrupted by kills and partitions.
//!
//! One that does not complete is a violation.

use bytes::Bytes;
use quorate_client::{Error, Order};
use quorate_proto::v1::{MapShard, MergeShardsRequest, SplitShardRequest};
use rand::Rng;
use rand::seq::{IndexedRandom, SliceRandom};

use super::{ActiveFault, FaultKind, Nemesis, Undo};
use crate::keyspace::split_points;

/// The number of keys among which a split point is chosen.
const SAMPLE: u64 = 2_000;

/// The number of split points above which concurrent deletes will leave the leader one to find.
const ENOUGH_POINTS: usize = 6;

/// The splits and merges that completed in the workload's keyspace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reshardings {
    /// The number of splits.
    pub splits: usize,
    /// The number of merges.
    pub merges: usize,
}

/// Whether two consecutive shards can merge. Lanes and listed values have gaps between them.
fn are_adjacent(lower: &MapShard, upper: &MapShard) -> bool {
    lower.start == upper.start || lower.end == upper.start
}

impl Nemesis<'_> {
    pub(super) async fn reshard(&mut self, kind: FaultKind) -> Result<ActiveFault, String> {
        let map = self.cluster.newest_map().await?;
        let keyspace = map.keyspace_named(self.workers.keyspace()).ok_or("no such keyspace")?;
        let shards = map.shards_in(keyspace.id);
        let pairs = shards.windows(2).filter(|pair| are_adjacent(&pair[0], &pair[1]));
        // Transactions must still cross shards after a merge.
        let apart = self.workers.transactions().last_keys;
        let pairs = pairs.filter(|pair| {
            let is_inside = |key: &String| pair.iter().any(|it| it.span().contains(key.as_bytes()));
            apart.is_empty() || !apart.iter().all(is_inside)
        });
        let mergeable: Vec<u64> = pairs.map(|pair| pair[0].id).collect();
        let mut shard = match mergeable.choose(self.random) {
            Some(shard) if kind == FaultKind::Merge => *shard,
            _ => {
                let split = self.plan_split(shards, keyspace.partitioner().splits_by_key()).await?;
                let child = self.replace_shard(kind, split.shard, Order::SplitShard(split)).await?;
                self.reshardings.splits += 1;
                child
            }
        };
        if kind == FaultKind::Merge {
            let merge = MergeShardsRequest { shard, ..Default::default() };
            shard = self.replace_shard(kind, shard, Order::MergeShards(merge)).await?;
            self.reshardings.merges += 1;
        }
        Ok(ActiveFault::new(kind, format!("shard {shard} is new"), Undo::Start))
    }

    /// Chooses a shard that can split, preferring one that is being written. Half of the time, its
    /// leader chooses the key.
    async fn plan_split(
        &mut self,
        shards: &[MapShard],
        by_key: bool,
    ) -> Result<SplitShardRequest, String> {
        let (mut shards, busy) = (shards.to_vec(), self.workers.last_written_shard());
        shards.shuffle(self.random);
        shards.sort_by_key(|shard| shard.id != busy);
        for shard in shards {
            let mut split = SplitShardRequest { shard: shard.id, ..Default::default() };
            if by_key {
                let keys = self.first_keys(shard).await.map_err(|error| error.to_string())?;
                let points = split_points(keys);
                let Some(point) = points.choose(self.random) else { continue };
                if points.len() < ENOUGH_POINTS || self.random.random() {
                    split.at_key = point.clone();
                }
            }
            return Ok(split);
        }
        Err("no shard has two keys that can be separated".to_owned())
    }

    async fn first_keys(&self, shard: MapShard) -> Result<Vec<Bytes>, Error> {
        let client = self.cluster.client().keyspace(self.workers.keyspace());
        let scan = client.scan().start(shard.start).end(shard.end);
        let (mut rows, mut keys) = (scan.keys_only().limit(SAMPLE).rows(), Vec::new());
        while let Some(row) = rows.next().await? {
            keys.push(row.key);
        }
        Ok(keys)
    }

    /// Runs a split or merge to completion and returns the first child.
    async fn replace_shard(
        &mut self,
        kind: FaultKind,
        shard: u64,
        order: Order,
    ) -> Result<u64, String> {
        let child = async {
            self.order(order).await?;
            self.disrupt().await;
            self.cluster.settle().await?;
            let children = self.cluster.newest_map().await?.children_of(shard);
            children.first().copied().ok_or_else(|| "the operation was aborted".to_owned())
        };
        let child = child.await;
        child.inspect_err(|why| self.violations.push(format!("{kind} of shard {shard}: {why}")))
    }
}
