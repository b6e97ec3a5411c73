//! Follows the nodes' reports over time: the rates of requests, and how long conditions have held.
//!
//! All of this is in the memory of the meta group's leader. A new leader starts again, which only
//! delays its decisions.

mod problems;
mod rates;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_proto::v1::{ClusterMap, MapShard, Partitioner};
use quorate_proto::version::BOUNDARY_LEVEL;

use self::rates::Rates;
use crate::load::BUSY_RATE;
use crate::planner::Hotspot;
use crate::policy::is_balance_off;
use crate::reports::{NodeReports, QuietTimes};
use crate::resharding::{can_split, is_near_shard_limit, origin, partitioner};
use crate::schedule::load_outlook;

/// The least time between two samples, and between two assessments of the load.
const INTERVAL: Duration = Duration::from_millis(1_900);

/// After a longer gap between samples, earlier observations say nothing.
const GAP_MAX: Duration = Duration::from_secs(60);

/// How long the load must be uneven before anything changes, so that a burst does not.
const UNEVEN_TIME: Duration = Duration::from_secs(20);

/// How long a shard must exceed `--shard-split-load`, after the time that its measurement takes.
const OVER_LIMIT_TIME: Duration = Duration::from_secs(40);

/// A shard is idle below this fraction of a node's requests, far below what causes a split.
const IDLE_FRACTION: f64 = 0.03;

/// No shard is idle above this rate, because its requests would wait during a merge.
const IDLE_RATE_MAX: f64 = 100.0;

/// The fraction of its CPU time from which a node is saturated.
const SATURATED: f64 = 0.7;

/// Since when a condition has held for each shard or node.
#[derive(Default)]
struct Timers(BTreeMap<u64, Duration>);

impl Timers {
    /// Records that the condition holds for exactly these ids.
    fn update(&mut self, now: Duration, ids: impl Iterator<Item = u64>) {
        self.0 = ids.map(|id| (id, self.0.get(&id).copied().unwrap_or(now))).collect();
    }

    fn elapsed(&self, now: Duration, id: u64) -> Duration {
        self.0.get(&id).map_or(Duration::ZERO, |since| now.saturating_sub(*since))
    }

    /// Gives each new merged shard the shorter time of its parents.
    fn inherit(&mut self, map: &ClusterMap) {
        for line in map.all_shards().filter_map(|shard| origin(map, shard.id)) {
            if let (Some(&a), Some(&b)) =
                (self.0.get(&line.parent), self.0.get(&line.second_parent))
            {
                self.0.insert(line.child, a.max(b));
            }
        }
    }
}

/// The observations of a cluster. Times are durations since any fixed moment.
#[derive(Default)]
pub struct Observer {
    sampled: Option<Duration>,
    assessed: Option<Duration>,
    rates: Rates,
    empty: Timers,
    idle: Timers,
    over_load_limit: Timers,
    /// Since when the load has been uneven or is being spread.
    spreading: Option<Duration>,
    hotspots: Vec<Hotspot>,
    /// The hotspots that wait for no change.
    stuck: Timers,
    /// The shards above their size limit that are not being split.
    oversized: Timers,
    /// The shards whose leaders have found no boundary, and whether they searched by load.
    indivisible: BTreeSet<(u64, bool)>,
}

impl Observer {
    /// Takes a sample if one is due, and adds the load and the quiet times to `reports`.
    pub fn measure(&mut self, now: Duration, map: &ClusterMap, reports: &mut NodeReports) {
        let gap = self.sampled.map(|sampled| now.saturating_sub(sampled));
        if gap.is_some_and(|gap| gap > GAP_MAX) {
            *self = Self::default();
        }
        let is_due = gap.is_none_or(|gap| gap >= INTERVAL);
        if is_due {
            self.rates.sample(gap.unwrap_or_default().as_secs_f64(), map, reports);
            self.sampled = Some(now);
        }
        reports.load = self.rates.loads(map);
        reports.is_spreading = self.spreading.is_some();
        if is_due {
            self.update_timers(now, map, reports);
        }
        let times = |id| QuietTimes {
            empty: self.empty.elapsed(now, id),
            idle: self.idle.elapsed(now, id),
        };
        reports.quiet =
            self.empty.0.keys().chain(self.idle.0.keys()).map(|&id| (id, times(id))).collect();
    }

    fn update_timers(&mut self, now: Duration, map: &ClusterMap, reports: &NodeReports) {
        let load = |shard: &MapShard| reports.load.get(&shard.id).map_or(0.0, |it| it.total);
        let (total, limit) =
            (map.all_shards().map(load).sum::<f64>(), reports.limits.split_load as f64);
        let idle_rate = match total < BUSY_RATE / 2.0 {
            true => IDLE_RATE_MAX,
            false => IDLE_RATE_MAX.min(IDLE_FRACTION * total / reports.by_node.len().max(1) as f64),
        };
        let idle_rate = if limit > 0.0 { idle_rate.min(limit / 8.0) } else { idle_rate };
        let ids = |holds: &dyn Fn(&MapShard) -> bool| {
            Vec::from_iter(map.all_shards().filter(|it| holds(it)).map(|it| it.id)).into_iter()
        };
        self.empty.inherit(map);
        self.empty.update(now, ids(&|it| reports.user_bytes(it.id, &it.replicas) == 0));
        self.idle.inherit(map);
        let is_small =
            |it: &MapShard| reports.user_bytes(it.id, &it.replicas) <= reports.limits.merge_bytes;
        let ignores_load = reports.limits.merge_delay.is_some();
        self.idle.update(now, ids(&|it| is_small(it) && (load(it) < idle_rate || ignores_load)));
        self.over_load_limit.update(now, ids(&|it| limit > 0.0 && load(it) > limit));
    }

