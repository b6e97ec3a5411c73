//! The default for the retention of a keyspace's change history, and the expiry of holds.

use std::time::Duration;

use quorate_proto::v1::{ClusterMap, MapKeyspace};

use super::put;

/// Gives `retention` to every keyspace that can have one and sets none, not even 0.
pub fn apply_default_retention(map: &mut ClusterMap, retention: Duration) {
    if retention.is_zero() {
        return;
    }
    let is_unset = |it: &&MapKeyspace| !it.is_crdt() && it.settings().retention.is_none();
    let unset: Vec<_> = map.all_keyspaces().filter(is_unset).cloned().collect();
    for mut keyspace in unset {
        keyspace.settings.get_or_insert_default().retention = retention.try_into().ok();
        put(map, keyspace);
    }
}

/// Removes the holds that have expired at `now_ms`, a Unix time.
pub fn remove_expired_holds(map: &mut ClusterMap, now_ms: u64) {
    for keyspace in &mut map.keyspaces {
        keyspace.holds.retain(|hold| hold.expires_at_ms > now_ms);
    }
}
