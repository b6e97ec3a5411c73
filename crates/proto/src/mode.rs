//! Keyspace modes and imports.

use crate::duration::non_negative;
use crate::limits::PRINCIPAL_TAG_BYTES;
use crate::raft::v1::ImportBatch;
use crate::v1::{KeyspaceMode, KeyspaceVersion, LeaseRow, MapKeyspace, Partitioner};
use crate::version::{BACKUP_LEVEL, IMPORT_ATTRIBUTES_LEVEL};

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

impl ImportBatch {
    /// Returns the number of rows of all kinds.
    #[must_use]
    pub fn row_count(&self) -> usize {
        self.rows.len() + self.crdt_rows.len() + self.leases.len()
    }

    /// Returns whether it clears keys or leases, and therefore goes to every shard.
    #[must_use]
    pub fn clears(&self) -> bool {
        self.clear || self.clear_leases || self.clear_leased_keys
    }

    /// Returns the lowest feature level that can apply it.
    #[must_use]
    pub fn feature_level(&self) -> u32 {
        let has_attributes = self.rows.iter().any(|it| it.lease_id != 0 || it.create_revision != 0);
        let has_leases = !self.leases.is_empty() || self.clear_leases || self.clear_leased_keys;
        if has_attributes || has_leases { IMPORT_ATTRIBUTES_LEVEL } else { BACKUP_LEVEL }
    }
}

impl LeaseRow {
    /// The longest time to live, which is that of the etcd API.
    pub const TTL_MS_MAX: u64 = 9_000_000_000_000;

    /// Returns `ttl` and `remaining` in milliseconds, or `None` if either is negative or overflows.
    #[must_use]
    pub fn millis(&self) -> Option<(u64, u64)> {
        let millis = |it: Option<prost_types::Duration>| {
            u64::try_from(non_negative(it.unwrap_or_default())?.as_millis()).ok()
        };
        millis(self.ttl).zip(millis(self.remaining))
    }

    /// Returns whether a cluster could have granted this lease.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.id != 0
            && self
                .millis()
                .is_some_and(|(ttl, left)| (left.max(1)..=Self::TTL_MS_MAX).contains(&ttl))
            && matches!(self.owner_tag.len(), 0 | PRINCIPAL_TAG_BYTES)
    }
}

impl MapKeyspace {
    /// Returns whether it has plain values, and a home shard for every lease id.
    #[must_use]
    pub fn can_have_leases(&self) -> bool {
        !self.is_crdt()
            && !matches!(self.partitioner(), Partitioner::List | Partitioner::RoundRobin)
    }

    /// Returns what identifies the keyspace and its mode in requests of the Backup service.
    #[must_use]
    pub fn version(&self) -> KeyspaceVersion {
        KeyspaceVersion { name: self.name.clone(), id: self.id, mode_epoch: self.mode_epoch }
    }
}
