//! Imports a snapshot of etcd into a keyspace, with its revisions, versions and leases.
//!
//! The file has every change since etcd's last compaction. They are all replayed in order, so no
//! index of the keys is needed.

mod file;

use std::cell::Cell;
use std::path::PathBuf;

use quorate_archive::KeyspacePlan;
use quorate_client::api::{CutKeyspacesRequest, KeyspaceMode, MapKeyspace, ReadLevel};
use quorate_placement::keyspaces::revision_floor;
use quorate_proto::limits::{KEY_BYTES_MAX, MIN_REVISION_MAX, VALUE_BYTES_CEILING};
use quorate_proto::version::IMPORT_ATTRIBUTES_LEVEL;

pub use self::file::Contents;
use self::file::SnapshotFile;
use crate::error::{Error, Result};
use crate::observer::Observer;
use crate::restore::{Targets, has_keys};
use crate::transfer::{Cluster, Importer, LeasedKeys};

const LEASES_PER_REQUEST: usize = 4_096;

/// The options of [`import`].
#[derive(Clone, Debug, Default)]
pub struct ImportOptions {
    /// The file of `etcdctl snapshot save`, which may be compressed with gzip.
    pub file: PathBuf,
    /// The keyspace, which is absent, empty, or left over from an interrupted import.
    pub keyspace: String,
    /// Accept a file without a checksum.
    pub skip_hash_check: bool,
    /// Leave out the keys that exceed a limit.
    pub skip_oversized: bool,
    /// Accept a snapshot below the revisions that the keyspace's name has had.
    pub allow_older: bool,
    /// Skip so many revisions after the snapshot's.
    pub bump_revision: u64,
    /// Check the file and the cluster, but change nothing.
    pub dry_run: bool,
}

/// Checks the whole file, and then imports it. It reads the file on the calling thread.
///
/// # Errors
/// [`Error::Unfinished`] if the cluster may have changed. Repeat the call.
pub async fn import(
    cluster: &Cluster,
    options: &ImportOptions,
    observer: &dyn Observer,
    stop: impl Future<Output = ()>,
) -> Result<Contents> {
    let changed = Cell::new(false);
    let result = tokio::select! {
        biased;
        () = stop => Err(Error::Interrupted),
        result = Box::pin(run(cluster, options, observer, &changed)) => result,
    };
    result.map_err(|error| if changed.get() { Error::Unfinished(Box::new(error)) } else { error })
}

async fn run(
    cluster: &Cluster,
    options: &ImportOptions,
    observer: &dyn Observer,
    changed: &Cell<bool>,
) -> Result<Contents> {
    let file = SnapshotFile::open(&options.file)?;
    let (definition, former_revision) = examine(cluster, &options.keyspace).await?;
    let quota = definition.settings().max_bytes;
    let plans = [KeyspacePlan { definition, ..Default::default() }];
    let mut targets = Targets::new(cluster, &plans, None, false);
    targets.check(observer).await?;
    let contents = file.check(options.skip_hash_check, observer)?;
    let min_revision = accept(&contents, former_revision, options, observer)?;
    check_quota(&file, quota, &options.keyspace)?;
    if options.dry_run {
        return Ok(contents);
    }

    // Lets a stop during the check take effect before anything changes.
    tokio::task::yield_now().await;
    targets.prepare(|_| min_revision, changed).await?;
    let version = targets.list[0].version.clone().unwrap_or_default();
    let mut importer = Importer::new(cluster, version, LeasedKeys::Omit);
    observer.begin(Some(contents.bytes));
    for row in file.rows()? {
        let (row, bytes) = row?;
        importer.write(Vec::from_iter(row)).await?;
        observer.advance(1, bytes);
    }
    // Last, so that their time starts to run when the keyspace opens.
    let mut leases = file.leases()?.peekable();
    while leases.peek().is_some() {
        let page = leases.by_ref().take(LEASES_PER_REQUEST).collect::<Result<_>>()?;
        importer.write_leases(page).await?;
    }
    importer.flush().await?;
    targets.activate().await?;
    Ok(contents)
}

