//! Describes what splits and moves cannot correct.

use std::time::Duration;

use quorate_proto::limits::SHARDS_MAX;
use quorate_proto::v1::{ClusterMap, MapShard, ShardingProblem, ShardingProblemKind};

use super::{Observer, is_whole};
use crate::planner::Hotspot;
use crate::reports::NodeReports;
use crate::resharding::{
    can_split, count_shards, exceeds_size, is_near_shard_limit, may_grow, split_blocker,
};

/// The most problems of one kind that are described, the worst first.
const PROBLEMS_MAX: usize = 3;

/// A shard is oversized at this multiple of the limit, or after waiting this long for its split.
const OVERSIZED: f64 = 2.0;
const OVERSIZED_TIME: Duration = Duration::from_secs(10 * 60);

/// That multiple in a keyspace that never splits, where the limit is no promise: 8 GiB by default.
const OVERSIZED_UNSPLIT: f64 = 16.0;

/// A node is reported above this multiple of its share.
const UNEVEN: f64 = 1.3;

/// For how long it must have been so, if the cause is known and if it is not.
const STUCK_TIME: Duration = Duration::from_secs(30);
const UNEXPLAINED_TIME: Duration = Duration::from_secs(5 * 60);

impl Observer {
    /// Records the offers in `reports`, and returns the current problems.
    pub fn problems(
        &mut self,
        now: Duration,
        map: &ClusterMap,
        reports: &NodeReports,
    ) -> Vec<ShardingProblem> {
        let refused = reports.split_offers.iter().filter(|(_, offer)| !offer.balanced);
        self.indivisible.extend(refused.map(|(search, _)| *search));
        self.indivisible.retain(|&(id, by_load)| match by_load {
            true => self.hotspots.iter().any(|it| it.divisible.contains(&id)),
            false => map.shard(id).is_some_and(|it| exceeds_size(reports, it).is_some()),
        });
        let large = map.all_shards().filter_map(|it| Some((exceeds_size(reports, it)?, it)));
        let mut large = Vec::from_iter(large);
        large.sort_by(|a, b| b.0.total_cmp(&a.0));
        let waiting =
            large.iter().map(|(_, it)| it.id).filter(|id| map.resharding_of(*id).is_none());
        self.oversized.update(now, waiting);

        let oversized = large.into_iter().filter(|(ratio, shard)| match can_split(map, shard) {
            true => *ratio >= OVERSIZED || self.oversized.elapsed(now, shard.id) >= OVERSIZED_TIME,
            false => *ratio >= OVERSIZED_UNSPLIT,
        });
        let oversized = oversized.map(|(_, shard)| self.describe_size(map, reports, shard));
        let uneven =
            self.hotspots.iter().filter_map(|it| self.describe_load(now, map, reports, it));
        let crowded = is_near_shard_limit(map).then(|| {
            format!("the cluster has {} of at most {SHARDS_MAX} shards", count_shards(map))
        });
        let of_kind = |kind: ShardingProblemKind| {
            move |description| ShardingProblem { kind: kind.into(), description }
        };
        (oversized.take(PROBLEMS_MAX).map(of_kind(ShardingProblemKind::OversizedShard)))
            .chain(uneven.take(PROBLEMS_MAX).map(of_kind(ShardingProblemKind::UnevenLoad)))
            .chain(crowded.map(of_kind(ShardingProblemKind::ShardLimit)))
            .collect()
    }

    fn describe_size(&self, map: &ClusterMap, reports: &NodeReports, shard: &MapShard) -> String {
        let id = shard.id;
        let cause = if !can_split(map, shard) {
            "the shards of its keyspace do not split".to_owned()
        } else if map.resharding_of(id).is_some() {
            "it is being split".to_owned()
        } else if !may_grow(map) {
            "the cluster is at its limit of shards".to_owned()
        } else if self.indivisible.contains(&(id, false)) {
            "one key or hash tag has most of its data".to_owned()
        } else {
            split_blocker(map, reports, shard).unwrap_or_else(|| "its split is waiting".to_owned())
        };
        let [size, limit] = [reports.user_bytes(id, &shard.replicas), reports.limits.split_bytes]
            .map(|bytes| bytes as f64 / f64::from(1 << 20));
        format!("shard {id} has {size:.1} MiB, above shard-split-bytes ({limit:.1} MiB): {cause}")
    }

    fn describe_load(
        &self,
        now: Duration,
        map: &ClusterMap,
        reports: &NodeReports,
        hotspot: &Hotspot,
    ) -> Option<String> {
        let (Hotspot { node, ratio, .. }, stuck) = (hotspot, self.stuck.elapsed(now, hotspot.node));
        if *ratio <= UNEVEN || stuck < STUCK_TIME {
            return None;
        }
        let serves = format!("n{node} serves {ratio:.1} times its share of the requests");
        let Some(id) = hotspot.busiest else {
            return Some(format!("{serves}: clients send their reads to this node"));
        };
        let shard = map.shard(id)?;
        // The user has chosen one shard, which is a problem only once its node is the limit.
        if is_whole(map, shard) && !self.saturates(hotspot, shard) {
            return None;
        }
        let cause = match self.split_obstacle(map, reports, hotspot, shard) {
            _ if reports.pinned_leader(id, &shard.replicas).is_some() => {
                "`kvctl transfer` has chosen its leader"
            }
            Some(obstacle) => obstacle,
            None if !self.may_divide(id) => {
                "no boundary divides its requests, as with a hot key or ascending keys"
            }
            None if hotspot.divisible.is_empty() => "no other node is allowed and has room",
            None if stuck >= UNEXPLAINED_TIME => "its split is waiting",
            None => return None,
        };
        Some(format!("{serves}, most for shard {id}: {cause}"))
    }
}
