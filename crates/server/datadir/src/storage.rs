//! Opens a node's storage at startup: the database, the Raft log, shard states and the cluster map.

mod lease_promise;
mod loss;
mod passing;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use prost::Message;
use quorate_config::{Config, LogStore};
use quorate_multiraft::panic_guard::guarded_open;
use quorate_multiraft::scrub::{self, LastRun};
use quorate_multiraft::{keep_copy, reset_conflicting_logs};
use quorate_process::{Fatal, exit_on_storage_error};
use quorate_proto::v1::ClusterMap;
use quorate_raft::GroupId;
use quorate_storage::journal::{Journal, RecoveredJournals};
use quorate_storage::{
    Database, DatabaseOptions, DeltaBudget, FatalHook, LogBackend, NodeRecords, OrphanTree,
    RecordLog, RecoveredGroup, ReplicaKey, ShardStore, StorageError, ValueBackend, log_backend,
};
use quorate_transport::PeerMarkMap;
use quorate_util::pinned::Shown;
use tracing::{error, info};

use crate::identity::{ClusterIdentity, Identity};
use crate::membership::{RemovalReason, unsupported_version};
use crate::secret_policy::secret_required;
use crate::{peer_marks, superseded};

/// Name of the node record that holds the latest cluster map.
pub const MAP_RECORD: &str = "map";

/// A node's open storage and the state recovered from it.
pub struct NodeStorage {
    /// The database.
    pub sled: Database,
    /// Memory budget of the deltas and the value cache.
    pub budget: Arc<DeltaBudget>,
    /// Node-level records.
    pub records: Arc<NodeRecords>,
    /// The Raft log of all groups.
    pub log: RecordLog,
    /// Hard state and entries of each replica, as read from the log.
    pub recovered: BTreeMap<ReplicaKey, RecoveredGroup>,
    /// The journals of CRDT shards.
    pub journal: Journal,
    /// Their records, including those of tombstoned replicas.
    pub journals: RecoveredJournals,
    /// Checkpointed state of each replica.
    pub stores: Vec<ShardStore>,
    /// Replicas whose state cannot be opened.
    pub damaged: BTreeSet<GroupId>,
    /// The stored cluster map.
    pub map: Option<ClusterMap>,
    /// The boot numbers and log positions that the peers have reported.
    pub peer_marks: PeerMarkMap,
    /// The longest lease promise that replicas may have given before this start.
    pub promised: Duration,
    /// How the previous process exited.
    pub last_run: LastRun,
}

/// The error of [`open_storage`], classified by how the node must react.
pub enum OpenFailure {
    /// The process exits.
    Exit(Fatal),
    /// The node stays live but not ready, and reports this message.
    StayUp(String),
    /// The directory is no longer a member.
    Removed(RemovalReason),
}

impl From<StorageError> for OpenFailure {
    fn from(error: StorageError) -> Self {
        match error {
            StorageError::InUse { .. } => Self::Exit(Fatal::InUse(error.to_string())),
            StorageError::NewerFormat { .. } => Self::Exit(Fatal::NewerFormat(error.to_string())),
            StorageError::WrongBackend { .. } => Self::Exit(Fatal::Usage(error.to_string())),
            StorageError::SyncFailed { .. } => Self::Exit(Fatal::Fsync(error.to_string())),
            other => Self::StayUp(other.to_string()),
        }
    }
}

/// Returns a hook that exits on a database failure once `opened` is set. Earlier failures are
/// returned as [`OpenFailure`].
fn exit_once_opened(opened: &Arc<AtomicBool>) -> FatalHook {
    let opened = Arc::clone(opened);
    Arc::new(move |error: &StorageError| {
        if opened.load(Ordering::SeqCst) {
            exit_on_storage_error(error);
        }
    })
}

/// Adds the path and the consequence to a database error.
fn cannot_open(sled: &Path, error: StorageError) -> OpenFailure {
    match error {
        StorageError::Database { .. } | StorageError::OpenPanicked { .. } => {
            OpenFailure::StayUp(format!(
                "{} cannot be opened: {error}. It was not changed; the other nodes serve its \
                 shards",
                sled.shown()
            ))
        }
        other => other.into(),
    }
}

/// Opens the storage in a member's directory. Panics are caught, because damaged data would
/// otherwise cause a crash loop.
///
/// # Errors
/// The storage is unusable, or the directory may not run with these settings.
pub fn open_storage(
    config: &Config,
    identity: &Identity,
    formed: &ClusterIdentity,
) -> Result<NodeStorage, OpenFailure> {
    let dir = identity.dir().path();
    superseded::check(dir).map_err(OpenFailure::Exit)?;
    let open = || stay_up_on_panic(dir, || open_all(config, identity, formed));
    passing::outlast(open).map_err(|failed| match failed {
        OpenFailure::StayUp(why) => OpenFailure::StayUp(format!(
            "{why}. If every shard has a majority on other nodes, this node is rebuilt after \
             --repair-after or `kvctl node replace {}`; otherwise keep {} and see \
             `kvnode recover --help`",
            identity.node_id().0,
            dir.shown()
        )),
        other => other,
    })
}

