//! A writer: the journal of one replica, connected to the disk and to the replica's rows.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use quorate_crdt::Update;
use quorate_crdt::replica::{Identity, Phase, Position, Replica};
use quorate_multiraft::ReplicaHandle;
use quorate_proto::ids::Incarnation;
use quorate_raft::{GroupId, Index, ReplicaId};
use quorate_router::node_context::NodeContext;
use quorate_storage::journal::{Journal, RecoveredJournal};
use quorate_storage::{DiskLevel, ReplicaKey};
use tokio::sync::futures::Notified;
use tokio::sync::{Notify, oneshot};

use crate::budget::Budget;
use crate::metrics::EventualMetrics;

/// What all writers of a node share.
pub(crate) struct Host {
    pub node_ctx: Arc<NodeContext>,
    pub incarnation: Incarnation,
    pub journal: Journal,
    pub budget: Budget,
    pub metrics: Arc<EventualMetrics>,
}

impl Host {
    pub fn now_ms(&self) -> u64 {
        self.node_ctx.clock.unix_millis()
    }
}

pub(crate) struct Writer {
    pub shard: GroupId,
    /// The id of the replica, which the writer may outlive.
    pub id: u64,
    pub replica: Replica,
    pub host: Arc<Host>,
    /// Whether only a prefix of the journal was recovered.
    pub is_damaged: bool,
    /// Held while an update reads rows, so that the next one waits without blocking its thread.
    pub write_lock: Arc<tokio::sync::Mutex<()>>,
    /// The bytes counted in the budget.
    charged: Mutex<u64>,
    is_stopped: AtomicBool,
    changes: Notify,
    /// Separate from `changes`, so that a sync of many updates wakes each request only once.
    sync_waiters: Mutex<BTreeMap<Position, Vec<oneshot::Sender<()>>>>,
}

impl Writer {
    pub fn new(host: Arc<Host>, (group, id): ReplicaKey, journal: RecoveredJournal) -> Arc<Self> {
        let count = journal.records.len();
        let updates = journal.records.into_iter().map_while(|record| Update::decode(record).ok());
        let updates: Vec<_> = updates.collect();
        let identity = Identity {
            writer: id.0,
            node: host.node_ctx.node.0,
            incarnation: host.incarnation,
            nonce: rand::random(),
        };
        let writer = Self {
            shard: group,
            id: id.0,
            is_damaged: journal.is_damaged || updates.len() < count,
            replica: Replica::recover(identity, updates, host.now_ms()),
            host,
            write_lock: Arc::default(),
            charged: Mutex::new(0),
            is_stopped: AtomicBool::new(false),
            changes: Notify::new(),
            sync_waiters: Mutex::default(),
        };
        if writer.is_damaged {
            writer.replica.hand_over(true);
            writer.damage_replica("its journal is damaged");
        }
        writer.recharge();
        Arc::new(writer)
    }

    pub fn key(&self) -> ReplicaKey {
        (self.shard, ReplicaId(self.id))
    }

    /// Returns the Raft replica in any state. Its successor cannot start while the handle is held.
    pub fn raft_replica(&self) -> Option<Arc<ReplicaHandle>> {
        let shard = self.host.node_ctx.engine.shards().get(self.shard)?;
        (shard.replica.id.0 == self.id).then_some(shard)
    }

    /// Returns the Raft replica, if its rows may be read.
    pub fn local_shard(&self) -> Option<Arc<ReplicaHandle>> {
        self.raft_replica().filter(|shard| shard.is_restored())
    }

    /// Has the Raft replica rebuilt, if it is still here.
    pub fn damage_replica(&self, reason: &str) {
        if let Some(shard) = self.raft_replica() {
            shard.set_damaged(reason);
        }
    }

    /// Returns whether this replica leads a shard that is not being dropped.
    pub fn leads(&self) -> bool {
        self.local_shard().is_some_and(|it| it.leadership().is_leader && it.seal().is_none())
    }

