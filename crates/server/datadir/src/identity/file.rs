//! Reading and atomically replacing small files.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use quorate_storage::crash;
use quorate_util::pinned::Shown;

use super::record::{IdentityRecord, RecordError};
use super::{IDENTITY_FILE, IdentityError};

/// Maximum size of `IDENTITY`, far more than 1,000 members need.
const IDENTITY_BYTES_MAX: u64 = 1 << 20;

/// Reads `IDENTITY`, or returns `None` if it does not exist.
pub(super) fn read_identity(dir: &Path) -> Result<Option<IdentityRecord>, IdentityError> {
    let path = dir.join(IDENTITY_FILE);
    let bytes = match fs::metadata(&path) {
        Ok(stat) if stat.len() > IDENTITY_BYTES_MAX => {
            let why = format!("it has {} bytes", stat.len());
            return Err(IdentityError::Damaged { path: path.shown(), why });
        }
        Ok(_) => fs::read(&path).map_err(IdentityError::io("read", &path))?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(IdentityError::io("read", &path)(error)),
    };
    match IdentityRecord::from_bytes(&bytes) {
        Ok(record) => Ok(Some(record)),
        Err(RecordError::NewerFormat(found)) => {
            Err(IdentityError::NewerFormat { dir: dir.shown(), found })
        }
        Err(RecordError::Damaged(why)) => Err(IdentityError::Damaged { path: path.shown(), why }),
    }
}

/// Replaces `dir/name` atomically and durably. Overwrites any temporary file left by a crash.
pub(crate) fn write_atomic(dir: &Path, name: &str, bytes: &[u8]) -> Result<(), IdentityError> {
    let temporary = dir.join(format!("{name}.tmp"));
    let write = || -> io::Result<()> {
        let mut file = OpenOptions::new()
            .create(true)
            .truncate(true)
            .write(true)
            .mode(0o600)
            .open(&temporary)?;
        file.write_all(bytes)?;
        file.sync_all()
    };
    write().map_err(IdentityError::io("write", &temporary))?;
    crash::point("identity.replace");
    let target = dir.join(name);
    fs::rename(&temporary, &target).map_err(IdentityError::io("replace", &target))?;
    sync_dir(dir)?;
    crash::point("identity.replaced");
    Ok(())
}

/// Makes the entries of `dir` durable.
pub(super) fn sync_dir(dir: &Path) -> Result<(), IdentityError> {
    File::open(dir)
        .and_then(|handle| handle.sync_all())
        .map_err(IdentityError::io("sync the directory", dir))
}
