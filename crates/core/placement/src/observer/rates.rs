//! Derives rates from the counters in the nodes' reports.
//!
//! All shards are averaged over the same period, so a change in the overall load does not make
//! them look uneven. The period is longer at low rates, where chance weighs more.

use std::collections::BTreeMap;

use quorate_proto::v1::{ClusterMap, MapShard};

use crate::load::ShardLoad;
use crate::reports::NodeReports;
use crate::resharding::origin;

/// The period covers about this many requests for each node, which leaves an error of 1%.
const REQUESTS_PER_PERIOD: f64 = 5_000.0;
/// The bounds of the period, in seconds.
const PERIOD_MIN: f64 = 45.0;
const PERIOD_MAX: f64 = 300.0;
/// A rate is only an estimate until it covers this many seconds.
const MEASURED_SECONDS: f64 = 15.0;
/// The averages restart when the overall load has changed by this factor, and by this rate.
const SHIFT_FACTOR: f64 = 1.25;
const SHIFT_RATE_MIN: f64 = 15.0;
/// Two rates are equal within this many standard deviations, or within this fraction.
const CHANCE_DEVIATIONS: f64 = 5.0;
const CHANCE_FRACTION: f64 = 0.15;
/// Lower rates count as 0.
const RATE_MIN: f64 = 0.01;

/// An average in which older samples weigh less.
#[derive(Clone, Copy, Default)]
struct Rate {
    count: f64,
    seconds: f64,
}

impl Rate {
    /// Returns a first estimate, which the next samples soon outweigh.
    fn estimate(per_second: f64) -> Self {
        Self { count: per_second, seconds: 1.0 }
    }

    fn add(&mut self, count: f64, seconds: f64, period: f64) {
        // Until the period is full, all samples weigh the same.
        let kept = (period / self.seconds).min(1.0);
        *self = Self { count: self.count * kept + count, seconds: self.seconds * kept + seconds };
    }

    fn per_second(self) -> f64 {
        Some(self.count / self.seconds).filter(|rate| *rate >= RATE_MIN).unwrap_or(0.0)
    }
}

/// A shard's counters in one sample.
#[derive(PartialEq)]
struct Counters {
    leader: u64,
    applied: u64,
    /// The node and the reads of each replica, by replica id.
    reads: BTreeMap<u64, (u64, u64)>,
}

impl Counters {
    /// Returns `None` while the shard lacks a leader or a voter, which distorts who serves reads.
    fn of(shard: &MapShard, reports: &NodeReports) -> Option<Self> {
        let (mut reads, mut leader) = (BTreeMap::new(), None);
        for replica in shard.replicas.iter().filter(|it| it.is_voter() || it.reader) {
            match reports.replica(shard.id, replica) {
                Some(held) => {
                    reads.insert(held.replica_id, (replica.node_id, held.reads));
                    leader = leader.max(Some((held.leads_in, replica.node_id, held.applied)));
                }
                None if replica.reader => {}
                None => return None,
            }
        }
        let (_, leader, applied) = leader.filter(|(term, ..)| *term > 0)?;
        Some(Self { leader, applied, reads })
    }
}

#[derive(Default)]
struct ShardRates {
    last: Option<Counters>,
    writes: Rate,
    reads: Rate,
    /// The part of `reads` that each node serves as a follower. The leader serves the rest.
    follower_reads: BTreeMap<u64, Rate>,
}

impl ShardRates {
    /// Adds a sample, and returns the number of requests since the last one.
    fn add(&mut self, now: Option<Counters>, seconds: f64, period: f64) -> Option<f64> {
        let before = std::mem::replace(&mut self.last, now);
        let now = self.last.as_ref()?;
        let follows = |node: u64| node != now.leader && now.reads.values().any(|it| it.0 == node);
        self.follower_reads.retain(|node, _| follows(*node));
        let before = before.filter(|before| before.leader == now.leader)?;
        // A counter falls when its node restarts.
        let counts = now.reads.iter().map(|(id, (node, reads))| {
            Some((*node, reads.checked_sub(before.reads.get(id)?.1)? as f64))
        });
        let counts = counts.collect::<Option<Vec<_>>>()?;
        let writes = now.applied.checked_sub(before.applied)? as f64;
        for &(node, reads) in counts.iter().filter(|(node, _)| follows(*node)) {
            self.follower_reads.entry(node).or_default().add(reads, seconds, period);
        }
        let reads = counts.iter().map(|(_, reads)| reads).sum();
        self.writes.add(writes, seconds, period);
        self.reads.add(reads, seconds, period);
        Some(writes + reads)
    }

