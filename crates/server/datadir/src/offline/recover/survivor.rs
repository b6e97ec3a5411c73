//! Reads a survivor's directory, through a copy in which the shared parts are mended.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use quorate_process::Fatal;
use quorate_proto::v1::ClusterMap;
use quorate_raft::LogId;
use quorate_storage::{Database, RecoveredGroup, ReplicaKey, log_backend, read_log};

use super::mend::Mend;
use super::salvage::Salvaged;
use crate::offline::inspect::{
    self, CopyPlace, Group, Health, Journal, LOST_TAIL, LogTip, Problem, ProblemKind, Report,
    Source,
};
use crate::offline::migrate::fatal;

pub(super) struct Survivor {
    pub path: PathBuf,
    pub report: Report,
    pub tips: BTreeMap<u64, LogTip>,
    /// The last entry that each replica is known to have had, even if its state is damaged.
    pub ends: BTreeMap<u64, LogId>,
    pub journals: Vec<Journal>,
    pub mend: Mend,
    /// The shards that continue from one of its damaged replicas.
    pub salvaged: BTreeMap<u64, Salvaged>,
}

impl Survivor {
    /// Returns the survivor and its cluster map. One that has lost its map gets `other_map`.
    pub fn read(
        path: &Path,
        copy_dir: Option<&Path>,
        other_map: Option<&ClusterMap>,
    ) -> Result<(Self, Option<ClusterMap>), Fatal> {
        let (source, place, unread) = copy(path, copy_dir)?;
        // Inspection names whatever keeps the directory from being mended.
        let unreadable = unread.iter().filter_map(|problem| problem.file.clone()).collect();
        let mend = source.has_storage().then(|| Mend::plan(place.path(), other_map, unreadable));
        let (mut mend, failure) = match mend.transpose() {
            Ok(mend) => (mend.unwrap_or_default(), None),
            Err(error) => (Mend::default(), Some(error.to_string())),
        };
        let mut found = inspect::read_copy(&source, place.path(), Vec::new());
        let tips = found.shards().filter_map(|shard| Some((shard, found.tip(shard)?))).collect();
        let ends = found.shards().filter_map(|shard| Some((shard, found.end(shard)?))).collect();
        let (report, map) = (found.report.clone(), found.map.take());
        let journals = std::mem::take(&mut found.journals);
        drop(found);
        let (copied, original) = (place.path().display().to_string(), path.display().to_string());
        place.remove();
        let of_node = report.problems.iter().find(|it| it.shard.is_none() && it.what != LOST_TAIL);
        if let Some(what) = of_node.map(|problem| &problem.what).or(failure.as_ref()) {
            return Err(unusable(path, &what.replace(&copied, &original)));
        }
        let mended = mend.problems.iter().map(|what| what.replace(&copied, &original));
        mend.problems = unread.into_iter().map(|problem| problem.what).chain(mended).collect();
        let (path, salvaged) = (path.to_owned(), BTreeMap::new());
        Ok((Self { path, report, tips, ends, journals, mend, salvaged }, map))
    }

    pub fn group(&self, shard: u64) -> Option<&Group> {
        self.report.groups.iter().find(|group| group.shard == shard)
    }

    /// Returns the end of the log of its replica, if that is healthy.
    pub fn healthy_tip(&self, shard: u64) -> Option<&LogTip> {
        self.tips
            .get(&shard)
            .filter(|_| self.group(shard).is_some_and(|it| it.health == Health::Ok))
    }

    /// Returns whether it certainly has every vote and entry that it has acknowledged.
    pub fn has_intact_log(&self) -> bool {
        !self.mend.replaces_log() && self.report.problems.iter().all(|it| it.what != LOST_TAIL)
    }
}

pub(super) fn unusable(path: &Path, what: &str) -> Fatal {
    Fatal::Storage(format!("{} cannot be used: {what}; leave it out", path.display()))
}

/// Copies a directory. Also returns its bad sectors, which are zeros in the copy.
fn copy(path: &Path, copy_dir: Option<&Path>) -> Result<(Source, CopyPlace, Vec<Problem>), Fatal> {
    let mut source = Source::open(path)?;
    let place = CopyPlace::new(&source, copy_dir)?;
    let problems = source.copy_to(place.path())?;
    let bad_sector = std::io::Error::from(rustix::io::Errno::IO).to_string();
    let is_tolerated = |problem: &&Problem| {
        problem.kind == ProblemKind::Unreadable && problem.what.ends_with(&bad_sector)
    };
    if let Some(problem) = problems.iter().find(|problem| !is_tolerated(problem)) {
        return Err(unusable(path, &problem.what));
    }
    Ok((source, place, problems))
}

/// A mended copy of a survivor's storage, from which shards are salvaged.
pub(super) struct OpenCopy {
    pub database: Database,
    pub logs: BTreeMap<ReplicaKey, RecoveredGroup>,
    /// Last, so that it is dropped after the database.
    _place: RemovedOnDrop,
}

impl OpenCopy {
    pub fn of(survivor: &Survivor, copy_dir: Option<&Path>) -> Result<Self, Fatal> {
        let (_, place, _) = copy(&survivor.path, copy_dir)?;
        let dir = place.path().to_owned();
        let place = RemovedOnDrop(Some(place));
        let database = survivor.mend.apply(&dir).map_err(fatal)?;
        let changed = || unusable(&survivor.path, "its log has changed since it was read");
        let backend = log_backend(&dir).map_err(fatal)?.ok_or_else(changed)?;
        let log = read_log(backend, &database, &dir).map_err(fatal)?;
        if !log.problems.is_empty() {
            return Err(changed());
        }
        Ok(Self { database, logs: log.groups, _place: place })
    }
}

struct RemovedOnDrop(Option<CopyPlace>);

impl Drop for RemovedOnDrop {
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(CopyPlace::remove);
    }
}
