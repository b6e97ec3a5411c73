//! Derives the Raft configuration from the node's timing settings and memory shares.

use std::time::Duration;

use quorate_config::Config;
use quorate_raft::Config as RaftConfig;

/// Maximum clock rate difference assumed by `--lease-reads`, in thousandths.
const LEASE_DRIFT: u64 = 10;

/// Returns the configuration for all of this node's groups. `promised` is the longest lease promise
/// that an earlier run may have given.
pub(crate) fn raft_config(
    config: &Config,
    shards: u32,
    nodes: usize,
    promised: Duration,
) -> RaftConfig {
    let ticks = |time: Duration| quorate_raft::Ticks(time.as_millis() as u64 / 10);
    let defaults = RaftConfig::default();
    // All groups together retain at most a quarter of the log's share for slow followers.
    let retain = config.memory.log_node / 4 / u64::from(shards + 1);
    // Each peer receives one snapshot at a time, and the entries retained for these receivers stay
    // within another quarter. The checkpoints of a group keep the rest of its log within the other
    // half.
    let peers = nodes.saturating_sub(1).max(1) as u64;
    let receiver = (config.memory.log_node / 4 / peers).min(config.memory.log_group / 2);
    RaftConfig {
        heartbeat: ticks(config.heartbeat),
        election_min: ticks(config.election_min),
        election_max: ticks(config.election_max),
        lease_drift: config.lease_reads.then_some(LEASE_DRIFT),
        promised_before: ticks(promised),
        rest_after: (!config.rest_after.is_zero()).then(|| ticks(config.rest_after)),
        retain_bytes: retain.clamp(1 << 20, config.memory.log_group / 4),
        receiver_retain_bytes: receiver,
        max_uncommitted_bytes: defaults.max_uncommitted_bytes.min(config.memory.log_group / 2),
        #[allow(deprecated, reason = "selects the seeded bug")]
        bugs: config.bugs,
        ..defaults
    }
}