    fn total(&self) -> f64 {
        self.writes.per_second() + self.reads.per_second()
    }

    /// Divides the reads by what decides where they are served. Those of a leader all look alike,
    /// so `local_fraction` says how many a node would serve anyway.
    fn load(&self, shard: &MapShard, local_fraction: impl Fn(u64) -> f64) -> ShardLoad {
        let (writes, reads) = (self.writes.per_second(), self.reads.per_second());
        let followers = || self.follower_reads.iter().map(|(node, it)| (*node, *it));
        let voting = || followers().filter(|(node, _)| shard.has_voter_on(*node));
        let seconds = followers().map(|(_, it)| it.seconds).fold(PERIOD_MAX, f64::min);
        let rates = || voting().map(|(_, it)| it.per_second());
        let of_readers = followers().filter(|(node, _)| !shard.has_voter_on(*node));
        let mut local_reads = Vec::from_iter(of_readers.map(|(node, it)| (node, it.per_second())));
        let of_voters = reads - local_reads.iter().map(|(_, rate)| rate).sum::<f64>();

        // Voters whose rates differ only by chance serve the same.
        let exceeds = |rate: f64, usual: f64| {
            rate - usual > (CHANCE_DEVIATIONS * (rate / seconds).sqrt()).max(rate * CHANCE_FRACTION)
        };
        let least = rates().reduce(f64::min).unwrap_or(0.0);
        let is_usual = |rate: f64| rate == 0.0 || least > 0.0 && !exceeds(rate, least);
        let usual = Vec::from_iter(rates().filter(|rate| is_usual(*rate)));
        let mut voter_reads = usual.iter().sum::<f64>() / usual.len().max(1) as f64;
        let at_leader = (of_voters - rates().sum::<f64>()).max(0.0);
        let leader_reads = match voter_reads > 0.0 && !exceeds(at_leader, voter_reads) {
            true => {
                voter_reads = (usual.iter().sum::<f64>() + at_leader) / (usual.len() + 1) as f64;
                0.0
            }
            false => at_leader - voter_reads,
        };
        let unusual =
            voting().map(|(node, it)| (node, it.per_second())).filter(|it| !is_usual(it.1));
        local_reads.extend(unusual.map(|(node, rate)| (node, rate - voter_reads)));
        let leader = self.last.as_ref().map(|it| it.leader);
        let staying = leader.map_or(0.0, |node| leader_reads.min(reads * local_fraction(node)));
        local_reads.extend(leader.map(|node| (node, staying)));
        local_reads.retain(|(_, rate)| *rate > 0.0);
        let is_new = |it: Rate| it.seconds < MEASURED_SECONDS;
        ShardLoad {
            writes,
            leader_reads: leader_reads - staying,
            voter_reads,
            local_reads,
            total: writes + reads,
            is_estimated: is_new(self.writes)
                || followers().any(|(_, it)| it.count > 0.0 && is_new(it)),
        }
    }

    /// Returns estimates from the sum of `sources`, divided into this many parts.
    fn estimated(sources: &[&Self], parts: f64) -> Self {
        let part = |rate: &dyn Fn(&Self) -> Rate| {
            Rate::estimate(sources.iter().map(|it| rate(it).per_second()).sum::<f64>() / parts)
        };
        let of_follower =
            |node| part(&|it| it.follower_reads.get(&node).copied().unwrap_or_default());
        let nodes = sources.iter().flat_map(|it| it.follower_reads.keys().copied());
        Self {
            last: None,
            writes: part(&|it| it.writes),
            reads: part(&|it| it.reads),
            follower_reads: nodes.map(|node| (node, of_follower(node))).collect(),
        }
    }
}

/// The rates of all shards and nodes.
#[derive(Default)]
pub(super) struct Rates {
    shards: BTreeMap<u64, ShardRates>,
    /// By keyspace and node: the fraction of a shard's reads that the node serves as a follower,
    /// beyond what every voter serves.
    local_fractions: BTreeMap<(u32, u64), f64>,
    /// The last CPU time of each node, and its use as a fraction of its limit.
    cpus: BTreeMap<u64, (u64, Rate)>,
    /// The overall load since the last comparison with the averages.
    recent: Rate,
    /// The seconds since the averages restarted.
    age: f64,
}

