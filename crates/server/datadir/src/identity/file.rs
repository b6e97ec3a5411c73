//! Reading and atomically replacing small files.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use quorate_storage::{IoFault, crash};
use quorate_util::pinned::Shown;

use super::copy::{COPY_FILE, differs_only_in_format, stand_in};
use super::record::{IdentityRecord, RecordError};
use super::{IDENTITY_FILE, IdentityError};

/// Maximum size of `IDENTITY`, far more than 1,000 members need.
const IDENTITY_BYTES_MAX: u64 = 1 << 20;

/// Reads `IDENTITY`, or its copy if it is damaged. Returns `None` if `IDENTITY` does not exist.
pub(super) fn read_identity(dir: &Path) -> Result<Option<IdentityRecord>, IdentityError> {
    let path = dir.join(IDENTITY_FILE);
    let (bytes, error) = match read_bytes(&path) {
        Ok(None) => return Ok(None),
        Ok(Some(bytes)) => match IdentityRecord::from_bytes(&bytes) {
            Ok(record) => return Ok(Some(record)),
            Err(RecordError::NewerFormat(found)) => {
                (bytes, IdentityError::NewerFormat { dir: dir.shown(), found })
            }
            Err(RecordError::Damaged(why)) => {
                (bytes, IdentityError::Damaged { path: path.shown(), why })
            }
        },
        Err(error) => (Vec::new(), error),
    };
    let copy = read_bytes(&dir.join(COPY_FILE))?;
    let copy = copy.and_then(|bytes| IdentityRecord::from_bytes(&bytes).ok());
    let copy = copy.filter(|copy| match &error {
        IdentityError::NewerFormat { .. } => differs_only_in_format(copy, &bytes),
        IdentityError::Io { .. } => IoFault::of(&error) == Some(IoFault::Device),
        _ => true,
    });
    let record = copy.and_then(|copy| stand_in(dir, copy, &bytes)).ok_or(error)?;
    tracing::warn!(file = %path.shown(), "identity: damaged; using its copy");
    Ok(Some(record))
}

fn read_bytes(path: &Path) -> Result<Option<Vec<u8>>, IdentityError> {
    match fs::metadata(path) {
        Ok(stat) if stat.len() > IDENTITY_BYTES_MAX => {
            let why = format!("it has {} bytes", stat.len());
            Err(IdentityError::Damaged { path: path.shown(), why })
        }
        Ok(_) => fs::read(path).map(Some).map_err(IdentityError::io("read", path)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(IdentityError::io("read", path)(error)),
    }
}

/// Replaces the copy of `IDENTITY`, and then `IDENTITY`.
pub(super) fn write_identity(dir: &Path, record: &IdentityRecord) -> Result<(), IdentityError> {
    let text = record.to_text();
    write_atomic(dir, COPY_FILE, text.as_bytes())?;
    write_atomic(dir, IDENTITY_FILE, text.as_bytes())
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
