//! Divides the `--memory` budget among caches, logs and queues.
//!
//! # Overhead
//!
//! A node also uses memory that no share covers. `OVERHEAD` estimates it for the worst case, 1 MiB
//! values:
//!
//! - the idle process;
//! - sled's segment buffers;
//! - sled's cache, whose 256 shards each retain their latest page regardless of the limit;
//! - the buffer for the log record being written, which may have just doubled.
//!
//! Each lane of a peer connection adds 2 MiB. The estimate excludes sled's page table and the key
//! filters, which grow with the row count, and a shard's session rows during a split or merge.
//!
//! # Client connections
//!
//! HTTP/2 lets a client send data before the server reads it. The connection window is a quarter of
//! `bodies`, between 1 and 8 MiB. Each stream has a 1 MiB window and a 32 KiB send buffer. With
//! only these limits, 1,024 connections of 256 streams could hold 8 GiB in each direction.
//!
//! Therefore a request's task reads each frame on arrival, and either charges it to `bodies` or
//! rejects the request. The windows hold only data received since the task last ran, or sent by a
//! Pipeline stream that is waiting for `bodies`. Together with large requests that arrive while it
//! is full, that is at most one more such share plus one message.
//!
//! Responses are sent in 16 KiB chunks that stay charged until they are consumed, except for the
//! last KiB. A client that never reads thus pins that KiB and a task per request, for 30 s, and
//! about 64 KiB of unsent data per connection.

use super::value::format_bytes;

/// The smallest valid `--memory`.
pub const MEMORY_MIN: u64 = 128 << 20;
/// Upper bound on the default `--memory`.
const MEMORY_DEFAULT_MAX: u64 = 2 << 30;
/// The memory to assume if the system does not report any.
const FALLBACK_MEMORY: u64 = 4 << 30;

/// Fixed memory use outside the budget, in bytes. See the module documentation.
const OVERHEAD: [(&str, u64); 4] = [
    ("idle process", 16 << 20),
    // One being filled, one being written, and two about to be freed.
    ("sled segment buffers", 4 * (8 << 20)),
    ("sled cache shards", 40 << 20),
    // Up to 4 MiB plus the largest command, doubled.
    ("log record buffer", 2 * (6 << 20)),
];
/// The receive windows of a peer's two message lanes, plus the data read from them.
const OVERHEAD_PER_PEER: u64 = 2 * 2 * (2 << 20);
/// The tail of an unread response, plus its task.
const OVERHEAD_PER_REQUEST: u64 = 16 << 10;

/// The default `--max-connections` allows a connection for each such part of `--memory`.
const BYTES_PER_CONNECTION: u64 = 128 << 10;

/// The shares of `--memory`, in bytes. They sum to less than the total, leaving room for code,
/// stacks, connections, writes that wait for admission and allocator overhead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemoryPlan {
    /// The total, as configured.
    pub total: u64,
    /// sled's page cache. It admits every page, including those of snapshots, and duplicates the OS
    /// page cache. Up to the largest default it is therefore sized only to keep the index pages.
    pub sled_cache: u64,
    /// Applied state that is not yet checkpointed, over all shards. At this size proposals must
    /// wait; a follower stops applying at twice this size, so it counts twice in the sum.
    pub delta: u64,
    /// In-memory Raft log of all groups. Exceeding it forces checkpoints.
    pub log_node: u64,
    /// In-memory Raft log of one group. Exceeding it forces a checkpoint of that shard.
    pub log_group: u64,
    /// Cache of recently read or written rows.
    pub value_cache: u64,
    /// Queued messages to all peers.
    pub transport_queue: u64,
    /// Client requests in flight: half for the requests themselves, and half for commands that are
    /// not yet in the log.
    pub request_queue: u64,
    /// Partly received requests and unconsumed responses, across all connections.
    pub bodies: u64,
    /// Watches: half for the recent changes that they share, and half for their unread responses.
    pub watch: u64,
}

impl MemoryPlan {
    /// Divides `total` bytes.
    #[must_use]
    pub fn new(total: u64) -> Self {
        // Larger shares would not help: 128 MiB of delta and 512 MiB of log hold several seconds of
        // writes at full speed. A large node uses the rest for caches.
        let log_node = (total / 4).min(512 << 20);
        Self {
            total,
            sled_cache: total / 32 + total.saturating_sub(MEMORY_DEFAULT_MAX) / 8,
            delta: (total / 16).min(128 << 20),
            log_node,
            log_group: (log_node / 2).min(64 << 20),
            value_cache: total / 8,
            transport_queue: (total / 16).min(64 << 20),
            request_queue: (total / 16).min(128 << 20),
            bodies: (total / 16).min(128 << 20),
            watch: (total / 16).min(128 << 20),
        }
    }

