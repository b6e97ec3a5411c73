//! The peer transport: carries Raft messages and snapshots between nodes.
//!
//! A node opens up to three connections (*lanes*) to each peer, so bulk data cannot delay a vote:
//!
//! | lane | carries | under backpressure |
//! |---|---|---|
//! | control | heartbeats, votes, reads, all replies | keeps the latest per group, replicas, kind |
//! | bulk | appends, in order | bounded in bytes; drops are reported, and the Raft core probes |
//! | snapshot | one transfer at a time | paced by the receiver; a partial transfer is discarded |
//!
//! Only the control lane is always connected. The bulk lane is dialled for its first message or
//! probe, and then stays open. A snapshot has a connection for its duration.
//!
//! **Sending** never blocks or spawns a task. [`Transport::send_all`] queues messages in the peer's
//! outbox and wakes its connection once. When HTTP/2 has capacity, the connection takes the queued
//! messages as one frame. A peer that stops reading therefore costs only its outbox and one frame.
//!
//! **Gossip** travels in the frames of the control lane, and shares its authentication and fencing.
//!
//! **Handshake.** Each stream opens with a Hello. Both sides prove that they know the cluster
//! secret (`peer_auth`), and check the cluster id, node id, incarnation and wire versions. A
//! rejection is logged on both sides whenever its message changes, and the connection is retried
//! slowly. Forwarded requests are authenticated separately (`forward_auth`).
//!
//! **Fencing.** Only one process is accepted per peer (`fence`), and none whose data directory was
//! rolled back (`peer_marks`). Nodes tell each other which processes they are connected to, so that
//! a clone is also rejected during a partition (`liveness`). A node learns from its peers' answers
//! whether it is still accepted itself (`answer`).
//!
//! **Failure detection.** Receivers acknowledge frames a few times per second. A peer that
//! acknowledges none for five seconds is disconnected and redialled; HTTP/2 pings detect dead
//! connections. A bulk frame gets more time for its size, and the bulk lane and snapshots end when
//! the control link fails. Possible losses on the bulk lane are reported through
//! [`Inbound::bulk_dropped`]. In a large cluster, these times are up to five times as long
//! (`pace`). The acknowledgements also show whether a link is slow (`lateness`).
//!
//! The caller supplies the node's identity, storage and message handlers. This crate reads no files
//! and does not know the cluster map.

mod admission;
mod announce;
mod answer;
mod ask;
mod config;
mod convert;
pub mod dial;
mod fence;
mod forward_auth;
mod handshake;
mod hello;
mod inbound;
mod lateness;
mod link;
mod liveness;
mod outbox;
mod pace;
mod peer;
mod peer_auth;
mod peer_marks;
mod roster;
mod service;
mod snapshot;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI32, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use quorate_raft::{Envelope, GroupId, NodeId, ReplicaId};
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataMap;
use tracing::error;

use quorate_proto::ids::Incarnation;
use quorate_proto::raft::v1::{AskRequest, AskResponse, Departure, GossipMessage};

pub use ask::ask;
pub use config::{LocalNode, PeerTarget, PeerTargets, TransportConfig};
pub use forward_auth::FORWARD_PROOF_HEADER;
pub use handshake::OnAuthenticated;
pub use hello::{PeerHello, WIRE_VERSION_MAX, WIRE_VERSION_MIN};
pub use inbound::Inbound;
pub use peer::Answer;
pub use peer_auth::PeerCredentials;
pub use peer_marks::{
    PeerMark, PeerMarkMap, PeerMarkStore, SAVE_INTERVAL, StartId, StoredPeerMarks,
};
pub use service::PeerService;
pub use snapshot::sender::SnapshotPermit;
pub use snapshot::{
    CHUNK_BYTES_MAX, CopyPace, SnapshotError, SnapshotHeader, SnapshotSink, SnapshotSource,
};

use pace::Pace;
use peer::Peer;
use peer_marks::PeerMarks;
use roster::Roster;

/// The largest message that is decoded, in bytes. It also limits one entry plus its framing.
pub const PEER_MESSAGE_BYTES_MAX: usize = 4 * 1024 * 1024;

