//! Collects items for a shard, so that they share one RPC or log entry.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_proto::v1::{Failure, Reason};
use quorate_raft::GroupId;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The size above which a batch takes no further items. It is well below that of a log entry.
const BATCH_BYTES_MAX: usize = 512 << 10;

/// Items, and the callers that await their common result.
pub(crate) struct Batch<T> {
    pub items: Vec<T>,
    pub replies: Replies,
    bytes: usize,
    opened: Instant,
}

/// The callers that await the result of a batch.
pub(crate) struct Replies(Vec<oneshot::Sender<Result<(), Failure>>>);

impl Replies {
    pub fn send(self, result: &Result<(), Failure>) {
        for reply in self.0 {
            // The caller may have given up.
            let _ = reply.send(result.clone());
        }
    }
}

/// The pending result of a batch.
pub(crate) struct Completion(oneshot::Receiver<Result<(), Failure>>);

impl Completion {
    pub async fn wait(self) -> Result<(), Failure> {
        self.0.await.unwrap_or_else(|_| Err(Failure::of(Reason::NoLeader, "the node is stopping")))
    }
}

/// What the caller of [`Batches::add`] has to do.
pub(crate) struct Added<T> {
    /// The previous batch, if it had no room. Submit it now.
    pub full: Option<Batch<T>>,
    /// Whether the items opened a batch. Arrange for it to be taken.
    pub is_first: bool,
    pub completion: Completion,
}

/// The open batch of each shard.
pub(crate) struct Batches<T>(Mutex<BTreeMap<GroupId, Batch<T>>>);

impl<T> Batches<T> {
    pub fn new() -> Self {
        Self(Mutex::default())
    }

    pub fn add(
        &self,
        shard: GroupId,
        items: impl IntoIterator<Item = T>,
        bytes: usize,
    ) -> Added<T> {
        let mut open = self.0.lock();
        let used = open.get(&shard).map(|batch| batch.bytes);
        let full =
            used.filter(|used| used + bytes > BATCH_BYTES_MAX).and_then(|_| open.remove(&shard));
        let empty = || Batch {
            items: Vec::new(),
            replies: Replies(Vec::new()),
            bytes: 0,
            opened: Instant::now(),
        };
        let batch = open.entry(shard).or_insert_with(empty);
        let (reply, result) = oneshot::channel();
        batch.items.extend(items);
        batch.replies.0.push(reply);
        batch.bytes += bytes;
        Added { is_first: used.is_none() || full.is_some(), full, completion: Completion(result) }
    }

    pub fn take(&self, shard: GroupId) -> Option<Batch<T>> {
        self.0.lock().remove(&shard)
    }

    pub fn take_if_older(&self, shard: GroupId, age: Duration) -> Option<Batch<T>> {
        let mut open = self.0.lock();
        if open.get(&shard)?.opened.elapsed() >= age { open.remove(&shard) } else { None }
    }

    /// Returns the shards that have an open batch.
    pub fn shards(&self) -> Vec<GroupId> {
        self.0.lock().keys().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_item_that_does_not_fit_starts_a_new_batch() {
        let batches = Batches::new();
        assert!(batches.add(GroupId(1), ['a'], 1).is_first);
        assert!(batches.add(GroupId(1), ['b'], BATCH_BYTES_MAX - 1).full.is_none());
        assert_eq!(
            batches.add(GroupId(1), ['c'], 4 * BATCH_BYTES_MAX).full.unwrap().items,
            ['a', 'b']
        );
        assert_eq!(batches.add(GroupId(1), ['d'], 1).full.unwrap().items, ['c']);
        assert_eq!(batches.take(GroupId(1)).unwrap().items, ['d']);
        assert!(batches.shards().is_empty());
    }
}
