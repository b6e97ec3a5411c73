//! A watcher for the node's own use.

use std::sync::Arc;

use quorate_admission::Permit;
use quorate_proto::etcdserverpb::Event;
use quorate_proto::raft::v1::EtcdState;
use quorate_proto::span::KeyRange;
use quorate_proto::v1::Failure;

use super::cursors::Work;
use super::feed::{Subscription, Watches};
use crate::ongoing::LongCall;

/// Follows some keys in the listener's feed. It counts as one watcher.
pub(crate) struct KeyWatch {
    watches: Arc<Watches>,
    _slot: Permit,
    subscription: Option<Subscription>,
}

impl KeyWatch {
    pub fn reserve(watches: &Arc<Watches>, long_call: &LongCall) -> Result<Self, Failure> {
        let _slot = watches.reserve(&long_call.node_ctx, long_call.context.principal)?;
        Ok(Self { watches: watches.clone(), _slot, subscription: None })
    }

    /// Follows only these ranges from now on, after the state that was `read`.
    pub fn follow(&mut self, long_call: &LongCall, ranges: &[KeyRange], read: &EtcdState) {
        let LongCall { keyspace, node_ctx, id, .. } = long_call;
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
