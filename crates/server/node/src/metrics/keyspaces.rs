//! Gauges with one series per keyspace. Only administrators create keyspaces, and their number is
//! limited, so clients cannot inflate the label.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use quorate_metrics::registered;
use quorate_proto::v1::ClusterMap;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, EncodeLabelSet)]
pub(super) struct KeyspaceLabel {
    pub keyspace: String,
}

/// The gauges of all keyspaces.
pub(crate) struct KeyspaceMetrics {
    bytes: Family<KeyspaceLabel, Gauge>,
    shards: Family<KeyspaceLabel, Gauge>,
    quota_bytes: Family<KeyspaceLabel, Gauge>,
    over_quota: Family<KeyspaceLabel, Gauge>,
    exported: Mutex<BTreeSet<KeyspaceLabel>>,
}

impl KeyspaceMetrics {
    pub(super) fn register(r: &mut Registry) -> Self {
        let bytes = "Bytes in the shards of a keyspace that this node leads; sum it over all nodes";
        let shards = "Shards of a keyspace, according to this node's map";
        let quota = "The quota of a keyspace in bytes, or 0 if it has none";
        let over = "1 if a keyspace is over its quota and rejects writes other than deletes";
        Self {
            bytes: registered(r, "keyspace_bytes", bytes, Family::default()),
            shards: registered(r, "keyspace_shards", shards, Family::default()),
            quota_bytes: registered(r, "keyspace_quota_bytes", quota, Family::default()),
            over_quota: registered(r, "keyspace_over_quota", over, Family::default()),
            exported: Mutex::default(),
        }
    }

    /// Sets all gauges, given the size of each shard led here, and removes those of dropped
    /// keyspaces.
    pub(crate) fn update(&self, map: &ClusterMap, led_bytes: &BTreeMap<u64, u64>) {
        let mut exported = self.exported.lock();
        let previous = std::mem::take(&mut *exported);
        for keyspace in map.all_keyspaces() {
            let label = KeyspaceLabel { keyspace: keyspace.name.clone() };
            let shards = map.shards_in(keyspace.id);
            for (family, value) in [
                (&self.shards, shards.len() as u64),
                (&self.bytes, shards.iter().filter_map(|shard| led_bytes.get(&shard.id)).sum()),
                (&self.quota_bytes, keyspace.settings().max_bytes),
                (&self.over_quota, keyspace.over_quota.into()),
            ] {
                family.get_or_create(&label).set(i64::try_from(value).unwrap_or(i64::MAX));
            }
            exported.insert(label);
        }
        for dropped in previous.difference(&exported) {
            for family in [&self.shards, &self.bytes, &self.quota_bytes, &self.over_quota] {
                family.remove(dropped);
            }
        }
    }
}
