//! Keyspace modes.

use crate::v1::{KeyspaceMode, KeyspaceVersion, MapKeyspace};

impl KeyspaceMode {
    /// Returns the display name, such as `read-only`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::ReadOnly => "read-only",
            Self::Standby => "standby",
            Self::Promoting => "promoting",
            Self::Restoring => "restoring",
        }
    }

    /// Returns whether a keyspace in this mode accepts imports.
    #[must_use]
    pub fn accepts_imports(self) -> bool {
        matches!(self, Self::Standby | Self::Promoting | Self::Restoring)
    }
}

impl MapKeyspace {
    /// Returns what identifies the keyspace and its mode in requests of the Backup service.
    #[must_use]
    pub fn version(&self) -> KeyspaceVersion {
        KeyspaceVersion { name: self.name.clone(), id: self.id, mode_epoch: self.mode_epoch }
    }
}
