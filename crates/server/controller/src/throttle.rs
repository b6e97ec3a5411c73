//! Rate limits for the copies made by moves, splits and merges.
//!
//! Copies compete with clients for CPU and disk, so under client load they are *throttled* from
//! `--move-rate` to `--move-rate-busy`. A snapshot's sender decides this for each chunk, because a
//! new node has no clients yet, and the receiver enforces the rate. Repairs are throttled only when
//! clients saturate the CPU.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_multiraft::Shards;
use quorate_proto::v1::{ClusterMap, MapReplica};
use quorate_raft::ReplicaId;
use quorate_util::platform::machine_cpu_seconds;
use quorate_util::token_bucket::TokenBucket;

use crate::context::META;

/// How much unused time a copy may make up for, such as after a disk sync.
const BURST: Duration = Duration::from_millis(100);

/// Reads plus commands per second at which a node counts as busy.
const BUSY_PER_SECOND: f64 = 20.0;

/// Minimum time between load samples.
const SAMPLE_WINDOW: Duration = Duration::from_millis(500);

/// Reads plus commands per second at which CPU saturation is attributed to clients.
const HEAVY_PER_SECOND: f64 = 1_000.0;

/// CPU utilization that counts as saturated. Closed-loop clients use more than this, and an
/// unthrottled copy on two cores uses less.
const CPU_SATURATED: f64 = 0.7;

/// A limit in bytes per second, shared by all incoming snapshots of new replicas.
#[derive(Debug)]
pub struct CopyRateLimiter {
    /// One bucket for all copies and one for throttled copies, which must not slow the others.
    buckets: Mutex<[TokenBucket; 2]>,
}

impl CopyRateLimiter {
    /// Creates a limiter with `rate` for all copies and `busy_rate` for throttled ones. Both must
    /// be non-zero.
    #[must_use]
    pub fn new(rate: usize, busy_rate: usize) -> Self {
        let bucket = |rate| TokenBucket::full(rate, rate * BURST.as_secs_f64(), Instant::now());
        Self { buckets: Mutex::new([rate as f64, busy_rate as f64].map(bucket)) }
    }

    /// Charges `bytes` and returns how long to wait before copying more.
    pub fn delay_after(&self, bytes: usize, is_throttled: bool, now: Instant) -> Duration {
        let charge = |bucket: &mut TokenBucket| {
            bucket.take(bytes as f64, now);
            bucket.time_until(0.0, now).unwrap_or_default()
        };
        let [all, throttled] = &mut *self.buckets.lock();
        let wait = charge(all);
        if is_throttled { wait.max(charge(throttled)) } else { wait }
    }
}

/// Measures the rate of a monotonic counter between its last two samples.
#[derive(Debug)]
struct RateMeter {
    at: Instant,
    count: Option<f64>,
    per_second: Option<f64>,
}

impl RateMeter {
    /// Takes a sample if one is due. Returns the rate, or `None` before there are two samples.
    fn sample(&mut self, now: Instant, count: impl FnOnce() -> Option<f64>) -> Option<f64> {
        let span = now.saturating_duration_since(self.at);
        if span >= SAMPLE_WINDOW {
            let count = count();
            let grown = count.zip(self.count).map(|(count, before)| count - before);
            *self = Self { at: now, count, per_second: grown.map(|by| by / span.as_secs_f64()) };
        }
        self.per_second
    }
}

/// Counts the reads and commands of this node's shards. The total does not fall when a replica
/// leaves, which would hide the clients' load while many are moving.
#[derive(Debug, Default)]
struct OperationCounter {
    by_replica: BTreeMap<ReplicaId, u64>,
    total: u64,
}

impl OperationCounter {
    fn update(&mut self, shards: &Shards) -> u64 {
        let before = std::mem::take(&mut self.by_replica);
        for shard in shards.all().values().filter(|shard| shard.group != META) {
            let (id, stats) = (shard.replica.id, &shard.stats);
            let count =
                stats.commands.load(Ordering::Relaxed) + stats.reads.load(Ordering::Relaxed);
            self.total += count.saturating_sub(before.get(&id).copied().unwrap_or(0));
            self.by_replica.insert(id, count);
        }
        self.total
    }
}

/// Measures the client load on this node.
#[derive(Debug)]
pub struct LoadMonitor {
    counter: Mutex<OperationCounter>,
    operations: Mutex<RateMeter>,
    used_seconds: Mutex<RateMeter>,
}

impl Default for LoadMonitor {
    fn default() -> Self {
        let meter = |count| Mutex::new(RateMeter { at: Instant::now(), count, per_second: None });
        Self {
            counter: Mutex::default(),
            operations: meter(Some(0.0)),
            used_seconds: meter(machine_cpu_seconds()),
        }
    }
}

/// The recent level of client load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClientLoad {
    /// Negligible load.
    Idle,
    /// Enough load for a copy to affect clients.
    Busy,
    /// Heavy load with a saturated CPU. Never reported if the platform does not expose CPU usage.
    Saturated,
}

impl LoadMonitor {
    /// Takes a sample if one is due and returns the load.
    pub fn load(&self, shards: &Shards) -> ClientLoad {
        self.load_at(Instant::now(), || self.counter.lock().update(shards), machine_cpu_seconds)
    }

    fn load_at(
        &self,
        now: Instant,
        operations: impl FnOnce() -> u64,
        used_seconds: impl FnOnce() -> Option<f64>,
    ) -> ClientLoad {
        let rate = self.operations.lock().sample(now, || Some(operations() as f64)).unwrap_or(0.0);
        let used = self.used_seconds.lock().sample(now, used_seconds).unwrap_or(0.0);
        if rate >= HEAVY_PER_SECOND && used >= CPU_SATURATED {
            ClientLoad::Saturated
        } else if rate >= BUSY_PER_SECOND {
            ClientLoad::Busy
        } else {
            ClientLoad::Idle
        }
    }
}

