//! Keeps a failure to open the storage whose cause may pass from being taken for damage.

use std::time::Duration;

use quorate_process::Fatal;
use quorate_storage::IoFault;
use tracing::warn;

use super::OpenFailure;

/// How often an open is repeated after an I/O error, and after what time.
const RETRIES: u32 = 2;
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Runs `open`, and repeats it briefly after an I/O error. A lack of space, descriptors or memory
/// ends the process instead of failing the storage, which would get the node rebuilt.
pub(super) fn outlast<T>(
    mut open: impl FnMut() -> Result<T, OpenFailure>,
) -> Result<T, OpenFailure> {
    let mut retries = 0;
    loop {
        let why = match open() {
            Err(OpenFailure::StayUp(why)) => why,
            // A thread of the failed attempt may still hold the database's lock.
            Err(OpenFailure::Exit(Fatal::InUse(why))) if retries > 0 => {
                return Err(OpenFailure::Exit(Fatal::Storage(why)));
            }
            other => return other,
        };
        match IoFault::of(&why) {
            Some(IoFault::Space | IoFault::Resources) => {
                return Err(OpenFailure::Exit(Fatal::Storage(why)));
            }
            Some(IoFault::Device) if retries < RETRIES => {
                warn!(why, "storage: not opened; trying again");
            }
            _ => return Err(OpenFailure::StayUp(why)),
        }
        retries += 1;
        std::thread::sleep(RETRY_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use quorate_storage::StorageError;
    use rustix::io::Errno;

    use super::*;

    /// Returns what becomes of an open whose first attempts fail with these errors.
    fn outcome(errors: &[Errno]) -> String {
        let mut errors = errors.iter().map(|it| StorageError::io("read", Path::new("db"), *it));
        match outlast(|| errors.next().map_or(Ok(()), |error| Err(error.into()))) {
            Ok(()) => "open".to_owned(),
            Err(OpenFailure::Exit(fatal)) => format!("exit {}", fatal.code()),
            Err(_) => "failed".to_owned(),
        }
    }

    #[test]
    fn only_a_lasting_error_fails_the_storage() {
        assert_eq!(outcome(&[Errno::IO]), "open");
        assert_eq!(outcome(&[Errno::IO; 3]), "failed");
        assert_eq!(outcome(&[Errno::ACCESS]), "failed");
        for shortage in [Errno::NOSPC, Errno::MFILE, Errno::NOMEM] {
            assert_eq!(outcome(&[shortage]), "exit 20");
        }
    }
}
