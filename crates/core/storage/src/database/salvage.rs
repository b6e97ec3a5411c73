//! Opens sled without letting it destroy durable data behind a damaged place.
//!
//! At a bad checksum, sled skips the rest of a completed segment, or erases the whole tail of its
//! log. It does the same after a read error. So the part that it will replay is checked first. If
//! sled would drop anything that is in use, all readable rows are copied to a new file, and the
//! original is set aside.
//!
//! After a rebuild, the rows of damaged pages are missing or outdated, and no read fails in sled.
//! A [`DataLoss`] says so, and the checksums and digests above sled find which rows those are.

mod aside;
mod copy;
mod file;
mod mend;
mod page;
mod side_files;
mod survey;
mod trees;

use std::path::Path;
use std::time::Duration;

use quorate_util::pinned::Shown;

use self::file::SledFile;
use self::side_files::{SideFiles, Snapshot};
use self::survey::Survey;
use self::trees::Forest;
use super::loss::{DataLoss, SyncMark};
use super::open::{LOCK_WAIT, open_waiting};
use super::{DatabaseOptions, SyncMonitor};
use crate::error::{Result, StorageError};

/// How long the threads of a database that this process has dropped may keep its lock.
const CLOSE_WAIT: Duration = Duration::from_secs(30);

/// Opens sled in `dir`, after rebuilding its file if that is necessary or `is_forced`.
pub(super) fn open(
    dir: &Path,
    options: &DatabaseOptions,
    syncs: &SyncMonitor,
    is_forced: bool,
) -> Result<sled::Db> {
    aside::finish_replacement(dir, syncs)?;
    let opener = Opener { dir, options, syncs };
    let mut is_rebuilt = opener.prepare(is_forced, LOCK_WAIT)?;
    // The first failure may be a read error that passes.
    for is_forced in [false, true] {
        match open_waiting(dir, options.cache_bytes) {
            Err(error) if error.is_damage() && !is_rebuilt => {
                tracing::warn!(%error, "storage: sled has not opened; its files are checked again");
                is_rebuilt = opener.prepare(is_forced, CLOSE_WAIT)?;
            }
            opened => return opened,
        }
    }
    open_waiting(dir, options.cache_bytes)
}

struct Opener<'a> {
    dir: &'a Path,
    options: &'a DatabaseOptions,
    syncs: &'a SyncMonitor,
}

impl Opener<'_> {
    /// Makes the directory safe for sled to open. Returns whether that took a rebuild.
    fn prepare(&self, is_forced: bool, lock_wait: Duration) -> Result<bool> {
        let Self { dir, options, syncs } = *self;
        let Some(mut file) = SledFile::lock(dir, lock_wait)? else {
            return if options.rebuild { self.start_empty().map(|()| true) } else { Ok(false) };
        };
        if options.rebuild {
            file.tolerate_any_errors();
        }
        aside::remove_replacement(dir)?;
        let SideFiles { snapshot, damaged } = SideFiles::read(dir)?;
        let survey = Survey::of(&file, snapshot, SyncMark::published(dir))?;
        if options.rebuild
            || (is_forced && !survey.pages.is_empty())
            || survey.needs_rebuild(&file)?
        {
            return self.rebuild(&file, survey, &damaged).map(|()| true);
        }
        if survey.has_gap() {
            DataLoss::Gap.record(dir, syncs)?;
        }
        if !damaged.is_empty() {
            let place = aside::keep(dir, &damaged, syncs)?.shown();
            let files = damaged.join(" ");
            tracing::warn!(%files, aside = %place, "storage: damaged files are created again");
        }
        Ok(false)
    }

    /// Sets aside a database of which no row can be found. The log and the value files remain.
    fn start_empty(&self) -> Result<()> {
        let Self { dir, syncs, .. } = *self;
        DataLoss::Tail.record(dir, syncs)?;
        let mut names = side_files::snapshot_names(dir)?;
        names.extend(
            ["conf", "db"].map(str::to_owned).into_iter().filter(|it| dir.join(it).exists()),
        );
        let place = aside::keep(dir, &names, syncs)?.shown();
        tracing::warn!(aside = %place, "storage: sled/db is lost, and is created again");
        Ok(())
    }

    fn rebuild(&self, file: &SledFile, mut survey: Survey, damaged: &[String]) -> Result<()> {
        let Self { dir, options, syncs } = *self;
        let is_cut_short = !survey.reaches_snapshot();
        let mut forest = if is_cut_short { None } else { Forest::of(file, &survey)? };
        if forest.is_none() {
            // The snapshot names only the newest messages, but older ones may still be there.
            survey = Survey::of(file, Snapshot::default(), SyncMark::published(dir))?;
            forest = Forest::of(file, &survey)?;
        }
        let Some(mut forest) = forest else {
            let what = format!("{} has lost its list of trees", dir.join("db").shown());
            return if options.rebuild {
                self.start_empty()
            } else {
                Err(StorageError::damaged(what))
            };
        };
        let replacement = aside::replacement(dir);
        let _lock = copy::write(file, &survey, &mut forest, &replacement, options)
            .and_then(|()| SledFile::lock(&replacement, CLOSE_WAIT))
            .inspect_err(|_| drop(aside::remove_replacement(dir)))?;
        let loss = if is_cut_short {
            Some(DataLoss::Tail)
        } else if survey.has_unknown_loss() || forest.has_shared_damage() {
            Some(if survey.has_damaged_tail() { DataLoss::Tail } else { DataLoss::Gap })
        } else {
            forest.has_shard_damage().then_some(DataLoss::Rows)
        };
        // First, because the new file shows no trace of the damage.
        if let Some(loss) = loss {
            loss.record(dir, syncs)?;
        }
        let place = aside::replace(dir, damaged, syncs)?.shown();
        let loss = loss.map_or("none", DataLoss::marker);
        tracing::warn!(loss, aside = %place, "storage: sled/db is rebuilt from its readable pages");
        Ok(())
    }
}
