//! Keyspace names, and queries on the keyspaces of the cluster map.

use std::sync::LazyLock;
use std::time::Duration;

use bytes::Bytes;

use crate::duration::non_negative;
use crate::limits::{KEYSPACE_NAME_BYTES_MAX, RETENTION_BYTES_DEFAULT};
use crate::v1::{
    ClusterMap, HistoryHold, KeyspaceMode, KeyspaceSettings, LabelMatch, ListPartition,
    MapKeyspace, MapKeyspaceState, MapNode, MapShard, Partitioner, Placement,
};
use crate::version::DEMAND_LEVEL;

/// The id of the keyspace that every cluster has.
pub const DEFAULT_KEYSPACE_ID: u32 = 0;

/// The name of the keyspace that every cluster has. In requests, the empty name is equivalent.
pub const DEFAULT_KEYSPACE: &str = "default";

/// The hold that keeps a standby's changes since its last checkpoint, which a promotion undoes. It
/// is never evicted, and changing it requires the rights of `SetMode`.
pub const STANDBY_HOLD: &str = "standby";

/// The hold that all reverts share, so that they cannot crowd out those of backups.
pub const REVERT_HOLD: &str = "revert";

/// The hold that keeps the cuts of earlier reverts once [`REVERT_HOLD`] has moved past them. It is
/// never renewed.
pub const EARLIER_REVERT_HOLD: &str = "revert-earlier";

/// The start of the name of a mirror's hold on its source.
pub const MIRROR_HOLD_PREFIX: &str = "mirror-";

static UNALTERED_DEFAULT: LazyLock<MapKeyspace> = LazyLock::new(|| MapKeyspace {
    name: DEFAULT_KEYSPACE.to_owned(),
    partitioner: Partitioner::Hash.into(),
    ..MapKeyspace::default()
});

static DEFAULT_SETTINGS: LazyLock<KeyspaceSettings> = LazyLock::new(KeyspaceSettings::default);

/// Returns whether `name` refers to the default keyspace.
#[must_use]
pub fn is_default(name: &str) -> bool {
    name.is_empty() || name == DEFAULT_KEYSPACE
}

/// Returns whether `name` can name a keyspace or a partition.
#[must_use]
pub fn is_valid_name(name: &str) -> bool {
    (1..=KEYSPACE_NAME_BYTES_MAX).contains(&name.len())
        && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_'))
}

/// Returns the start and the exclusive end of the keys of a listed value: those under `VALUE/`.
#[must_use]
pub fn list_value_span(value: &str) -> (Bytes, Bytes) {
    (format!("{value}/").into(), format!("{value}0").into())
}

impl ClusterMap {
    /// Returns all keyspaces in order of id, always starting with the default keyspace.
    pub fn all_keyspaces(&self) -> impl Iterator<Item = &MapKeyspace> {
        let named = self.keyspaces.iter().filter(|keyspace| keyspace.id != DEFAULT_KEYSPACE_ID);
        self.keyspace(DEFAULT_KEYSPACE_ID).into_iter().chain(named)
    }

    /// Looks up a keyspace by id. The default keyspace is always found.
    #[must_use]
    pub fn keyspace(&self, id: u32) -> Option<&MapKeyspace> {
        match self.keyspaces.binary_search_by_key(&id, |keyspace| keyspace.id) {
            Ok(position) => Some(&self.keyspaces[position]),
            Err(_) => (id == DEFAULT_KEYSPACE_ID).then(|| &*UNALTERED_DEFAULT),
        }
    }

    /// Looks up a keyspace by the name in a request, even if it is being dropped.
    #[must_use]
    pub fn keyspace_named(&self, name: &str) -> Option<&MapKeyspace> {
        if is_default(name) {
            return self.keyspace(DEFAULT_KEYSPACE_ID);
        }
        self.keyspaces.iter().find(|keyspace| keyspace.name == name)
    }

    /// Returns whether watches and snapshot reads can make a keyspace record its changes.
    #[must_use]
    pub fn accepts_demand(&self, keyspace: &MapKeyspace) -> bool {
        self.cluster_version >= DEMAND_LEVEL
            && keyspace.settings().retention.is_none()
            && keyspace.mode() != KeyspaceMode::Restoring
            && !keyspace.is_crdt()
            && !keyspace.is_dropping()
    }

