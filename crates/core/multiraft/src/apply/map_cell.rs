//! The cell that holds the newest cluster map of this node.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use parking_lot::Mutex;
use quorate_state_machine::Map;
use tokio::sync::{Notify, watch};

/// The number of previous maps kept for computing differences.
const EARLIER_MAX: usize = 8;

/// The newest cluster map that this node knows. Readers never wait; a newer map wakes watchers.
#[derive(Clone, Debug)]
pub struct MapCell {
    sender: Arc<watch::Sender<Option<Arc<Map>>>>,
    stored: watch::Sender<Option<Arc<Map>>>,
    newer: Arc<Notify>,
    earlier: Arc<Mutex<VecDeque<Arc<Map>>>>,
    own_run: Arc<AtomicU64>,
}

impl Default for MapCell {
    fn default() -> Self {
        Self {
            sender: Arc::new(watch::Sender::new(None)),
            stored: watch::Sender::new(None),
            newer: Arc::default(),
            earlier: Arc::default(),
            own_run: Arc::default(),
        }
    }
}

impl MapCell {
    /// The newest map; `None` until the cluster has one.
    #[must_use]
    pub fn get(&self) -> Option<Arc<Map>> {
        self.sender.borrow().clone()
    }

    /// The epoch of the newest map; 0 while there is none.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.sender.borrow().as_ref().map_or(0, |map| map.epoch())
    }

    /// The history mark of the newest map; 0 if it has none.
    #[must_use]
    pub fn history_mark(&self) -> u64 {
        self.sender.borrow().as_ref().map_or(0, |map| map.proto().history_mark())
    }

    /// The first mark of the run that this node last proposed since its start, or 0.
    #[must_use]
    pub fn own_run(&self) -> &AtomicU64 {
        &self.own_run
    }

    /// Stores the map if it is newer than the one held; returns whether it was.
    pub fn offer(&self, map: Map) -> bool {
        self.sender.send_if_modified(|current| {
            let newer = current.as_ref().is_none_or(|current| current.epoch() < map.epoch());
            if newer {
                let mut earlier = self.earlier.lock();
                if earlier.len() == EARLIER_MAX {
                    earlier.pop_front();
                }
                earlier.extend(current.replace(Arc::new(map)));
            }
            newer
        })
    }

    /// The newest map that is known to be durable on this node.
    #[must_use]
    pub fn stored(&self) -> Option<Arc<Map>> {
        self.stored.borrow().clone()
    }

    /// Subscribes to the durable map.
    #[must_use]
    pub fn watch_stored(&self) -> watch::Receiver<Option<Arc<Map>>> {
        self.stored.subscribe()
    }

    /// Reports that `map` is durable on this node.
    pub fn set_stored(&self, map: Arc<Map>) {
        self.stored.send_replace(Some(map));
    }

    /// Waits until the durable map is past the creation of a keyspace, so that the node can still
    /// serve it after a restart without the meta group.
    pub async fn wait_until_stored(&self, keyspace: u32) {
        let epoch = self.epoch();
        let is_past = |map: &Arc<Map>| {
            let shards = || map.proto().shards_in(keyspace);
            map.epoch() >= epoch
                || !shards().is_empty() && !shards().iter().any(|shard| shard.is_creating())
        };
        // `self` keeps the channel open.
        let _ = self.stored.subscribe().wait_for(|map| map.as_ref().is_some_and(is_past)).await;
    }

    /// Returns a recently replaced map by its epoch.
    #[must_use]
    pub fn earlier(&self, epoch: u64) -> Option<Arc<Map>> {
        self.earlier.lock().iter().find(|map| map.epoch() == epoch).cloned()
    }

    /// Reports an epoch seen in a request. A newer one wakes [`Self::newer_epoch_observed`].
    pub fn observe_epoch(&self, epoch: u64) {
        if epoch > self.epoch() {
            self.newer.notify_one();
        }
    }

    /// Waits until a newer epoch is reported.
    pub async fn newer_epoch_observed(&self) {
        self.newer.notified().await;
    }

    /// Subscribes to map updates.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Option<Arc<Map>>> {
        self.sender.subscribe()
    }
}
