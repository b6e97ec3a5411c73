//! A watcher for the node's own use.

use std::sync::Arc;

use quorate_proto::etcd::KeyRange;
use quorate_proto::etcdserverpb::Event;
use quorate_proto::raft::v1::EtcdState;
use quorate_proto::v1::Failure;

use super::cursors::Work;
use super::feed::{Subscription, WatcherSlot, Watches};
use crate::ongoing::Steps;

/// Follows some keys in the listener's feed. It counts as one watcher.
pub(crate) struct KeyWatch {
    watches: Arc<Watches>,
    _slot: WatcherSlot,
    subscription: Option<Subscription>,
}

impl KeyWatch {
    pub fn reserve(watches: &Arc<Watches>, steps: &Steps) -> Result<Self, Failure> {
        let _slot = watches.reserve(&steps.node_ctx, steps.context.principal)?;
        Ok(Self { watches: watches.clone(), _slot, subscription: None })
    }

    /// Follows only these ranges from now on, after the state that was `read`.
    pub fn follow(&mut self, steps: &Steps, ranges: &[KeyRange], read: &EtcdState) {
        let Steps { keyspace, node_ctx, id, .. } = steps;
        let subscription = self.watches.subscribe(keyspace, node_ctx.clone(), *id, read);
        (0..).zip(ranges).for_each(|(id, keys)| subscription.add(id, keys, 0, read));
        self.subscription = Some(subscription);
    }

    /// Waits for events, whose values may be deferred. Returns `None` if the feed does not have
    /// them all; read the keys again, and [follow](Self::follow) them from there.
    pub async fn next(&self) -> Result<Option<Vec<Event>>, Failure> {
        let Some(subscription) = &self.subscription else { return Ok(None) };
        loop {
            subscription.changed().await;
            subscription.check()?;
            let Work { deliveries, behind: None, .. } = subscription.take(false) else {
                return Ok(None);
            };
            if !deliveries.is_empty() {
                let events = deliveries.iter().flat_map(|delivery| &delivery.events);
                return Ok(Some(events.map(|event| event.decode(false)).collect()));
            }
        }
    }
}
