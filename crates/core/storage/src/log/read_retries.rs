//! Lets compaction outlast a passing read error.

use std::time::{Duration, Instant};

use crate::error::Result;
use crate::io_fault::IoFault;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// An error that recurs this often is lasting. It ends the process, because the log would grow
/// without bound.
const FAILURES_MAX: u32 = 60;

/// The failed reads since the last successful one.
#[derive(Default)]
pub(super) struct ReadRetries {
    failures: u32,
    not_before: Option<Instant>,
}

impl ReadRetries {
    /// Returns whether to read now. A failing disk may take long to answer, which delays appends.
    pub fn is_due(&self, now: Instant) -> bool {
        self.not_before.is_none_or(|time| now >= time)
    }

    /// Passes on the result of a read, or `None` if the read is to be repeated later.
    pub fn check<T>(&mut self, read: Result<T>, now: Instant) -> Result<Option<T>> {
        match read {
            Err(error) if IoFault::of(&error).is_some() && self.failures < FAILURES_MAX => {
                tracing::warn!(%error, "log: compaction is put off");
                self.failures += 1;
                self.not_before = Some(now + RETRY_INTERVAL);
                Ok(None)
            }
            read => {
                *self = Self::default();
                read.map(Some)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use rustix::io::Errno;

    use super::*;
    use crate::error::StorageError;

    #[test]
    fn a_read_error_is_retried_until_it_has_lasted_and_damage_never() {
        let failed = || Err::<(), _>(StorageError::io("read", Path::new("log"), Errno::IO));
        let (mut retries, now) = (ReadRetries::default(), Instant::now());
        assert_eq!(retries.check(failed(), now).unwrap(), None);
        assert!(!retries.is_due(now) && retries.is_due(now + RETRY_INTERVAL));
        assert_eq!(retries.check(Ok(()), now).unwrap(), Some(()));
        for _ in 0..FAILURES_MAX {
            assert_eq!(retries.check(failed(), now).unwrap(), None);
        }
        assert!(retries.check(failed(), now).is_err());
        assert!(retries.check::<()>(Err(StorageError::damaged("a record")), now).is_err());
    }
}
