//! The version, feature level and build of this binary.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};

/// The version, such as `0.1.0`.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The highest feature level that this binary can apply, as advertised in `Hello`. Commands of a
/// level are proposed only after the cluster version has reached that level.
pub const FEATURE_LEVEL: u32 = 9;

/// The feature level that introduces membership changes and replica moves.
pub const SHAPE_LEVEL: u32 = 3;

/// The feature level that introduces meta group records, such as the auth state, and session
/// principals.
pub const AUTH_LEVEL: u32 = 4;

/// The lowest cluster version that a node can keep from rising. A cluster that is founded while a
/// member is unreachable starts below it, and must not stay there.
pub const HOLDABLE_LEVEL: u32 = 4;

/// The feature level that introduces named keyspaces, appends and read replicas.
pub const KEYSPACE_LEVEL: u32 = 5;

/// The feature level that introduces transactions and keys that expire.
pub const TXN_LEVEL: u32 = 5;

/// The feature level that introduces CRDT keyspaces.
pub const CRDT_LEVEL: u32 = 5;

/// The feature level that introduces change history, cuts and watches.
pub const HISTORY_LEVEL: u32 = 5;

/// The feature level that introduces leases, locks and fences.
pub const LEASE_LEVEL: u32 = 5;

/// The feature level that introduces keyspace modes, holds and imports.
pub const BACKUP_LEVEL: u32 = 5;

/// The feature level that introduces etcd keyspaces.
pub const ETCD_LEVEL: u32 = 5;

/// The feature level from which all nodes gossip.
pub const GOSSIP_LEVEL: u32 = 5;

/// The feature level from which imports carry leases, create revisions and etcd versions.
pub const IMPORT_ATTRIBUTES_LEVEL: u32 = 6;

/// The feature level that introduces the map's runs, and history marks in tokens.
pub const MARK_LEVEL: u32 = 6;

/// The feature level from which neither the takeover of a lock nor the reuse of a keyspace's name
/// repeats a fence.
pub const SUCCESSION_LEVEL: u32 = 6;

/// The feature level from which a lease without renewals ends whatever the wall clocks show.
pub const LEASE_TIMER_LEVEL: u32 = 6;

/// The feature level from which a leader sends compacted entries to a lagging follower.
pub const BACKLOG_LEVEL: u32 = 6;

/// The feature level from which large values are stored apart from their keys.
pub const VALUES_LEVEL: u32 = 6;

/// The feature level that introduces the names of nodes.
pub const NAME_LEVEL: u32 = 6;

/// The feature level that introduces the recovery of single shards.
pub const RECOVERY_LEVEL: u32 = 6;

/// The feature level from which a keyspace without a retention records for its readers.
pub const DEMAND_LEVEL: u32 = 6;

/// The feature level from which holds exceed the default size of the history, and the map lists
/// the gaps of backups and mirrors.
pub const GAP_LEVEL: u32 = 6;

/// The feature level that introduces the operation `expire`, and writes that keep a TTL.
pub const EXPIRE_LEVEL: u32 = 7;

/// The feature level from which a recovery keeps the copies of the other survivors.
pub const KEPT_COPY_LEVEL: u32 = 7;

/// The feature level from which the map has the creation times and unknown periods of keyspaces.
pub const PERIOD_LEVEL: u32 = 7;

/// The feature level from which a new leader extends the leases of an etcd keyspace.
pub const LEASE_EXTENSION_LEVEL: u32 = 7;

/// The cluster version from which a lease is stored without a row for its deadline.
pub const LEASE_ROW_LEVEL: u32 = 7;

/// The feature level from which the map has the URLs of the nodes' etcd listeners.
pub const ETCD_URLS_LEVEL: u32 = 7;

/// The feature level from which the permissions that the etcd API grants stay separate.
pub const SEPARATE_GRANTS_LEVEL: u32 = 7;

/// The cluster version from which many small replicas move at once. Older nodes would take those
/// moves for a change in the load of their clients.
pub const SMALL_MOVES_LEVEL: u32 = 7;

/// The cluster version from which an etcd keyspace can delete large ranges in parts.
pub const DELETE_IN_PARTS_LEVEL: u32 = 8;

/// The feature level that introduces idempotency keys.
pub const IDEMPOTENCY_LEVEL: u32 = 7;

/// The feature level from which the cached response of a transaction keeps small values, and the
/// table of idempotency keys is larger.
pub const REPEAT_LEVEL: u32 = 8;

/// The feature level that introduces conditions with a list of revisions.
pub const REVISION_LIST_LEVEL: u32 = 8;

/// The feature level from which a new etcd keyspace numbers its revisions without gaps.
pub const COUNTER_LEVEL: u32 = 7;

/// The feature level from which an etcd keyspace can skip a revision at which no watch can start.
pub const SKIP_REVISION_LEVEL: u32 = 8;

/// The feature level from which the map tells automatic boundaries from the user's, so that shards
/// can be split to spread their load and merged again.
pub const BOUNDARY_LEVEL: u32 = 8;

/// The cluster version from which the map stores settings that override those of the nodes.
pub const SETTINGS_LEVEL: u32 = 8;

/// The cluster version from which the map has the nodes' maintenance times.
pub const MAINTENANCE_LEVEL: u32 = 8;

/// The cluster version from which a write treats a key that is past its deadline as expired.
pub const OVERDUE_LEVEL: u32 = 8;

/// The cluster version from which a replica with damaged rows is repaired in place.
pub const REPAIR_LEVEL: u32 = 8;

/// The feature level from which the steps of transactions share messages and log entries.
pub const STEPS_LEVEL: u32 = 8;

static LEVEL_OF_PROCESS: AtomicU32 = AtomicU32::new(FEATURE_LEVEL);

/// Returns the feature level of this process: [`FEATURE_LEVEL`], unless a test overrides it.
#[must_use]
pub fn feature_level() -> u32 {
    LEVEL_OF_PROCESS.load(Ordering::Relaxed)
}

/// Overrides the feature level, so that system tests can simulate older and newer nodes.
pub fn pretend_feature_level(level: u32) {
    LEVEL_OF_PROCESS.store(level, Ordering::Relaxed);
}

static COMMIT: OnceLock<&str> = OnceLock::new();

/// Returns the commit that was passed to [`set_commit`], or an empty string.
#[must_use]
pub fn commit() -> &'static str {
    COMMIT.get().copied().unwrap_or_default()
}

/// Records the commit from which this binary was built. Only the first call has an effect.
pub fn set_commit(commit: &'static str) {
    COMMIT.get_or_init(|| commit);
}

/// Returns the build target and profile, such as `x86_64-linux release`.
#[must_use]
pub fn build() -> String {
    let profile = if cfg!(debug_assertions) { "debug" } else { "release" };
    format!("{}-{} {profile}", std::env::consts::ARCH, std::env::consts::OS)
}