    /// Returns the default limit on the connections of a listener.
    #[must_use]
    pub fn connections(&self) -> usize {
        (self.total / BYTES_PER_CONNECTION).clamp(1, 1 << 16) as usize
    }

    /// Returns the part of `request_queue` for admitted requests.
    #[must_use]
    pub const fn admission_budget(&self) -> u64 {
        self.request_queue / 2
    }

    /// Returns the part of `request_queue` for queued proposals and incoming peer messages.
    #[must_use]
    pub const fn proposal_budget(&self) -> u64 {
        self.request_queue / 2
    }

    /// Returns the part of `watch` for recent changes.
    #[must_use]
    pub const fn watch_buffer_budget(&self) -> u64 {
        self.watch / 2
    }

    /// Returns the part of `watch` for unread responses.
    #[must_use]
    pub const fn watch_response_budget(&self) -> u64 {
        self.watch / 2
    }

    /// Estimates peak memory use, including overhead, in a cluster of `nodes` nodes with `calls`
    /// unread responses.
    #[must_use]
    pub fn peak_usage(&self, nodes: u64, calls: u64) -> u64 {
        let overhead: u64 = OVERHEAD.iter().map(|(_, bytes)| bytes).sum();
        let each = nodes.saturating_sub(1) * OVERHEAD_PER_PEER + calls * OVERHEAD_PER_REQUEST;
        self.total.saturating_add(overhead + each)
    }

    /// Returns the shares with their display names.
    #[must_use]
    pub fn shares(&self) -> [(&'static str, u64); 9] {
        [
            ("engine cache", self.sled_cache),
            ("delta", self.delta),
            ("log, node", self.log_node),
            ("log, each group", self.log_group),
            ("value cache", self.value_cache),
            ("transport queues", self.transport_queue),
            ("request queues", self.request_queue),
            ("bodies", self.bodies),
            ("watches", self.watch),
        ]
    }

    /// Returns the memory in use when every share is full.
    #[must_use]
    pub const fn committed(&self) -> u64 {
        // One group's log is part of the node's.
        self.sled_cache
            + 2 * self.delta
            + self.log_node
            + self.value_cache
            + self.transport_queue
            + self.request_queue
            + self.bodies
            + self.watch
    }
}

/// Returns the default `--memory`: a quarter of the machine's memory or cgroup limit, clamped
/// between [`MEMORY_MIN`] and 2 GiB.
#[must_use]
pub fn default_memory() -> u64 {
    default_for(quorate_util::platform::memory_limit().unwrap_or(FALLBACK_MEMORY))
}

/// The default for a machine of `available` bytes.
pub(super) fn default_for(available: u64) -> u64 {
    // Round down to whole MiB for readability.
    let quarter = available / 4 / (1 << 20) * (1 << 20);
    quarter.clamp(MEMORY_MIN, MEMORY_DEFAULT_MAX)
}

impl std::fmt::Display for MemoryPlan {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&format_bytes(self.total))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shares_leave_a_fifth_and_grow_with_the_total() {
        let mut total = MEMORY_MIN;
        while total <= 256 << 30 {
            let plan = MemoryPlan::new(total);
            assert!(plan.committed() <= total / 5 * 4, "{plan:?}");
            assert!(plan.log_group <= plan.log_node, "{plan:?}");
            for (name, share) in plan.shares() {
                assert!(share >= 4 << 20, "{name} has {share} of {total}");
            }
            total += total / 3;
        }
        let plan = MemoryPlan::new(MEMORY_DEFAULT_MAX);
        assert_eq!((plan.delta, plan.log_group, plan.log_node), (128 << 20, 64 << 20, 512 << 20));
        let engine_caches = [2, 4].map(|gib| MemoryPlan::new(gib << 30).sled_cache >> 20);
        assert_eq!(engine_caches, [64, 384]);
    }

    #[test]
    fn the_shares_and_the_overhead_add_up() {
        let plan = MemoryPlan::new(MEMORY_MIN);
        assert_eq!(plan.admission_budget() + plan.proposal_budget(), plan.request_queue);
        // The delta counts twice, and a group's log is part of the node's.
        let named: u64 = plan.shares().iter().map(|(_, share)| share).sum();
        assert_eq!(plan.committed(), named + plan.delta - plan.log_group);
        let mib = |bytes: u64| bytes >> 20;
        assert_eq!(mib(plan.peak_usage(1, 0)), 128 + 16 + 32 + 40 + 12);
        assert_eq!(mib(plan.peak_usage(3, 256)), 228 + 16 + 4);
    }

    #[test]
    fn the_default_is_a_quarter_between_its_bounds() {
        assert_eq!(default_for(1 << 30), 256 << 20);
        assert_eq!(default_for((1 << 30) + 5), 256 << 20);
        assert_eq!(default_for(64 << 30), 2 << 30);
        assert_eq!(default_for(100 << 20), MEMORY_MIN);
    }
}
