//! The hook that exits the process on a fatal storage error.

use std::fmt;

use quorate_storage::StorageError;

/// Exits the process after a storage failure, since the state on disk is then unknown. The node
/// chooses the exit code.
#[derive(Clone, Copy)]
pub struct FatalHook(pub fn(&StorageError) -> !);

impl FatalHook {
    /// Exits the process.
    pub fn exit(self, error: &StorageError) -> ! {
        (self.0)(error)
    }
}

impl fmt::Debug for FatalHook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FatalHook")
    }
}