    /// Passes the applied state to the protocol, and returns its index.
    pub fn observe(&self, shard: &ReplicaHandle) -> Index {
        let watermark = shard.watermark();
        self.replica.observe(watermark.index, &watermark.crdt.unwrap_or_default());
        Index(watermark.index)
    }

    /// Returns the node of each writer that should receive this journal's updates.
    pub fn peers(&self) -> BTreeMap<u64, u64> {
        let mut peers = BTreeMap::new();
        if self.is_stopped() {
            return peers;
        }
        if self.replica.phase() == Phase::Open && self.local_shard().is_some() {
            peers.extend(self.replica.ledger().writers.iter().map(|(id, it)| (*id, it.node)));
        } else if let Some(map) = self.host.node_ctx.map.get() {
            // Without rows, the list of writers is unknown or outdated.
            let replicas = map.proto().replicas_of(self.shard.0).iter().filter(|it| !it.is_lost());
            peers.extend(replicas.map(|it| (it.replica_id, it.node_id)));
        }
        peers.remove(&self.id);
        peers
    }

    /// Returns how many bytes of updates to accept from a peer.
    pub fn room(&self) -> u64 {
        let Host { node_ctx, budget, .. } = &*self.host;
        if node_ctx.disk.level() == DiskLevel::Critical || self.local_shard().is_none() {
            0
        } else if self.leads() {
            budget.leader_room(self.bytes())
        } else {
            budget.free()
        }
    }

    pub fn bytes(&self) -> u64 {
        *self.charged.lock()
    }

    /// Starts writing the staged updates to disk.
    pub fn flush(self: &Arc<Self>) {
        self.replica.flush(|records, end| {
            let writer = self.clone();
            self.host.journal.append(self.key(), records, move || writer.synced(end));
        });
        self.recharge();
    }

    fn synced(&self, end: Position) {
        self.replica.synced(end);
        for (_, waiters) in self.sync_waiters.lock().extract_if(..=end, |_, _| true) {
            for waiter in waiters {
                // The request may have been cancelled.
                let _ = waiter.send(());
            }
        }
        self.notify();
    }

    /// Drops the updates that neither this replica nor its peers need any longer.
    pub fn collect(&self) {
        let count = self.replica.collect(self.host.budget.retention());
        if count > 0 {
            self.host.journal.collect(self.key(), count);
        }
        self.recharge();
    }

    fn recharge(&self) {
        let mut charged = self.charged.lock();
        let bytes = if self.is_stopped() { 0 } else { self.replica.status().bytes };
        self.host.budget.recharge(&mut charged, bytes);
    }

    /// Ends the writer, whose task then deletes the journal.
    pub fn stop(&self) {
        self.is_stopped.store(true, Ordering::Release);
        self.recharge();
        self.notify();
    }

    pub fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Acquire)
    }

    pub fn notify(&self) {
        self.changes.notify_waiters();
    }

    /// Completes at the first change after this call: a sync, an acknowledgement, an applied
    /// entry, a new leader or a new map.
    pub fn changed(&self) -> Notified<'_> {
        self.changes.notified()
    }

    /// Waits until `check` returns a value.
    pub async fn wait_for<T>(&self, mut check: impl FnMut(&Replica) -> Option<T>) -> T {
        loop {
            let changed = self.changed();
            if let Some(value) = check(&self.replica) {
                return value;
            }
            changed.await;
        }
    }

    pub async fn wait_until(&self, mut holds: impl FnMut(&Replica) -> bool) {
        self.wait_for(|replica| holds(replica).then_some(())).await;
    }

    pub async fn wait_synced(&self, position: Position) {
        let (waiter, synced) = oneshot::channel();
        {
            let mut waiters = self.sync_waiters.lock();
            if self.replica.is_synced(position) {
                return;
            }
            waiters.entry(position).or_default().push(waiter);
        }
        // `self` keeps the sender until the sync.
        let _ = synced.await;
    }

    /// Waits until the protocol has observed the entry at `index`.
    pub async fn wait_applied(&self, index: u64) {
        self.wait_until(|_| self.local_shard().is_some_and(|it| self.observe(&it).0 >= index))
            .await;
    }
}