/// Adds the log's path to a damage error, which names only the record's sequence.
fn locate_in_log(dir: &Path, backend: LogBackend, error: StorageError) -> StorageError {
    let StorageError::Damaged { what } = error else { return error };
    let place = dir.join(if backend == LogBackend::File { "log" } else { "sled/db" });
    StorageError::damaged(format!("{what} (the log is in {})", place.shown()))
}

fn stay_up_on_panic<T>(
    dir: &Path,
    open: impl FnOnce() -> Result<T, OpenFailure>,
) -> Result<T, OpenFailure> {
    guarded_open(open).unwrap_or_else(|panicked| {
        Err(OpenFailure::StayUp(format!(
            "{} cannot be opened: reading it {panicked}. It was not changed; the other nodes \
             serve its shards",
            dir.shown()
        )))
    })
}

fn open_all(
    config: &Config,
    identity: &Identity,
    formed: &ClusterIdentity,
) -> Result<NodeStorage, OpenFailure> {
    let dir = identity.dir();
    let db = dir.sled_dir().join("db");
    let has_db = db.try_exists().map_err(|error| StorageError::io("inspect", &db, error))?;
    if identity.storage_created() && !has_db {
        return Err(OpenFailure::StayUp(format!(
            "{} is missing, and with it votes and entries that this node has acknowledged. Restore \
             the directory that was moved away; with an older copy the node could vote twice",
            dir.sled_dir().shown()
        )));
    }
    let opened = Arc::new(AtomicBool::new(false));
    let options = DatabaseOptions {
        cache_bytes: config.memory.sled_cache,
        values: match config.value_store {
            LogStore::Sled => ValueBackend::Sled,
            LogStore::File => ValueBackend::File,
        },
        // The reconciler raises it once the map is durable.
        cluster_version: 0,
        on_fatal: exit_once_opened(&opened),
        ..DatabaseOptions::default()
    };
    let sled = Database::open(&dir.sled_dir(), options)
        .map_err(|error| cannot_open(&dir.sled_dir(), error))?;
    let backend = backend(config.log_store, dir.path(), identity.storage_created())?;
    let (mut log, mut recovered) = RecordLog::open(backend, &sled, dir.path())
        .map_err(|error| locate_in_log(dir.path(), backend, error))?;
    // Written before any replica sends a message, so that a later loss of storage is detected.
    identity.set_storage_created().map_err(|error| OpenFailure::Exit(error.into()))?;
    let records = Arc::new(NodeRecords::open(&sled)?);
    let map = match records.get(MAP_RECORD)? {
        Some(bytes) => Some(ClusterMap::decode(bytes.as_slice()).map_err(|error| {
            OpenFailure::StayUp(format!("the stored cluster map does not decode: {error}"))
        })?),
        None => None,
    };
    if let Some(map) = &map
        && map.cluster_id[..] != formed.cluster_id.to_bytes()
    {
        return Err(OpenFailure::Exit(Fatal::Identity(format!(
            "{} holds data that does not match the cluster id in IDENTITY",
            dir.path().shown()
        ))));
    }
    if let Some(newer) = map.as_ref().and_then(unsupported_version) {
        return Err(OpenFailure::Exit(newer));
    }
    if let Some(reason) = map.as_ref().and_then(|map| RemovalReason::of(identity, map)) {
        return Err(OpenFailure::Removed(reason));
    }
    loss::check(&sled, &records, identity, formed, map.as_ref())?;
    let has_grown = identity.joined_epoch() > 0 || formed.members.len() == 1;
    let members = map.iter().flat_map(|map| &map.nodes).filter(|node| !node.is_gone());
    let has_peers = members.count() > 1;
    if has_grown && has_peers && config.initial_cluster.len() == 1 && config.join.is_empty() {
        return Err(OpenFailure::Exit(Fatal::Identity(
            "this node has peers, but with these flags it would bootstrap a second cluster if it \
             lost its disk; set --join to the peer addresses of other members"
                .to_owned(),
        )));
    }
    // Both are unset only if the node generated its own secret, which its peers would reject.
    if has_peers && config.secret_file.is_none() && config.peer_listen.is_none() {
        let cause = "belongs to a cluster of several nodes with a secret";
        return Err(OpenFailure::Exit(secret_required(config, cause)));
    }
    // A tombstoned replica must not run again, because its log may no longer hold its vote.
    let is_tombstoned =
        |(group, id): ReplicaKey| map.as_ref().is_some_and(|map| map.is_tombstoned(group.0, id.0));
    let promise = if config.lease_reads { config.election_min } else { Duration::ZERO };
    let promised = lease_promise::longest(promise, &records)?;
    let peer_marks = peer_marks::load(&records)?.map_err(OpenFailure::StayUp)?;
    let plan = config.memory;
    let budget = Arc::new(DeltaBudget::with_cache(plan.delta, plan.value_cache));
    let (mut stores, mut damaged) = (Vec::new(), BTreeSet::new());
    for (group, store) in ShardStore::open_all(&sled, &budget)? {
        // With its header, a replica still votes, and its rows can be replaced.
        let store = store.or_else(|error| match error.is_damage() {
            true => ShardStore::without_rows(&sled, group, budget.clone())
                .inspect(|_| error!(shard = group.0, %error, "replica: opened without its rows")),
            false => Err(error),
        });
        match store {
            Ok(store) if is_tombstoned((group, store.header().replica)) => {
                let replica = store.header().replica;
                drop(store);
                let is_kept = map.as_ref().is_some_and(|map| map.keeps_copy(replica.0));
                match recovered.get(&(group, replica)).filter(|_| is_kept) {
                    Some(log) => keep_copy(&sled, &budget, group, log.clone())?,
                    None => OrphanTree::detach(&sled, group)?,
                }
            }
            Ok(store) => stores.push(store),
            // Only this replica is lost; its peers serve the shard.
            Err(error) => {
                error!(shard = group.0, %error, "replica: not opened, damaged");
                damaged.insert(group);
            }
        }
    }
    for ((group, replica), _) in recovered.extract_if(.., |key, _| is_tombstoned(*key)) {
        log.forget(group, replica);
    }
    reset_conflicting_logs(&mut log, stores.iter().map(ShardStore::header), &mut recovered)?;
    let (journal, journals) = Journal::open(&sled, records.clone(), dir.path())?;
    let last_run = scrub::begin_run(&records)?;
    let last_run = if sled.loss().is_some() { LastRun::MayHaveLost } else { last_run };
    if last_run != LastRun::Clean {
        info!(last_run = last_run.name(), "storage: open after an unclean end");
    }
    dir.watch_storage();
    opened.store(true, Ordering::SeqCst);
    Ok(NodeStorage {
        sled,
        budget,
        records,
        log,
        recovered,
        journal,
        journals,
        stores,
        damaged,
        map,
        peer_marks,
        promised,
        last_run,
    })
}

