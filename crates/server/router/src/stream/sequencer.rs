//! Orders a Pipeline's writes within each shard, even while the map changes.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use quorate_proto::v1::MapShard;
use quorate_state_machine::Map;
use tokio::sync::{Mutex, OwnedMutexGuard};

/// The content of a shard's FIFO lock, which one write holds at a time.
#[derive(Debug, Default)]
pub struct ShardLock {
    /// Locks of replaced shards that were held when this one was created. Their keys may now belong
    /// to this shard, so its first write waits for them too.
    predecessors: Vec<Arc<Mutex<ShardLock>>>,
}

/// A shard's lock, held until the write is proposed or forwarded.
pub type ShardLockGuard = OwnedMutexGuard<ShardLock>;

/// The per-shard locks of one stream.
#[derive(Debug, Default)]
pub struct WriteSequencer {
    /// The epoch of the map that `by_shard` reflects.
    epoch: u64,
    /// Keyed by shard id and shard epoch, which changes with the shard's range. Writes that have
    /// no shard share the lock of `None`, which every new map replaces.
    by_shard: HashMap<Option<(u64, u64)>, Arc<Mutex<ShardLock>>>,
    /// Locks of replaced shards that are still in use.
    predecessors: Vec<Arc<Mutex<ShardLock>>>,
}

impl WriteSequencer {
    /// Returns the lock that a write must acquire. `owner` is its shard in `map`, if it has one; a
    /// newer map may add the keyspace or partition that it lacks.
    pub fn lock_for(&mut self, map: &Map, owner: Option<&MapShard>) -> Arc<Mutex<ShardLock>> {
        if map.epoch() != self.epoch {
            self.epoch = map.epoch();
            let now: HashSet<_> = map.proto().all_shards().map(shard_key).map(Some).collect();
            let gone = self.by_shard.extract_if(|shard_key, _| !now.contains(shard_key));
            self.predecessors.extend(gone.map(|(_, lock)| lock));
            self.predecessors.retain(|lock| lock.try_lock().is_err());
        }
        let lock = || Arc::new(Mutex::new(ShardLock { predecessors: self.predecessors.clone() }));
        self.by_shard.entry(owner.map(shard_key)).or_insert_with(lock).clone()
    }
}

fn shard_key(shard: &MapShard) -> (u64, u64) {
    (shard.id, shard.epoch)
}

/// Acquires a shard's lock, after any writes to the shards that it replaced.
pub async fn acquire(lock: Arc<Mutex<ShardLock>>) -> ShardLockGuard {
    let mut lock = lock.lock_owned().await;
    // Popped one at a time, so that a cancelled write leaves the rest to the next one.
    while let Some(predecessors) = lock.predecessors.last().cloned() {
        drop(predecessors.lock().await);
        lock.predecessors.pop();
    }
    lock
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use quorate_proto::v1::ClusterMap;

    use super::*;

    fn map(epoch: u64, shard: u64) -> Map {
        let all = MapShard { id: shard, last: u64::MAX, epoch: shard, ..MapShard::default() };
        Map::new(ClusterMap { epoch, shards: vec![all], ..ClusterMap::default() })
    }

    fn lock_in(sequencer: &mut WriteSequencer, map: &Map) -> Arc<Mutex<ShardLock>> {
        sequencer.lock_for(map, map.shards().first())
    }

    #[tokio::test]
    async fn a_write_without_a_shard_precedes_only_those_of_later_shards() {
        let mut sequencer = WriteSequencer::default();
        let unrouted = acquire(sequencer.lock_for(&map(1, 1), None)).await;
        assert!(acquire(lock_in(&mut sequencer, &map(1, 1))).now_or_never().is_some());
        assert!(acquire(lock_in(&mut sequencer, &map(2, 2))).now_or_never().is_none());
        drop(unrouted);
        assert!(acquire(lock_in(&mut sequencer, &map(2, 2))).now_or_never().is_some());
    }

    #[tokio::test]
    async fn a_new_map_with_the_same_shard_makes_no_write_wait_longer() {
        let mut sequencer = WriteSequencer::default();
        let first = lock_in(&mut sequencer, &map(1, 1));
        assert!(Arc::ptr_eq(&first, &lock_in(&mut sequencer, &map(2, 1))));
        let _first = acquire(first).await;
        let later = lock_in(&mut sequencer, &map(3, 2));
        assert!(acquire(later).now_or_never().is_none(), "the shard has another range");
    }

    #[tokio::test]
    async fn a_write_waits_for_those_of_every_older_map() {
        let mut sequencer = WriteSequencer::default();
        let mut lock = |epoch, shard| lock_in(&mut sequencer, &map(epoch, shard));
        let first = acquire(lock(1, 1)).await;
        // A cancelled write must not remove the dependency.
        assert!(acquire(lock(2, 2)).now_or_never().is_none());
        let mut second = Box::pin(acquire(lock(2, 2)));
        assert!(second.as_mut().now_or_never().is_none());
        let mut third = Box::pin(acquire(lock(3, 1)));
        assert!(third.as_mut().now_or_never().is_none());
        drop(first);
        assert!(third.as_mut().now_or_never().is_none(), "the second is before it");
        let second = second.now_or_never().expect("its turn");
        assert!(third.as_mut().now_or_never().is_none());
        drop(second);
        drop(third.now_or_never().expect("its turn"));
        assert!(acquire(lock(4, 5)).now_or_never().is_some(), "no write is before it");
    }
}