/// Returns whether the move of `shard` may be throttled under moderate load. It may not while a
/// repair is running, a replica is lost or a node is down, because the move would delay the repair.
pub fn may_throttle(map: &ClusterMap, shard: u64, is_up: impl Fn(u64) -> bool) -> bool {
    let mut replicas = map.groups().flat_map(|(_, replicas)| replicas);
    map.move_of(shard).is_some()
        && !map.moves.iter().any(|replica_move| replica_move.repairs)
        && !replicas.any(MapReplica::is_lost)
        && map.nodes.iter().all(|node| node.is_gone() || is_up(node.id))
}

/// Returns whether a snapshot is on course to finish before the log retained for its receiver
/// reaches its limit.
///
/// `sent` is the fraction of the snapshot sent, and `logged` the fraction of the limit used. The
/// log may start a quarter full, and the last quarter is reserved for catching up.
#[must_use]
pub fn is_ahead_of_log(sent: f64, logged: f64) -> bool {
    logged <= 0.25 + sent.min(1.0) / 2.0
}

#[cfg(test)]
mod tests {
    use quorate_multiraft::testing::{GROUP, Node, put};
    use quorate_proto::v1::{MapMove, MapNode, MapReplicaRole};

    use super::*;

    #[test]
    fn receivers_share_the_rate_and_save_up_little() {
        let pace = CopyRateLimiter::new(1_000, 100);
        let later = Instant::now() + Duration::from_secs(60);
        let waits = [(100, false), (500, false), (200, true), (100, false)]
            .map(|(bytes, is_throttled)| pace.delay_after(bytes, is_throttled, later).as_millis());
        assert_eq!(waits, [0, 500, 1_900, 800]);
        assert_eq!(
            CopyRateLimiter::new(100, 1_000).delay_after(110, true, later).as_secs(),
            1,
            "never faster"
        );
    }

    #[test]
    fn only_reads_and_commands_count_and_they_outlast_their_replica() {
        let (node, mut counter) = (Node::start(), OperationCounter::default());
        let (shard, shards) = (node.lead(GROUP, 1), node.engine.shards());
        node.propose(GROUP, put(GROUP, "key", 1)).blocking_recv().unwrap();
        assert_eq!(counter.update(shards), 1, "the entry of the election does not count");
        shard.stats.reads.fetch_add(2, Ordering::Relaxed);
        assert_eq!(counter.update(shards), 3);
        node.engine.remove(GROUP, shard.replica.id);
        assert_eq!(counter.update(shards), 3);
        node.engine.stop();
    }

    #[test]
    fn a_node_is_busy_while_its_counts_grow() {
        let (load_monitor, start) = (LoadMonitor::default(), Instant::now());
        let looks = [(1_000, 10), (2_000, 40), (2_100, 40), (3_000, 50), (4_000, 0)];
        let seen = looks.map(|(millis, operations)| {
            load_monitor.load_at(start + Duration::from_millis(millis), || operations, || None)
        });
        assert_eq!(
            seen,
            [
                ClientLoad::Idle,
                ClientLoad::Busy,
                ClientLoad::Busy,
                ClientLoad::Idle,
                ClientLoad::Idle
            ]
        );
    }

    #[test]
    fn a_node_is_saturated_while_it_does_much_and_the_processors_are_used_up() {
        let (load_monitor, start) = (LoadMonitor::default(), Instant::now());
        for (second, operations, used, load) in [
            (1, 5_000, None, ClientLoad::Busy),
            (2, 10_000, Some(50.0), ClientLoad::Busy),
            (3, 15_000, Some(50.9), ClientLoad::Saturated),
            (4, 20_000, Some(51.4), ClientLoad::Busy),
            (5, 20_500, Some(52.4), ClientLoad::Busy),
        ] {
            let now = start + Duration::from_secs(second);
            assert_eq!(load_monitor.load_at(now, || operations, || used), load, "second {second}");
        }
    }

    #[test]
    fn a_repair_does_not_wait_nor_a_move_that_is_in_its_way() {
        let voter =
            |node_id| MapReplica { replica_id: node_id, node_id, role: 0, ..Default::default() };
        let map = |repairs| ClusterMap {
            nodes: (1..=4).map(|id| MapNode { id, ..MapNode::default() }).collect(),
            meta_replicas: vec![voter(1), voter(2), voter(3)],
            moves: vec![MapMove { repairs, ..MapMove::default() }],
            ..ClusterMap::default()
        };
        assert!(may_throttle(&map(false), 0, |_| true));
        assert!(!may_throttle(&map(false), 0, |node| node != 4));
        assert!(!may_throttle(&map(true), 0, |_| true));
        let mut degraded = map(false);
        degraded.meta_replicas[1].set_role(MapReplicaRole::Lost);
        assert!(!may_throttle(&degraded, 0, |_| true));
    }

    /// A GiB at 2 or 16 MiB a second, with 32 MiB for the log.
    #[test]
    fn giving_way_lets_no_writes_outrun_a_move_that_had_a_quarter_to_spare() {
        for kib_per_second in [0.0, 10.0, 60.0, 200.0, 380.0] {
            let (mut sent, mut logged) = (0.0, 0.0);
            while sent < 1.0 {
                sent += if is_ahead_of_log(sent, logged) { 2.0 } else { 16.0 } / 1_024.0;
                logged += kib_per_second / 32_768.0;
            }
            assert!(logged < 1.0, "{kib_per_second} KiB a second fill {logged} of the room");
        }
    }
}
