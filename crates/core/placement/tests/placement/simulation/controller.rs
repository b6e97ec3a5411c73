//! The meta leader. It calls this crate as the controller's `scheduler` does.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_placement::resharding::{self, BoundarySearch, HashSearch, LoadSearch};
use quorate_placement::{NodeReports, Observer, ShardLimits, moves};
use quorate_proto::raft::v1::{FindSplitKeyRequest, SplitKeyOffer};
use quorate_proto::v1::MapShard;

use super::cluster::Cluster;
use super::workload::key;
use super::{MIB, MINUTE};

const DEFAULTS: ShardLimits = ShardLimits {
    split_bytes: 512 * MIB,
    split_load: 50_000,
    merge_bytes: 128 * MIB,
    merge_delay: None,
};

const SAMPLE_KEYS: usize = 128;

pub struct Controller {
    pub limits: ShardLimits,
    pub problems: Vec<String>,
    observer: Observer,
    balanced_at: u64,
    /// The search of each shard, and when its current sample began.
    searches: BTreeMap<u64, (LoadSearch, u64)>,
}

impl Default for Controller {
    fn default() -> Self {
        let (problems, observer, balanced_at, searches) = Default::default();
        Self { limits: DEFAULTS, problems, observer, balanced_at, searches }
    }
}

pub fn speedup(bytes: u64) -> f64 {
    resharding::speedup(bytes, DEFAULTS.split_bytes)
}

impl Cluster {
    /// Adds the settings, the CPU times and the pins.
    pub fn complete(&self, reports: &mut NodeReports, cpu_millis: &BTreeMap<u64, f64>) {
        reports.limits = self.controller.limits;
        for (node, report) in &mut reports.by_node {
            report.cpu_millis = cpu_millis.get(node).map_or(0, |it| *it as u64);
            report.cpu_limit_millis = 1_000;
            for held in &mut report.replicas {
                held.pinned = self.pins.get(&held.shard) == Some(node);
            }
        }
    }

    pub fn schedule(&mut self, mut reports: NodeReports) {
        let (now, controller) = (Duration::from_secs(self.now), &mut self.controller);
        controller.observer.measure(now, &self.map, &mut reports);
        let is_uneven = controller.observer.assess(now, &self.map, &mut reports);
        let balances = is_uneven || self.now >= controller.balanced_at + 5 * MINUTE;
        for request in resharding::split_requests(&self.map, &reports) {
            let offer = self.search(&request).map(|it| ((request.shard, request.by_load), it));
            reports.split_offers.extend(offer);
        }
        let controller = &mut self.controller;
        let problems = controller.observer.problems(now, &self.map, &reports);
        controller.problems = problems.into_iter().map(|it| it.description).collect();
        if balances {
            controller.balanced_at = self.now;
            moves::rebalance(&mut self.map);
        }
        resharding::advance(&mut self.map, &reports);
        moves::advance(&mut self.map, &reports);
    }

    fn search(&mut self, request: &FindSplitKeyRequest) -> Option<SplitKeyOffer> {
        let shard = self.map.shard(request.shard)?.clone();
        let by_key = self.map.keyspace(shard.keyspace)?.partitioner().splits_by_key();
        let hashes = (!by_key).then_some((shard.first, shard.last));
        if !request.by_load {
            return Some(self.divide_bytes(&shard, hashes));
        }
        let known = self.controller.searches.remove(&shard.id);
        let (mut search, mut began) = known.unwrap_or((LoadSearch::default(), self.now));
        let now = Duration::from_secs(self.now);
        let sample = || {
            let is_full = (self.now - began) as f64 * self.rate(shard.id) >= SAMPLE_KEYS as f64;
            is_full.then(|| {
                began = self.now;
                self.sample(&shard)
            })
        };
        let offer = search.advance(now, hashes, sample, |it| Ok::<_, ()>(it.separator));
        self.controller.searches.insert(shard.id, (search, began));
        offer.unwrap()
    }

    fn sample(&mut self, shard: &MapShard) -> Vec<Vec<u8>> {
        let draws = [(); SAMPLE_KEYS].map(|()| self.random.fraction());
        let (keys, weights) = (self.keys(shard.id), &self.workload(shard.keyspace).weights);
        let sums = keys.iter().scan(0.0, |sum, key| {
            *sum += weights[*key];
            Some(*sum)
        });
        let sums = Vec::from_iter(sums);
        let drawn = |it: f64| keys[sums.partition_point(|sum| *sum < it * sums[sums.len() - 1])];
        draws.map(|it| key(drawn(it)).to_vec()).into()
    }

    fn divide_bytes(&self, shard: &MapShard, hashes: Option<(u64, u64)>) -> SplitKeyOffer {
        let bytes = &self.workload(shard.keyspace).bytes;
        let rows = || self.keys(shard.id).iter().map(|it| (key(*it), bytes[*it]));
        let (total, mut offer) = (rows().map(|it| it.1).sum(), SplitKeyOffer::default());
        let mut lighter = 0;
        if let Some(hashes) = hashes {
            let mut search = HashSearch::new(hashes);
            rows().for_each(|(key, bytes)| search.push(&key, bytes));
            (offer.hash, lighter) = search.finish();
        } else {
            let mut search = BoundarySearch::new(total);
            rows().for_each(|(key, bytes)| search.push(&key, bytes));
            if let Some(it) = search.finish() {
                (offer.key, lighter) = (it.separator.into(), it.below.min(total - it.below));
            }
        }
        SplitKeyOffer { balanced: lighter >= total / 8, ..offer }
    }
}