    /// Returns the effective placement of a shard: its partition's, then its keyspace's, then the
    /// cluster's replication factor.
    #[must_use]
    pub fn placement_of(&self, shard: &MapShard) -> Placement {
        let mut placement = Placement { replicas: self.replicas_wanted, ..Placement::default() };
        if let Some(keyspace) = self.keyspace(shard.keyspace) {
            let of_partition = keyspace.partition_of(shard).and_then(|it| it.placement.as_ref());
            for layer in keyspace.settings().placement.iter().chain(of_partition) {
                placement.override_with(layer);
            }
        }
        placement
    }
}

impl HistoryHold {
    /// Returns whether the hold keeps nothing until it is renewed: it is overrun, and its owner
    /// cannot continue from a later time.
    #[must_use]
    pub fn is_spent(&self) -> bool {
        self.overrun && self.checked_from_ms <= self.time_ms()
    }

    /// Returns `time` in Unix milliseconds, at least 1. As `checked_from_ms`, it says that the
    /// owner has no later time from which to continue.
    #[must_use]
    pub fn time_ms(&self) -> u64 {
        (self.time >> 16).max(1)
    }
}

impl MapKeyspace {
    /// Returns the settings, or the defaults if there are none.
    #[must_use]
    pub fn settings(&self) -> &KeyspaceSettings {
        self.settings.as_ref().unwrap_or(&DEFAULT_SETTINGS)
    }

    /// Returns whether its revisions count its changes, instead of being log indexes. That holds
    /// for the etcd keyspaces that were created at cluster version 7 or later.
    #[must_use]
    pub fn counts_revisions(&self) -> bool {
        self.etcd && self.created != 0
    }

    /// Returns whether the keyspace is being dropped.
    #[must_use]
    pub fn is_dropping(&self) -> bool {
        self.state() == MapKeyspaceState::Dropping
    }

    /// Returns whether the keyspace records changes, for a retention, a hold or a demand. The last
    /// two count until the meta group's leader removes them, so the result depends on no clock.
    #[must_use]
    pub fn records_changes(&self) -> bool {
        self.settings().history_retention().is_some()
            || !self.holds.is_empty()
            || self.records_on_demand()
    }

    /// Returns whether the keyspace sets no retention, and records for watches or snapshot reads.
    #[must_use]
    pub fn records_on_demand(&self) -> bool {
        self.recording_demand != 0 && self.settings().retention.is_none()
    }

    /// Returns the log time of the oldest hold that is not spent, after which changes are kept.
    #[must_use]
    pub fn held_after(&self) -> Option<u64> {
        self.holds.iter().filter(|hold| !hold.is_spent()).map(|hold| hold.time).min()
    }

    /// Returns the partition to which a shard of this list keyspace belongs.
    #[must_use]
    pub fn partition_of(&self, shard: &MapShard) -> Option<&ListPartition> {
        let value = shard.start.strip_suffix(b"/")?;
        self.partitions.iter().find(|partition| {
            partition.values.binary_search_by(|listed| listed.as_bytes().cmp(value)).is_ok()
        })
    }
}

impl KeyspaceSettings {
    /// Returns how long changes are kept, or `None` if the keyspace has no change history.
    #[must_use]
    pub fn history_retention(&self) -> Option<Duration> {
        self.retention.and_then(non_negative).filter(|retention| !retention.is_zero())
    }

    /// Returns the maximum size of each shard's change history.
    #[must_use]
    pub fn history_bytes_max(&self) -> u64 {
        if self.retention_bytes == 0 { RETENTION_BYTES_DEFAULT } else { self.retention_bytes }
    }
}

impl Partitioner {
    /// Returns the display name, such as `round-robin`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Unspecified | Self::Hash => "hash",
            Self::Range => "range",
            Self::List => "list",
            Self::RoundRobin => "round-robin",
        }
    }

    /// Returns whether shards split at a key rather than at a hash.
    #[must_use]
    pub fn splits_by_key(self) -> bool {
        matches!(self, Self::Range | Self::RoundRobin)
    }
}

impl Placement {
    fn override_with(&mut self, other: &Self) {
        self.required.extend_from_slice(&other.required);
        if other.replicas != 0 {
            self.replicas = other.replicas;
        }
        if !other.leaders.is_empty() {
            self.leaders.clone_from(&other.leaders);
        }
        if !other.spread.is_empty() {
            self.spread.clone_from(&other.spread);
        }
        if !other.readers.is_empty() {
            self.readers.clone_from(&other.readers);
        }
    }
}

impl MapNode {
    /// Returns whether the node's labels satisfy all of `labels`.
    #[must_use]
    pub fn matches(&self, labels: &[LabelMatch]) -> bool {
        labels.iter().all(|label| {
            self.labels.get(&label.key).is_some_and(|value| label.values.contains(value))
        })
    }
}