/// How long [`Transport::report`] waits for the peers' acknowledgements.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// A control link whose acknowledgement is this late counts as silent, long before it is closed.
const SILENT_AFTER: Duration = Duration::from_secs(1);

/// The connection that carries a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LinkKind {
    /// Small messages, unordered.
    Control,
    /// Appends and snapshot announcements, in the order sent.
    Bulk,
}

impl LinkKind {
    /// The name shown to operators.
    #[must_use]
    fn name(self) -> &'static str {
        match self {
            Self::Control => "control",
            Self::Bulk => "bulk",
        }
    }
}

/// The state of this node's connections to a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerView {
    /// The peer.
    pub node: NodeId,
    /// Whether the control connection is established.
    pub connected: bool,
    /// The address that is dialled.
    pub address: String,
    /// Why the peer is not connected. Empty while it is.
    pub detail: String,
    /// The time since anything was received from the peer, if anything ever was.
    pub silent_for: Option<Duration>,
    /// Whether the peer has opened a control stream to this process.
    pub has_connected_here: bool,
    /// The shutdown stage that the peer has reported.
    pub departure: Departure,
    /// Bytes in its bulk outbox.
    pub bulk_queue_bytes: usize,
    /// Messages handed to its connections since the start.
    pub messages_sent: u64,
    /// Frames handed to its connections since the start.
    pub frames_sent: u64,
    /// Bulk messages dropped since the start, because the outbox was full or the peer was not
    /// connected.
    pub bulk_dropped: u64,
}

/// Handles `Ask` requests for a node's identity, before and after bootstrap.
pub trait AskHandler: Send + Sync + 'static {
    /// Returns the local node id.
    fn node(&self) -> NodeId;

    /// Responds with the node's current state.
    fn respond(&self, request: AskRequest) -> BoxFuture<'_, AskResponse>;
}

/// State shared by all of a node's connections.
struct TransportState {
    config: TransportConfig,
    local: LocalNode,
    /// Identifies this process among all that ever run on the data directory.
    start: StartId,
    created_at: Instant,
    inbound: Arc<dyn Inbound>,
    peers: ArcSwap<BTreeMap<NodeId, Arc<Peer>>>,
    /// Serialises [`Transport::set_peers`].
    changing: Mutex<()>,
    map_epoch: AtomicU64,
    /// The feature level that a peer needs to read what the cluster writes.
    cluster_version: AtomicU32,
    /// The [`Departure`] of this node.
    departure: AtomicI32,
    peer_marks: Arc<PeerMarks>,
    /// Notified when the list of live processes changes.
    announce: Arc<Notify>,
    /// Notified when an [`Answer`] changes.
    answered: watch::Sender<()>,
    /// The latest list of live processes.
    roster: Mutex<Option<Arc<Roster>>>,
    /// The permits to dial a control link.
    dials: Semaphore,
    /// Why this node is fenced, if it is.
    fenced: OnceLock<String>,
    stop: CancellationToken,
    runtime: Handle,
}

impl TransportState {
    fn peer(&self, node: NodeId) -> Option<Arc<Peer>> {
        self.peers.load().get(&node).cloned()
    }

    fn pace(&self) -> Pace {
        Pace::of_peers(self.peers.load().len())
    }

    /// Stops the transport because a peer has shown that this node's data was rolled back.
    fn fence(&self, reason: &str) {
        if self.fenced.set(reason.to_owned()).is_ok() {
            error!(why = reason, "transport: ended");
            self.stop.cancel();
            self.inbound.rolled_back(reason);
        }
    }
}

impl Drop for TransportState {
    fn drop(&mut self) {
        self.peer_marks.begin_close();
    }
}

/// The connections of one node. Cheap to clone; [`Transport::stop`] closes them all.
#[derive(Clone)]
pub struct Transport {
    shared: Arc<TransportState>,
}

impl std::fmt::Debug for Transport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Transport").field("local", &self.shared.local).finish_non_exhaustive()
    }
}

