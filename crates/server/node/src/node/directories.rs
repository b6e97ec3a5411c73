//! Stops a node whose data directory or audit directory is no longer at its path.
//!
//! Pinned paths keep the node's writes in the directories that it opened. It must stop all the
//! same, because its next start would not find those writes.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::sync::Arc;
use std::time::Duration;

use quorate_config::{Config, Key};
use quorate_datadir::{Identity, NO_ID, replaced_error};
use quorate_process::Fatal;
use quorate_util::pinned::{PinnedDir, Shown};

const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The directories that a node writes to.
pub(super) struct Directories {
    identity: Arc<Identity>,
    /// Never closed, because the audit thread may write until the process exits.
    audit: Option<&'static PinnedDir>,
}

impl Directories {
    /// Changes `--audit-dir` to a pinned path, and checks both directories until the result is
    /// dropped. A failed check ends the process at once, since a drain would accept more writes.
    pub(super) fn watch(config: &mut Config, identity: Arc<Identity>) -> Result<Arc<Self>, Fatal> {
        let directories = Arc::new(Self { identity, audit: pin_audit_dir(config)? });
        let weak = Arc::downgrade(&directories);
        let watch = move || {
            while let Some(result) = weak.upgrade().map(|it| it.check_in_place()) {
                result.unwrap_or_else(|fatal| fatal.end_process());
                std::thread::sleep(CHECK_INTERVAL);
            }
        };
        std::thread::Builder::new()
            .name("directories".to_owned())
            .spawn(watch)
            .map_err(|error| Fatal::Bug(format!("cannot watch the data directory: {error}")))?;
        Ok(directories)
    }

    pub(super) fn check_in_place(&self) -> Result<(), Fatal> {
        self.identity.dir().check_in_place()?;
        match self.audit {
            Some(audit) if audit.is_replaced() => Err(replaced_error(audit.path(), Key::AuditDir)),
            _ => Ok(()),
        }
    }
}

fn pin_audit_dir(config: &mut Config) -> Result<Option<&'static PinnedDir>, Fatal> {
    // A node without an id has no audit log.
    let Some(path) = config.audit_dir.as_ref().filter(|_| config.node_id != NO_ID) else {
        return Ok(None);
    };
    let created = DirBuilder::new().recursive(true).mode(0o700).create(path);
    let pinned = created.and_then(|()| PinnedDir::open(path)).map_err(|error| {
        let path = path.shown();
        Fatal::Usage(format!("the audit log in {path} cannot be opened: {error} (--audit-dir)"))
    })?;
    config.audit_dir = Some(pinned.path().to_owned());
    Ok(Some(Box::leak(Box::new(pinned))))
}
