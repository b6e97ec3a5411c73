//! The requests of a shard, divided by what decides which node serves them.

/// The rate from which a cluster is busy, and so balanced by load. It is below the documented
/// 100 requests a second, so that a measurement of that rate does not fall short of it.
pub(crate) const BUSY_RATE: f64 = 80.0;

/// The requests of a shard, per second.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ShardLoad {
    /// The writes, which the leader serves and every replica applies.
    pub writes: f64,
    /// The reads that go to the leader, wherever it is.
    pub leader_reads: f64,
    /// The reads that each voter serves, wherever it is.
    pub voter_reads: f64,
    /// The reads that clients send to particular nodes, by node id.
    pub local_reads: Vec<(u64, f64)>,
    /// All requests.
    pub total: f64,
    /// Whether the rates are only estimates, as for the children of a recent split.
    pub is_estimated: bool,
}

impl ShardLoad {
    /// Returns the requests that move with the leadership.
    pub(crate) fn of_leader(&self) -> f64 {
        self.writes + self.leader_reads
    }

    /// Returns the average work of one of a shard's `voters`.
    pub(crate) fn of_voter(&self, voters: usize) -> f64 {
        self.writes + (self.total - self.writes) / voters.max(1) as f64
    }
}
