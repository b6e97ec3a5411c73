//! Acknowledgement levels, and what a response claims about the durability of its write.

use std::fmt;

use serde::{Deserialize, Serialize};

/// When a write is acknowledged, ordered by strength.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Ack {
    /// When the leader has it. A failover may lose it.
    Leader,
    /// When a majority of the voters have it.
    #[default]
    Quorum,
    /// When every voter has it.
    All,
}

impl fmt::Display for Ack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Ack::Leader => "leader",
            Ack::Quorum => "quorum",
            Ack::All => "all",
        })
    }
}

/// The durability that the response to a write claims.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Durability {
    /// The level that was delivered.
    pub ack: Ack,
    /// A lower bound on the number of voters that have the write.
    pub copies: u32,
    /// The number of voters.
    pub replicas: u32,
}

/// The entry of an *early* write: one that was acknowledged before it was committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EarlyEntry {
    /// The shard.
    pub shard: u64,
    /// The term of the entry.
    pub term: u64,
    /// Its index, which another entry takes if this one is lost.
    pub index: u64,
    /// The leader.
    pub node: u64,
    /// The age of the leader's oldest uncommitted entry, in nanoseconds.
    pub uncommitted_ns: u64,
}
