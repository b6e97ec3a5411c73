//! Tells the sender for each node which writers may have something for it.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::writer::Writer;

/// The ids of a local writer and of the writer that it sends to.
pub(crate) type Pair = (u64, u64);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Urgency {
    /// The updates may wait for others, to share a request.
    Batched,
    /// A client is waiting.
    Immediate,
}

#[derive(Default)]
pub(crate) struct Outbox {
    pub scheduled: Mutex<BTreeMap<Pair, Arc<Writer>>>,
    pub wake: Notify,
    /// Ends the sender's pause between two requests.
    pub hurry: Notify,
}

#[derive(Default)]
pub(crate) struct Outboxes {
    pub by_node: Mutex<BTreeMap<u64, Arc<Outbox>>>,
    pub added: Notify,
}

impl Outboxes {
    /// Has the writer's updates sent to all its peers.
    pub fn schedule(&self, writer: &Arc<Writer>, urgency: Urgency) {
        for (peer, node) in writer.peers() {
            let outbox = self.of(node);
            outbox.scheduled.lock().insert((writer.id, peer), writer.clone());
            outbox.wake.notify_one();
            if urgency == Urgency::Immediate {
                outbox.hurry.notify_one();
            }
        }
    }

    fn of(&self, node: u64) -> Arc<Outbox> {
        let create = || {
            self.added.notify_one();
            Arc::default()
        };
        self.by_node.lock().entry(node).or_insert_with(create).clone()
    }
}
