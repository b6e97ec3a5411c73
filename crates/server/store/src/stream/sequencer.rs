//! The turns of a stream's writes: those on one shard are handed over in the order in which they
//! were sent, also while the map changes.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use quorate_proto::hash::key_hash;
use quorate_proto::v1::MapShard;
use quorate_state_machine::Map;
use tokio::sync::{Mutex, OwnedMutexGuard};

/// The turn on one shard, which one write has at a time and the others wait for in their order.
#[derive(Debug, Default)]
pub struct Turn {
    /// Turns on shards of an older map that were not free when this one was made. Any of them may
    /// be of a key that is in this shard now, so that the first write here waits for them too.
    earlier: Vec<Arc<Mutex<Turn>>>,
}

/// A turn, until the write that has it is handed over.
pub type HeldTurn = OwnedMutexGuard<Turn>;

/// The turns of one stream.
#[derive(Debug, Default)]
pub struct Turns {
    /// The epoch of the map by which the turns are.
    epoch: u64,
    /// By id and epoch of the shard, which has another epoch once its range has changed.
    by_shard: HashMap<(u64, u64), Arc<Mutex<Turn>>>,
    /// Those on shards of older maps that somebody has or waits for.
    earlier: Vec<Arc<Mutex<Turn>>>,
}

impl Turns {
    /// The turn for a write of this key.
    pub fn of(&mut self, map: &Map, key: &[u8]) -> Arc<Mutex<Turn>> {
        if map.epoch() != self.epoch {
            self.epoch = map.epoch();
            let now: HashSet<_> = map.shards().iter().map(place).collect();
            let gone = self.by_shard.extract_if(|place, _| !now.contains(place));
            self.earlier.extend(gone.map(|(_, turn)| turn));
            self.earlier.retain(|turn| turn.try_lock().is_err());
        }
        let turn = || Arc::new(Mutex::new(Turn { earlier: self.earlier.clone() }));
        self.by_shard.entry(place(map.shard_of(key_hash(key)))).or_insert_with(turn).clone()
    }
}

fn place(shard: &MapShard) -> (u64, u64) {
    (shard.id, shard.epoch)
}

/// Waits for a turn.
pub async fn take(turn: Arc<Mutex<Turn>>) -> HeldTurn {
    let mut turn = turn.lock_owned().await;
    // One after the other: a write that gives up leaves the rest to the next one.
    while let Some(earlier) = turn.earlier.last().cloned() {
        drop(earlier.lock().await);
        turn.earlier.pop();
    }
    turn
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

    #[tokio::test]
    async fn a_new_map_with_the_same_shard_makes_no_write_wait_longer() {
        let mut turns = Turns::default();
        let first = turns.of(&map(1, 1), b"k");
        assert!(Arc::ptr_eq(&first, &turns.of(&map(2, 1), b"k")));
        let _first = take(first).await;
        let later = turns.of(&map(3, 2), b"k");
        assert!(take(later).now_or_never().is_none(), "the shard has another range");
    }

    #[tokio::test]
    async fn a_write_waits_for_those_of_every_older_map() {
        let mut turns = Turns::default();
        let mut turn = |epoch, shard| turns.of(&map(epoch, shard), b"k");
        let first = take(turn(1, 1)).await;
        // It gives up, and leaves its place to the next one.
        assert!(take(turn(2, 2)).now_or_never().is_none());
        let mut second = Box::pin(take(turn(2, 2)));
        assert!(second.as_mut().now_or_never().is_none());
        let mut third = Box::pin(take(turn(3, 1)));
        assert!(third.as_mut().now_or_never().is_none());
        drop(first);
        assert!(third.as_mut().now_or_never().is_none(), "the second is before it");
        let second = second.now_or_never().expect("its turn");
        assert!(third.as_mut().now_or_never().is_none());
        drop(second);
        drop(third.now_or_never().expect("its turn"));
        assert!(take(turn(4, 5)).now_or_never().is_some(), "no write is before it");
    }
}
