//! State for each shard, without a list of the shards.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

/// Values that exist only while they are in use.
#[derive(Debug)]
pub struct Registry<K, V>(Mutex<Entries<K, V>>);

#[derive(Debug)]
struct Entries<K, V> {
    values: BTreeMap<K, Weak<V>>,
    /// The length at which dropped values are next removed. With many shards almost every write
    /// creates a value, so that must not visit all the others each time.
    sweep_at: usize,
}

impl<K, V> Default for Registry<K, V> {
    fn default() -> Self {
        Self(Mutex::new(Entries { values: BTreeMap::new(), sweep_at: 0 }))
    }
}

impl<K: Ord, V> Registry<K, V> {
    /// Returns the value of `key`, which is created unless it is in use.
    pub fn get(&self, key: K, create: impl FnOnce() -> V) -> Arc<V> {
        let Entries { values, sweep_at } = &mut *self.0.lock();
        values.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            if values.len() >= *sweep_at {
                values.retain(|_, value| value.strong_count() > 0);
                *sweep_at = 2 * values.len();
            }
            let value = Arc::new(create());
            values.insert(key, Arc::downgrade(&value));
            value
        })
    }
}