/// Converts the `--log-store` setting to a storage backend.
pub fn backend_of(store: LogStore) -> LogBackend {
    match store {
        LogStore::Sled => LogBackend::Sled,
        LogStore::File => LogBackend::File,
    }
}

/// Selects the log backend: the requested one, else the directory's current one, else files.
fn backend(
    requested: Option<LogStore>,
    dir: &Path,
    storage_created: bool,
) -> Result<LogBackend, StorageError> {
    if let Some(requested) = requested {
        return Ok(backend_of(requested));
    }
    match log_backend(dir)? {
        Some(recorded) => Ok(recorded),
        // Never create a second log next to an existing one.
        None if storage_created => {
            let what = format!("{} had a log, but its file MARK is missing", dir.shown());
            Err(StorageError::Damaged { what })
        }
        None => Ok(LogBackend::File),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_keeps_the_store_of_its_log_and_a_new_one_gets_files() {
        let of =
            |requested, dir: &Path, created| backend(requested, dir, created).expect("a store");
        for store in [LogBackend::Sled, LogBackend::File] {
            let home = tempfile::tempdir().unwrap();
            let dir = home.path();
            assert_eq!(of(None, dir, false), LogBackend::File, "a new one");
            let options = DatabaseOptions::default();
            let sled = Database::open(&dir.join("sled"), options).unwrap();
            drop(RecordLog::open(store, &sled, dir).unwrap());
            assert_eq!(of(None, dir, true), store);
            assert_eq!(of(Some(LogStore::Sled), dir, true), LogBackend::Sled, "as it was asked");
            std::fs::remove_file(dir.join("MARK")).unwrap();
            let error = backend(None, dir, true).expect_err("a log without a mark");
            assert!(error.to_string().contains("MARK is missing"), "{error}");
        }
    }

    #[test]
    fn after_a_panic_over_the_directory_the_node_stays_up_to_report_it() {
        let met = stay_up_on_panic::<()>(Path::new("/data"), || panic!("a record that cannot be"));
        let Err(OpenFailure::StayUp(why)) = met else { panic!("the node would end or continue") };
        assert!(why.starts_with("/data cannot be opened") && why.contains("cannot be."), "{why}");
    }

    #[test]
    fn a_failure_of_the_engine_does_not_end_a_process_that_only_opens_it() {
        let dir = tempfile::tempdir().unwrap();
        let opened = Arc::new(AtomicBool::new(false));
        let on_fatal = exit_once_opened(&opened);
        let options = DatabaseOptions { on_fatal, ..DatabaseOptions::default() };
        let sled = Database::open(dir.path(), options).unwrap();
        let message = "a page cannot be".to_owned();
        let error = sled.fail(StorageError::Database { action: "insert a value into", message });
        assert!(matches!(OpenFailure::from(error), OpenFailure::StayUp(_)));
    }
}
