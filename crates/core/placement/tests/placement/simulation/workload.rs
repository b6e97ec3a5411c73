//! The keys of a keyspace, and the requests for them.

use quorate_proto::hash::key_hash;
use quorate_proto::v1::MapShard;

use crate::Random;

/// Each key stands for many real ones, unless a workload makes it hot.
pub const KEYS: usize = 4_096;

/// Where clients send their reads.
#[derive(Clone, Copy, Debug)]
pub enum Reads {
    Leader,
    AnyVoter,
    /// To this node, which forwards them to the leader if it has no replica.
    Node(u64),
    /// To the replica in zone `a`.
    ZoneA,
}

pub struct Workload {
    /// Requests per second.
    pub rate: f64,
    pub read_fraction: f64,
    pub reads: Reads,
    /// The size of each key, and its relative frequency.
    pub bytes: Vec<u64>,
    pub weights: Vec<f64>,
}

impl Workload {
    /// Little data, and nine reads at the leader for each write.
    pub fn uniform(rate: f64) -> Self {
        let (bytes, weights) = (vec![1_024; KEYS], vec![1.0; KEYS]);
        Self { rate, read_fraction: 0.9, reads: Reads::Leader, bytes, weights }
    }

    pub fn weighted(rate: f64, weight: impl Fn(usize) -> f64) -> Self {
        Self { weights: (0..KEYS).map(weight).collect(), ..Self::uniform(rate) }
    }

    pub fn with_bytes(self, total: u64) -> Self {
        Self { bytes: vec![total / KEYS as u64; KEYS], ..self }
    }
}

pub fn key(number: usize) -> [u8; 4] {
    [1_000, 100, 10, 1].map(|unit| b'0' + (number / unit % 10) as u8)
}

/// Returns the numbers of the shard's keys.
pub fn keys_of(shard: &MapShard) -> Vec<usize> {
    let owns = |key: &[u8]| {
        *shard.start <= *key
            && (shard.end.is_empty() || *key < *shard.end)
            && (shard.first..=shard.last).contains(&key_hash(key))
    };
    (0..KEYS).filter(|number| owns(&key(*number))).collect()
}

impl Random {
    pub fn fraction(&mut self) -> f64 {
        (self.below(1 << 30) as f64 + 0.5) / f64::from(1 << 30)
    }

    /// Returns a number of independent arrivals with this mean.
    pub fn arrivals(&mut self, mean: f64) -> u64 {
        if mean > 20.0 {
            let angle = std::f64::consts::TAU * self.fraction();
            let normal = (-2.0 * self.fraction().ln()).sqrt() * angle.cos();
            return (mean + normal * mean.sqrt()).round() as u64;
        }
        let mut left = mean;
        let gaps = std::iter::repeat_with(|| {
            left += self.fraction().ln();
            left
        });
        gaps.take_while(|left| *left > 0.0).count() as u64
    }
}
