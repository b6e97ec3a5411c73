//! The `SUPERSEDED` file, which records that the cluster was recovered without this directory.
//!
//! The directory may hold the only copies of writes lost in the recovery, so its data and map are
//! left intact. The file stops a supervisor from restarting such nodes, which could form a majority
//! and acknowledge writes alongside the recovered cluster.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use quorate_process::Fatal;
use quorate_util::pinned::Shown;

use crate::identity::{SUPERSEDED_FILE, write_atomic};

fn refusal(dir: &Path) -> Fatal {
    Fatal::Identity(format!(
        "this data directory was given up by `kvnode recover`. Its data is intact, and may hold \
         writes that the recovery lost. To join the recovered cluster, start the node with an \
         empty directory and --join. To undo the recovery, stop all nodes of the recovered \
         cluster, then delete {} and start this node, or run `kvnode recover` on the old \
         directories (docs/recovery.md)",
        dir.join(SUPERSEDED_FILE).shown()
    ))
}

/// Creates the file and returns the error to exit with.
pub fn mark(dir: &Path) -> Fatal {
    let refusal = refusal(dir);
    if let Err(error) = write_atomic(dir, SUPERSEDED_FILE, format!("{refusal}\n").as_bytes()) {
        tracing::error!(%error, "node: the directory was not marked; do not restart it");
    }
    refusal
}

/// Fails if the file exists.
pub fn check(dir: &Path) -> Result<(), Fatal> {
    let path = dir.join(SUPERSEDED_FILE);
    match path.try_exists() {
        Ok(true) => Err(refusal(dir)),
        Ok(false) => Ok(()),
        Err(error) => Err(Fatal::Storage(format!("cannot read {}: {error}", path.shown()))),
    }
}

/// Removes the file durably, if it exists.
pub fn clear(dir: &Path) -> Result<(), Fatal> {
    let path = dir.join(SUPERSEDED_FILE);
    match fs::remove_file(&path).and_then(|()| File::open(dir)?.sync_all()) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(Fatal::Storage(format!("cannot remove {}: {error}", path.shown())))
        }
        _ => Ok(()),
    }
}
