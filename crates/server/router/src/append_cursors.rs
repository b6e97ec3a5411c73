//! The counters that spread appends without a session over the lanes of a keyspace.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use quorate_proto::v1::ClusterMap;

/// A counter for each keyspace. With a shared one, appends that alternate between two keyspaces
/// would use only every other lane.
#[derive(Debug, Default)]
pub struct AppendCursors(Mutex<BTreeMap<u32, u32>>);

impl AppendCursors {
    /// Returns the keyspace's counter and advances it.
    pub(crate) fn next(&self, map: &ClusterMap, keyspace: u32) -> u32 {
        let mut cursors = self.0.lock();
        if !cursors.contains_key(&keyspace) {
            cursors.retain(|id, _| map.keyspace(*id).is_some());
        }
        let cursor = cursors.entry(keyspace).or_default();
        std::mem::replace(cursor, cursor.wrapping_add(1))
    }
}