impl Transport {
    /// Starts dialling `peers` on the current tokio runtime. Incoming streams are served once the
    /// transport is passed to [`PeerService::attach`].
    ///
    /// # Errors
    /// A thread cannot be spawned.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub fn start(
        config: TransportConfig,
        local: LocalNode,
        peers: &PeerTargets,
        stored: StoredPeerMarks,
        inbound: Arc<dyn Inbound>,
    ) -> Result<Self, String> {
        let cluster_version = config.cluster_version.into();
        let shared = Arc::new(TransportState {
            config,
            local,
            start: StartId::random(),
            created_at: Instant::now(),
            inbound,
            peers: ArcSwap::default(),
            changing: Mutex::new(()),
            map_epoch: AtomicU64::new(0),
            cluster_version,
            departure: AtomicI32::default(),
            peer_marks: PeerMarks::start(stored)?,
            announce: Arc::default(),
            answered: watch::Sender::default(),
            roster: Mutex::default(),
            dials: Semaphore::new(link::DIALS_MAX),
            fenced: OnceLock::new(),
            stop: CancellationToken::new(),
            runtime: Handle::current(),
        });
        let (stop, announcer) = (shared.stop.clone(), Arc::clone(&shared));
        shared.runtime.spawn(async move {
            stop.run_until_cancelled(announcer.announce_to_peers()).await;
        });
        let transport = Self { shared };
        transport.set_peers(peers);
        Ok(transport)
    }

    /// Replaces the set of peers, dialling new ones and dropping missing ones. A changed address
    /// takes effect at the next reconnect. A changed incarnation counts as a new peer.
    pub fn set_peers(&self, targets: &PeerTargets) {
        let shared = &self.shared;
        let changing = shared.changing.lock();
        let mut peers = BTreeMap::clone(&shared.peers.load());
        let mut gone = Vec::new();
        peers.retain(|node, peer| {
            let stays =
                targets.get(node).is_some_and(|it| it.incarnation == peer.target().incarnation);
            if !stays {
                peer.stop();
                gone.push(*node);
            }
            stays
        });
        let mut new = Vec::new();
        for (&node, target) in targets.iter().filter(|(node, _)| **node != shared.local.node) {
            match peers.get(&node) {
                Some(peer) => peer.set_target(target),
                None => {
                    let peer = Arc::new(Peer::new(node, target.clone(), shared));
                    peers.insert(node, Arc::clone(&peer));
                    new.push(peer);
                }
            }
        }
        shared.peers.store(Arc::new(peers));
        drop(changing);
        shared.answered.send_replace(());
        for node in gone {
            shared.inbound.peer_disconnected(node, "its data directory has left the cluster");
        }
        for peer in new {
            link::spawn(shared, &peer);
        }
    }

    /// Sets the map epoch to report in later Hellos, and the cluster version, which is the lowest
    /// feature level accepted from peers. Call it after [`Self::set_peers`], because a refusal
    /// cites the epoch as that of the peers.
    pub fn set_map(&self, map_epoch: u64, cluster_version: u32) {
        self.shared.map_epoch.store(map_epoch, Ordering::Release);
        self.shared.cluster_version.store(cluster_version, Ordering::Relaxed);
    }

    /// Has a peer looked for at `address` when its last known address fails, provided that it has
    /// this incarnation.
    pub fn suggest_address(&self, node: NodeId, incarnation: Incarnation, address: &str) {
        if let Some(peer) = self.shared.peer(node) {
            peer.suggest_address(incarnation, address);
        }
    }

    /// Suggests the addresses that peers report of each other. Two nodes that have both moved may
    /// know of each other only through a third.
    pub fn suggest_reported_addresses(&self) {
        for peer in self.shared.peers.load().values() {
            let reported = peer.fence.borrow().reports.newest(Instant::now()).cloned();
            if let Some(process) = reported {
                peer.suggest_address(process.incarnation, &process.address);
            }
        }
    }

    /// Announces this node's shutdown stage to all peers immediately.
    pub fn announce_shutdown(&self, departure: Departure) {
        self.shared.departure.store(departure.into(), Ordering::Relaxed);
        self.shared.peers.load().values().for_each(|peer| peer.request_announcement());
    }

    /// Returns whether the control link to a peer is up.
    pub fn is_connected(&self, node: NodeId) -> bool {
        self.shared.peer(node).is_some_and(|peer| peer.state.lock().connected)
    }

    /// Returns whether the control link to a peer is up, and its frames are acknowledged in time.
    pub fn is_responding(&self, node: NodeId) -> bool {
        let waited = self.shared.peer(node).and_then(|peer| peer.control.silent_for());
        self.is_connected(node)
            && waited.is_none_or(|waited| waited < self.shared.pace().stretch(SILENT_AFTER))
    }

    /// Returns whether a peer has announced its shutdown and has not restarted since.
    pub fn is_shutting_down(&self, node: NodeId) -> bool {
        let peer = self.shared.peer(node);
        peer.is_some_and(|peer| peer.state.lock().departure != Departure::Unspecified)
    }

    /// Sends one message without blocking. A message to an unknown node is dropped, and reported if
    /// it is a bulk message.
    pub fn send(&self, to: NodeId, envelope: Envelope) {
        self.send_all([(to, envelope)]);
    }

    /// Sends a batch of messages, waking each peer's connections once.
    pub fn send_all(&self, messages: impl IntoIterator<Item = (NodeId, Envelope)>) {
        let peers = self.shared.peers.load();
        let mut dropped: Vec<(GroupId, ReplicaId)> = Vec::new();
        for (node, envelope) in messages {
            let to = (envelope.group, envelope.to.id);
            let bulk = envelope.message.is_bulk();
            let taken = match peers.get(&node) {
                Some(peer) => peer.put(envelope),
                None => false,
            };
            if bulk && !taken {
                dropped.push(to);
            }
        }
        for peer in peers.values() {
            peer.wake();
        }
        dropped.sort_unstable();
        dropped.dedup();
        for (group, to) in dropped {
            self.shared.inbound.bulk_dropped(group, to);
        }
    }

    /// Sends a gossip message without blocking. Returns `false` if it was dropped, because the peer
    /// is not connected or not reading.
    pub fn send_gossip(&self, to: NodeId, message: GossipMessage) -> bool {
        self.shared.peer(to).is_some_and(|peer| peer.control.send_gossip(message))
    }

    /// Waits for the permit to send a snapshot to a peer, of which each peer has one. Pin the state
    /// to transfer only after this returns.
    ///
    /// # Errors
    /// The node is not a peer.
    pub async fn snapshot_permit(&self, to: NodeId) -> Result<SnapshotPermit, SnapshotError> {
        snapshot::sender::acquire_permit(&self.shared, to).await
    }

    /// Adds the authentication header to a request that is forwarded to `node`. Returns `false` if
    /// this node has never been connected to `node`, which would then reject the request.
    pub fn sign_forwarded(&self, node: NodeId, metadata: &mut MetadataMap) -> bool {
        let shared = &self.shared;
        let proof = shared.peer(node).and_then(|peer| peer.forward_proof(&shared.local));
        proof.is_some_and(|proof| {
            metadata.insert(FORWARD_PROOF_HEADER, proof);
            true
        })
    }

    /// Returns the connection state of one peer.
    pub fn peer(&self, node: NodeId) -> Option<PeerView> {
        self.shared.peer(node).map(|peer| peer.view())
    }

    /// Returns the connection state of every peer.
    pub fn peers(&self) -> Vec<PeerView> {
        self.shared.peers.load().values().map(|peer| peer.view()).collect()
    }

    /// Persists the peers' marks for the last time, blocking on the disk. No connection is
    /// accepted afterwards.
    pub fn close_marks(&self) {
        self.shared.peer_marks.close();
    }

    /// Reports the final durable log position to the connected peers, waits up to a second for
    /// their acknowledgements, and closes all connections.
    pub async fn finish(&self) {
        self.report().await;
        self.stop();
    }

    /// Sends an announcement to each connected peer, and waits up to a second for the
    /// acknowledgements.
    pub async fn report(&self) {
        let peers = self.shared.peers.load_full();
        peers.values().for_each(|peer| peer.request_announcement());
        let read = futures::future::join_all(peers.values().map(|peer| peer.control.flushed()));
        // A peer that does not acknowledge is treated as disconnected.
        let _ = tokio::time::timeout(REPORT_TIMEOUT, read).await;
    }

    /// Closes all connections and drops unsent messages.
    pub fn stop(&self) {
        self.shared.stop.cancel();
    }
}
