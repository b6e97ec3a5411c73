//! Crash points: places in joins, moves, splits and merges where a test can make a node exit.

/// A crash point, named after the step that has just completed.
#[derive(Clone, Copy, Debug)]
pub enum CrashPoint {
    /// The scheduler has computed a new map but not proposed it.
    MapDecided,
    /// That map is committed.
    MapCommitted,
    /// A node has persisted a map but not acted on it.
    MapStored,
    /// An empty replica is durable but not started.
    ReplicaCreated,
    /// A membership with a learner is committed.
    LearnerCommitted,
    /// A snapshot is installed on disk but not in memory.
    SnapshotInstalled,
    /// The joint configuration is committed.
    JointCommitted,
    /// The new voters are committed.
    VotersCommitted,
    /// Some rows of a parent are in the trees of its children.
    RowsCopied,
    /// The scheduler is about to request a seal.
    SealDue,
    /// A parent is sealed, but its children do not exist on this node yet.
    SealApplied,
    /// The children's rows are durable, but their headers are not.
    ChildrenWritten,
    /// The header of a child is durable; it may be the first of two.
    ChildBorn,
    /// The log of a tombstoned replica is dropped.
    ReplicaEnded,
    /// The replica's trees are marked as orphans, but its header still exists.
    ReplicaMarked,
    /// The replica's tree is emptied but not dropped.
    RowsDeleted,
    /// A joining node is in the map but has not recorded that locally.
    NodeAdmitted,
    /// The node's identity records the join, but it has no storage yet.
    NodeJoined,
    /// The node's storage is open; on a new node it has no map yet.
    StorageOpened,
    /// One part of a failed data directory has been moved aside. The identity goes last.
    PartSetAside,
}

/// Exits with code 99 if the directory in `SEEDED_CRASHES` has a file named after `step`, and
/// removes that file. Does nothing without the `seeded` feature.
#[inline]
pub fn crash_point(step: CrashPoint) {
    if cfg!(feature = "seeded")
        && let Some(directory) = std::env::var_os("SEEDED_CRASHES")
        && std::fs::remove_file(std::path::Path::new(&directory).join(format!("{step:?}"))).is_ok()
    {
        std::process::exit(99);
    }
}
