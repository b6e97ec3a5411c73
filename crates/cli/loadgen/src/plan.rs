//! The parameters of a run.

use std::time::Duration;

use quorate_client::api::ReadLevel;

use crate::crdt::CrdtPlan;
use crate::keys::Distribution;

/// The operation mix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperationMix {
    /// Only writes.
    Put,
    /// Only reads, of keys that are preloaded before the measurement.
    Get,
    /// Transactions that each move 1 between two accounts.
    Transfer,
    /// Reads and writes.
    Mixed {
        /// The percentage of reads.
        reads: u8,
    },
}

impl OperationMix {
    /// Returns the percentage of reads.
    pub fn reads(self) -> u8 {
        match self {
            OperationMix::Put | OperationMix::Transfer => 0,
            OperationMix::Get => 100,
            OperationMix::Mixed { reads } => reads.min(100),
        }
    }
}

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct LoadPlan {
    /// The operation mix.
    pub kind: OperationMix,
    /// The number of closed-loop workers, each with one operation in flight. At least 1.
    pub clients: u32,
    /// The length of the measurement window.
    pub duration: Duration,
    /// Stops the run early after this many operations.
    pub count: Option<u64>,
    /// The value size in bytes, at least [`crate::VALUE_SIZE_MIN`].
    pub value_size: usize,
    /// The number of distinct keys, at least 1.
    pub keys: u64,
    /// The distribution from which keys are drawn.
    pub distribution: Distribution,
    /// The prefixes that the keys take in turn; at least one.
    pub key_prefixes: Vec<String>,
    /// Whether writes are appends. Reads then use the keys that preloading created.
    pub appends: bool,
    /// Set if the keyspace has a CRDT type.
    pub crdt: Option<CrdtPlan>,
    /// If set, runs an open loop that starts this many operations per second.
    pub rate: Option<u32>,
    /// The open loop's limit on operations in flight, at least 1. Operations beyond it are skipped
    /// and counted.
    pub in_flight: u32,
    /// The seed for key selection.
    pub seed: u64,
    /// The consistency level of reads; `None` selects the keyspace's default.
    pub level: Option<ReadLevel>,
    /// The staleness limit for bounded reads.
    pub max_staleness: Option<Duration>,
    /// The timeout for each operation.
    pub timeout: Duration,
}

impl LoadPlan {
    /// Returns the key with this index. The number is padded, so that all keys cost the same.
    pub fn key(&self, number: u64) -> String {
        let prefix = &self.key_prefixes[number as usize % self.key_prefixes.len()];
        format!("{prefix}{number:012}")
    }

    /// Returns the key of an account. It differs from every [`key`](Self::key), because those may
    /// hold values that are not numbers.
    pub(crate) fn account(&self, number: u64) -> String {
        self.key(number) + "/balance"
    }
}
