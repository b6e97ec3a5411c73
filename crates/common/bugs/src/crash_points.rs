//! Crash points: steps of cluster changes and transactions at which a test can make a node exit.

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
    /// A coordinator has registered an attempt but sent no Prepare.
    TxnBegun,
    /// The coordinator knows that one shard is prepared; others may not be.
    TxnShardPrepared,
    /// All shards are prepared, but Decide is not proposed.
    TxnPrepared,
    /// Decide is proposed, and may or may not commit.
    TxnDecideProposed,
    /// Decide is applied, but the client has no response.
    TxnDecided,
    /// An attempt has failed, but its intents are not released.
    TxnAborting,
    /// The anchor's leader knows that one shard is resolved; others may not be.
    TxnShardResolved,
    /// All shards are resolved, but the decision is not forgotten.
    TxnResolved,
    /// A participant has learned how an attempt ended, but has not resolved its intents.
    TxnOutcomeLearned,
}

/// Exits with code 99 if the directory in `SEEDED_CRASHES` has a file named after `step`, and
/// removes that file. Does nothing in a release build.
#[inline]
pub fn crash_point(step: CrashPoint) {
    if cfg!(debug_assertions)
        && let Some(directory) = std::env::var_os("SEEDED_CRASHES")
        && std::fs::remove_file(std::path::Path::new(&directory).join(format!("{step:?}"))).is_ok()
    {
        std::process::exit(99);
    }
}

/// Returns whether the directory in `SEEDED_CRASHES` has a file named `Hold` followed by `command`,
/// by which a test delays the proposal of such commands. Always false in a release build.
#[inline]
#[must_use]
pub fn is_held(command: &str) -> bool {
    cfg!(debug_assertions)
        && std::env::var_os("SEEDED_CRASHES").is_some_and(|directory| {
            std::path::Path::new(&directory).join(format!("Hold{command}")).exists()
        })
}