    /// Adds the shards that are too busy to `reports`, which [`Self::measure`] has completed.
    /// Returns whether a balancing round would spread the load better.
    pub fn assess(&mut self, now: Duration, map: &ClusterMap, reports: &mut NodeReports) -> bool {
        let mut has_steps = false;
        if self.assessed.is_none_or(|assessed| now.saturating_sub(assessed) >= INTERVAL) {
            let is_busy = reports.load.values().map(|it| it.total).sum::<f64>() >= BUSY_RATE;
            let outlook = is_busy.then(|| load_outlook(map, reports)).flatten();
            let is_changing = outlook.is_some()
                && (map.policy.as_ref().is_some_and(|policy| policy.balancing)
                    || self.spreading.is_some() && reports.load.values().any(|it| it.is_estimated));
            (has_steps, self.hotspots) = outlook.unwrap_or_default();
            // A hotspot that cannot be relieved must not keep the lower limit in force for ever.
            let may_improve = |it: &Hotspot| {
                it.is_changing
                    || self.to_split(map, reports, it).iter().any(|id| self.may_divide(*id))
            };
            let is_uneven = has_steps || self.hotspots.iter().any(may_improve);
            self.spreading = (is_uneven || is_changing).then(|| self.spreading.unwrap_or(now));
            let stuck = self.hotspots.iter().filter(|it| !it.is_changing);
            self.stuck.update(now, stuck.map(|it| it.node));
            self.assessed = Some(now);
        }
        let has_lasted = self.spreading.is_some_and(|since| now >= since + UNEVEN_TIME);
        let over_limit = self.over_load_limit.0.keys().copied();
        reports.too_busy = over_limit
            .filter(|id| self.over_load_limit.elapsed(now, *id) >= OVER_LIMIT_TIME)
            .collect();
        for hotspot in self.hotspots.iter().filter(|it| !it.is_changing) {
            if has_lasted || self.stuck.elapsed(now, hotspot.node) >= UNEVEN_TIME {
                // One split at a time shows whether the next is needed.
                let ids = self.to_split(map, reports, hotspot);
                let divisible = ids.iter().find(|id| self.may_divide(**id));
                reports.too_busy.extend(ids.first().into_iter().chain(divisible));
            }
        }
        has_steps && has_lasted
    }

    /// Returns the shards that may be split to relieve a hotspot, the most promising first.
    fn to_split(&self, map: &ClusterMap, reports: &NodeReports, hotspot: &Hotspot) -> Vec<u64> {
        let shards = hotspot.divisible.iter().filter_map(|id| map.shard(*id));
        let allowed = shards.filter(|it| self.split_obstacle(map, reports, hotspot, it).is_none());
        allowed.map(|shard| shard.id).collect()
    }

    fn may_divide(&self, shard: u64) -> bool {
        !self.indivisible.contains(&(shard, true))
    }

    /// Returns why a shard is not split to relieve a hotspot, if something forbids that.
    fn split_obstacle(
        &self,
        map: &ClusterMap,
        reports: &NodeReports,
        hotspot: &Hotspot,
        shard: &MapShard,
    ) -> Option<&'static str> {
        Some(if is_balance_off(map) {
            "balancing is off"
        } else if !can_split(map, shard) {
            "the shards of its keyspace do not split"
        } else if is_whole(map, shard) && !self.saturates(hotspot, shard) {
            "it is split only if it saturates its node"
        } else if reports.limits.split_load == 0 {
            "splits for load are off (`kvctl cluster set shard-split-load`)"
        } else if map.cluster_version < BOUNDARY_LEVEL {
            "it is split once the upgrade of the cluster is complete"
        } else if is_near_shard_limit(map) {
            "the cluster is near its limit of shards"
        } else {
            return None;
        })
    }

    fn saturates(&self, hotspot: &Hotspot, shard: &MapShard) -> bool {
        hotspot.busiest == Some(shard.id) && self.rates.cpu_use(hotspot.node) >= SATURATED
    }
}

/// Returns whether a shard has all keys of its keyspace or listed value. Its users may rely on
/// batches of any of those keys, which a split would end.
fn is_whole(map: &ClusterMap, shard: &MapShard) -> bool {
    map.shards_in(shard.keyspace).len() == 1
        || partitioner(map, shard) == Partitioner::List
            && (shard.first, shard.last) == (0, u64::MAX)
}