impl Rates {
    /// Adds the reports, which come `seconds` after the last ones.
    pub fn sample(&mut self, seconds: f64, map: &ClusterMap, reports: &NodeReports) {
        let total: f64 = self.shards.values().map(ShardRates::total).sum();
        let period = REQUESTS_PER_PERIOD * reports.by_node.len() as f64 / total.max(1.0);
        let period = period.clamp(PERIOD_MIN, PERIOD_MAX);
        let new = map.all_shards().filter(|shard| !self.shards.contains_key(&shard.id));
        let new = Vec::from_iter(new.map(|shard| (shard.id, self.inherited(map, shard.id))));
        let mut known = std::mem::take(&mut self.shards);
        known.extend(new);
        let mut requests = 0.0;
        for shard in map.all_shards() {
            let mut rates = known.remove(&shard.id).unwrap_or_default();
            let counted = rates.add(Counters::of(shard, reports), seconds, period);
            requests += counted.unwrap_or_else(|| rates.total() * seconds);
            self.shards.insert(shard.id, rates);
        }
        self.update_local_fractions(map);
        self.restart_if_shifted(total, requests, seconds);
        let cpus = reports.by_node.iter().map(|(node, report)| {
            let (before, mut used) =
                self.cpus.get(node).copied().unwrap_or((u64::MAX, Rate::default()));
            if report.cpu_millis >= before && report.cpu_limit_millis > 0 {
                let fraction = (report.cpu_millis - before) as f64 / report.cpu_limit_millis as f64;
                used.add(fraction, seconds, MEASURED_SECONDS);
            }
            (*node, (report.cpu_millis, used))
        });
        self.cpus = cpus.collect();
    }

    /// A node that follows no shard with reads keeps its last fraction.
    fn update_local_fractions(&mut self, map: &ClusterMap) {
        let mut sums = BTreeMap::<(u32, u64), (f64, f64)>::new();
        let read = map.all_shards().map(|it| (it, &self.shards[&it.id]));
        for (shard, rates) in read.filter(|(_, it)| it.reads.per_second() > 0.0) {
            let local = rates.load(shard, |_| 0.0).local_reads;
            for node in rates.follower_reads.keys() {
                let (of_node, all) = sums.entry((shard.keyspace, *node)).or_default();
                *of_node += local.iter().find(|it| it.0 == *node).map_or(0.0, |it| it.1);
                *all += rates.reads.per_second();
            }
        }
        self.local_fractions.extend(sums.into_iter().map(|(key, (local, all))| (key, local / all)));
        self.local_fractions.retain(|(id, _), it| *it > 0.0 && map.keyspace(*id).is_some());
    }

    fn restart_if_shifted(&mut self, average: f64, requests: f64, seconds: f64) {
        self.recent.add(requests, seconds, PERIOD_MAX);
        self.age += seconds;
        if self.recent.seconds < MEASURED_SECONDS {
            return;
        }
        let recent = std::mem::take(&mut self.recent).per_second();
        let (low, high) = (recent.min(average), recent.max(average));
        // A load that keeps changing must still be measured most of the time.
        if high > low * SHIFT_FACTOR + SHIFT_RATE_MIN && self.age >= 4.0 * MEASURED_SECONDS {
            for rates in self.shards.values_mut() {
                *rates =
                    ShardRates { last: rates.last.take(), ..ShardRates::estimated(&[rates], 1.0) };
            }
            self.age = 0.0;
        }
    }

    /// Estimates the rates of a new shard from those of its parents.
    fn inherited(&self, map: &ClusterMap, shard: u64) -> ShardRates {
        let Some(line) = origin(map, shard) else { return ShardRates::default() };
        let parents = [line.parent, line.second_parent].map(|id| self.shards.get(&id));
        let parts = map.children_of(line.parent).len() as f64;
        ShardRates::estimated(&Vec::from_iter(parents.into_iter().flatten()), parts)
    }

    /// Returns the load of each shard.
    pub fn loads(&self, map: &ClusterMap) -> BTreeMap<u64, ShardLoad> {
        let load = |shard: &MapShard| {
            let fraction =
                |node| self.local_fractions.get(&(shard.keyspace, node)).copied().unwrap_or(0.0);
            match self.shards.get(&shard.id) {
                Some(rates) => rates.load(shard, fraction),
                None => self.inherited(map, shard.id).load(shard, fraction),
            }
        };
        map.all_shards().map(|shard| (shard.id, load(shard))).collect()
    }

    /// Returns the fraction of its CPU time that a node uses.
    pub fn cpu_use(&self, node: u64) -> f64 {
        self.cpus.get(&node).map_or(0.0, |(_, used)| used.per_second())
    }
}
