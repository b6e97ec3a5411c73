//! The state that the requests and background tasks of this crate share.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::RwLock;
use quorate_admission::Budget;
use quorate_crdt::replica::Phase;
use quorate_raft::GroupId;
use quorate_router::node_context::NodeContext;
use tokio::runtime::Handle;

use crate::outbox::Outboxes;
use crate::writer::{Host, Writer};

/// The most exports that a node serves or forwards at once.
pub(crate) const EXPORTS_MAX: usize = 8;

pub(crate) struct EventualContext {
    pub node_ctx: Arc<NodeContext>,
    pub host: Arc<Host>,
    pub outboxes: Outboxes,
    pub exports: Budget,
    /// The runtime that serves clients.
    pub runtime: Handle,
    /// One writer for every journal on disk, by shard and id.
    writers: RwLock<BTreeMap<(GroupId, u64), Arc<Writer>>>,
}

impl EventualContext {
    pub fn new(host: Host) -> Self {
        Self {
            node_ctx: host.node_ctx.clone(),
            host: Arc::new(host),
            outboxes: Outboxes::default(),
            exports: Budget::new(EXPORTS_MAX as u64),
            runtime: Handle::current(),
            writers: RwLock::default(),
        }
    }

    /// Returns the local writer of a shard, if it can serve clients.
    pub fn writer(&self, shard: GroupId) -> Option<Arc<Writer>> {
        let local = self.node_ctx.engine.shards().get(shard)?;
        let writer = self.find(shard, local.replica.id.0).filter(|_| local.is_restored())?;
        if writer.replica.phase() == Phase::Opening {
            writer.observe(&local);
        }
        (writer.replica.phase() == Phase::Open && !writer.is_stopped()).then_some(writer)
    }

    /// Returns a writer in any phase.
    pub fn find(&self, shard: GroupId, id: u64) -> Option<Arc<Writer>> {
        self.writers.read().get(&(shard, id)).cloned()
    }

    pub fn writers(&self) -> Vec<Arc<Writer>> {
        self.writers.read().values().cloned().collect()
    }

    pub fn insert(&self, writer: Arc<Writer>) {
        self.writers.write().insert((writer.shard, writer.id), writer);
    }

    pub fn remove(&self, writer: &Writer) {
        self.writers.write().remove(&(writer.shard, writer.id));
    }
}