/// Returns the definition of the keyspace, and the last revision that its name has had.
async fn examine(cluster: &Cluster, name: &str) -> Result<(MapKeyspace, u64)> {
    // As the first request, this does not wait long for a wrong endpoint.
    let map = cluster.client().map().await?;
    if map.cluster_version < IMPORT_ATTRIBUTES_LEVEL {
        return Err(Error::Refused(format!(
            "the cluster has version {}, and an import needs {IMPORT_ATTRIBUTES_LEVEL}; upgrade \
             every node",
            map.cluster_version
        )));
    }
    let new = MapKeyspace { name: name.to_owned(), etcd: true, ..Default::default() };
    let dropped = revision_floor(&map, &new).saturating_sub(1);
    let Some(existing) = map.keyspace_named(name) else { return Ok((new, dropped)) };
    let obstacle = match existing.mode() {
        _ if existing.is_dropping() => "is still being dropped",
        _ if !existing.etcd => "was created without --etcd",
        KeyspaceMode::Restoring => return Ok((existing.clone(), dropped)),
        KeyspaceMode::Standby | KeyspaceMode::Promoting => "is a standby",
        _ if has_keys(cluster, existing).await? => "is not empty",
        _ => {
            // A cut needs the permission `backup`. Without it, the log index is an upper bound.
            let keyspaces = vec![name.to_owned()];
            let request = CutKeyspacesRequest { keyspaces, ..Default::default() };
            if let Ok(cut) = cluster.client().cut_keyspaces(request).await {
                return Ok((existing.clone(), cut.max_revision));
            }
            let any =
                cluster.client().keyspace(name).get("any").level(ReadLevel::Linearizable).await?;
            return Ok((existing.clone(), any.receipt.unwrap_or_default().index));
        }
    };
    Err(Error::Refused(format!(
        "keyspace {name} {obstacle}, and an import never overwrites data; choose another name with \
         --as"
    )))
}

/// Imports bypass the quota, and the keyspace would then reject its clients' first write.
fn check_quota(file: &SnapshotFile<'_>, quota: u64, name: &str) -> Result<()> {
    if quota == 0 {
        return Ok(());
    }
    match file.usage()? {
        usage if usage < quota => Ok(()),
        usage => Err(Error::Refused(format!(
            "the snapshot's keys need {usage} bytes, and the quota of keyspace {name} is {quota}; \
             raise it with `kvctl keyspace alter {name} --max-bytes SIZE`"
        ))),
    }
}

/// Reports what will be left out, and returns the revision after which the keyspace continues.
fn accept(
    contents: &Contents,
    former_revision: u64,
    options: &ImportOptions,
    observer: &dyn Observer,
) -> Result<u64> {
    let Contents { revision, users, roles, oversized, .. } = contents;
    for (kind, names) in [("user", users), ("role", roles)] {
        if !names.is_empty() {
            let names = names.join(", ");
            observer.notice(&format!("{kind}s are not imported: {names}; see kvctl {kind} add"));
        }
    }
    oversized.iter().for_each(|key| observer.notice(&format!("too large: {key}")));
    if !oversized.is_empty() && !options.skip_oversized {
        return Err(Error::Refused(format!(
            "keys are limited to {KEY_BYTES_MAX} bytes and values to {VALUE_BYTES_CEILING}, and \
             the snapshot has {} beyond that; remove them in etcd, or use --skip-oversized",
            oversized.len()
        )));
    }
    if contents.changes > 0 && *revision < former_revision && !options.allow_older {
        return Err(Error::Refused(format!(
            "the snapshot is at revision {revision}, but the name {} has reached \
             {former_revision}, so its clients could see keys go back; restart them and use \
             --allow-older, or choose another name with --as",
            options.keyspace
        )));
    }
    match revision.saturating_add(options.bump_revision) {
        next @ ..=MIN_REVISION_MAX => Ok(next),
        next => Err(Error::Refused(format!(
            "revisions would continue at {next}, and the limit is {MIN_REVISION_MAX} \
             (--bump-revision)"
        ))),
    }
}
