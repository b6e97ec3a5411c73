//! Per-peer state: the address, the outboxes and the accepted process.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_proto::ids::Incarnation;
use quorate_proto::raft::v1 as wire;
use quorate_raft::{Envelope, NodeId};
use tokio::sync::{Notify, Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tracing::info;

use super::fence::{INACTIVITY_TIMEOUT, ProcessFence};
use super::forward_auth::{self, ForwardProof};
use super::lateness::Distance;
use super::outbox::{FifoQueue, LatestQueue, Outbox};
use super::pace::Pace;
use super::peer_marks::StartId;
use super::{LocalNode, PeerTarget, PeerView, TransportState};

/// Another node.
pub(super) struct Peer {
    pub node: NodeId,
    /// The address to dial next, and the incarnation expected there.
    pub(super) target: watch::Sender<PeerTarget>,
    /// The last target passed to [`Peer::set_target`]. Only a change to it overrides an address
    /// that the peer has advertised since.
    configured: Mutex<PeerTarget>,
    /// The address to try when the target fails: where the peer was last sighted, or else its
    /// configured one.
    pub(super) seed: Mutex<Option<String>>,
    pub(super) control: Arc<Outbox<LatestQueue>>,
    pub(super) bulk: Arc<Outbox<FifoQueue>>,
    pub(super) state: Mutex<LinkState>,
    pub(super) answer: Mutex<Answer>,
    /// Whether the process at the end of the control link understands repeated lists.
    pub(super) accepts_repeats: AtomicBool,
    pub(super) paces: Mutex<Paces>,
    pub(super) distance: Mutex<Distance>,
    /// The connection of the control link, while that is established.
    pub(super) control_channel: Mutex<Option<Channel>>,
    pub(super) created_at: Instant,
    /// Milliseconds from `created_at` to the last activity, plus one; 0 if there was none.
    last_activity: AtomicU64,
    /// One outgoing snapshot at a time.
    pub snapshot_out: Arc<Semaphore>,
    /// One incoming snapshot at a time.
    pub snapshot_in: Arc<Semaphore>,
    /// Cancels the incoming stream of each lane, when a newer one replaces it.
    incoming: Mutex<[Option<CancellationToken>; 3]>,
    /// Which process is accepted as the peer.
    pub(super) fence: watch::Sender<ProcessFence>,
    /// Makes the control link dial immediately, because a connecting process awaits the result.
    pub(super) probe_now: Notify,
    /// Ends the bulk link and a snapshot transfer, whose own limits allow for a slow path.
    pub(super) control_lost: Notify,
    /// Triggers an announcement when this peer connects or disconnects.
    pub(super) announce: Arc<Notify>,
    /// The cached header for requests forwarded to the peer's current process.
    forward_proof: Mutex<Option<(StartId, ForwardProof)>>,
    pub(super) stop: CancellationToken,
}

/// A peer's latest answer to a Hello. It stands until the next, because silence proves nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The first attempt to connect has not ended.
    Awaited,
    /// No attempt has shown anything: for example, the peer is down or has another secret.
    Missing,
    /// The peer, whose map had this epoch, accepted this process.
    Accepted(u64),
    /// The peer's map of this epoch lacks this data directory.
    Excluded(u64),
    /// The peer accepts another process as this node.
    Duplicate,
    /// The peer refused without saying whether its map has this directory, as older versions do.
    Unexplained,
}

/// The pace stated in the last announcement of each direction.
pub(super) struct Paces {
    pub incoming: Pace,
    pub outgoing: Pace,
}

#[derive(Default)]
pub(super) struct LinkState {
    pub(super) connected: bool,
    /// Why the peer is not connected.
    pub(super) detail: String,
    /// The shutdown stage that the peer has reported.
    pub(super) departure: wire::Departure,
    /// `detail` was logged at info level, not yet as a warning.
    pub(super) logged_as_info: bool,
}

impl Peer {
    pub fn new(node: NodeId, target: PeerTarget, shared: &TransportState) -> Self {
        let config = &shared.config;
        let fence = ProcessFence::new(target.incarnation, &target.address, &shared.peer_marks);
        Self {
            node,
            fence,
            probe_now: Notify::new(),
            control_lost: Notify::new(),
            announce: Arc::clone(&shared.announce),
            configured: Mutex::new(target.clone()),
            seed: Mutex::new(config.seeds.get(&node).cloned()),
            target: watch::Sender::new(target),
            control: Arc::new(Outbox::new(usize::MAX, config.frame_bytes_max)),
            bulk: Arc::new(Outbox::new(config.bulk_queue_bytes, config.frame_bytes_max)),
            state: Mutex::new(LinkState {
                detail: "not yet dialled".into(),
                ..LinkState::default()
            }),
            answer: Mutex::new(Answer::Awaited),
            accepts_repeats: AtomicBool::new(false),
            paces: Mutex::new(Paces { incoming: Pace::FULL, outgoing: Pace::FULL }),
            distance: Mutex::default(),
            control_channel: Mutex::default(),
            created_at: Instant::now(),
            last_activity: AtomicU64::new(0),
            snapshot_out: Arc::new(Semaphore::new(1)),
            snapshot_in: Arc::new(Semaphore::new(1)),
            incoming: Mutex::default(),
            forward_proof: Mutex::default(),
            stop: shared.stop.child_token(),
        }
    }

    pub fn target(&self) -> PeerTarget {
        self.target.borrow().clone()
    }

    pub fn set_target(&self, target: &PeerTarget) {
        let mut configured = self.configured.lock();
        if *configured != *target {
            configured.clone_from(target);
            self.target.send_replace(target.clone());
        }
    }

    /// Uses the peer's advertised address from the next reconnect on. Otherwise a node that moved
    /// would be dialled at its old address forever.
    pub fn update_address(&self, address: &str) {
        self.target.send_if_modified(|target| {
            let changed = !address.is_empty() && target.address != address;
            if changed {
                let known = std::mem::replace(&mut target.address, address.to_owned());
                info!(peer = self.node.0, known, address, "peer: advertises a new address");
            }
            changed
        });
    }

    /// Records where a directory was sighted, if it is the peer's. The target stays, because the
    /// process there takes precedence over a clone.
    pub fn suggest_address(&self, incarnation: Incarnation, address: &str) {
        let is_elsewhere = {
            let target = self.target.borrow();
            target.incarnation == incarnation && target.address != address && !address.is_empty()
        };
        if is_elsewhere && self.seed.lock().replace(address.to_owned()).as_deref() != Some(address)
        {
            self.probe_now.notify_one();
        }
    }

    /// Cuts the redial delay short when the peer connects: it is up and knows this node.
    pub fn on_incoming_connection(&self) {
        if !self.state.lock().connected {
            self.target.send_modify(|_| ());
        }
    }

    /// Returns the header for requests forwarded to the last accepted process, if there is one.
    pub fn forward_proof(&self, local: &LocalNode) -> Option<ForwardProof> {
        let start = self.fence.borrow().last.as_ref()?.start;
        let mut known = self.forward_proof.lock();
        if let Some((_, proof)) = known.as_ref().filter(|(of, _)| *of == start) {
            return Some(proof.clone());
        }
        let proof = forward_auth::prove(&local.credentials, local.node, self.node, start)?;
        *known = Some((start, proof.clone()));
        Some(proof)
    }

    /// Closes all connections to and from this peer.
    pub fn stop(&self) {
        self.stop.cancel();
    }

    /// Queues a message on its lane. Returns `false` if it was dropped.
    pub fn put(&self, envelope: Envelope) -> bool {
        if envelope.message.is_bulk() {
            self.bulk.put(envelope)
        } else {
            self.control.put(envelope)
        }
    }

    pub fn wake(&self) {
        self.control.wake();
        self.bulk.wake();
    }

    /// Sends the peer an announcement, even if no message is queued.
    pub fn request_announcement(&self) {
        self.control.request_announcement();
    }

    /// Records that something was received from the peer.
    pub fn record_activity(&self) {
        self.last_activity
            .store(self.created_at.elapsed().as_millis() as u64 + 1, Ordering::Relaxed);
    }

    /// Returns the time since the last activity, or since the peer was added if there was none.
    pub fn silent_for(&self) -> Duration {
        let last_activity = self.last_activity.load(Ordering::Relaxed).saturating_sub(1);
        self.created_at.elapsed().saturating_sub(Duration::from_millis(last_activity))
    }

    /// Returns whether the peer has been silent for `limit`, extended for the pace. The slower
    /// direction counts, because it may be the only one that works.
    pub fn is_silent(&self, limit: Duration) -> bool {
        let paces = self.paces.lock();
        self.silent_for() >= paces.incoming.max(paces.outgoing).extend(limit)
    }

    /// Returns whether the peer may be at an address that this node has not learned.
    pub fn may_have_moved(&self) -> bool {
        self.last_activity.load(Ordering::Relaxed) == 0 || self.is_silent(INACTIVITY_TIMEOUT)
    }

    /// Returns whether the accepted process is connected or was recently active.
    pub fn is_responsive(&self) -> bool {
        !self.is_silent(INACTIVITY_TIMEOUT) || self.state.lock().connected
    }

    /// Closes all incoming streams.
    pub fn close_incoming(&self) {
        self.incoming.lock().iter().flatten().for_each(CancellationToken::cancel);
    }

    /// Closes the lane's incoming stream, and returns the cancellation token for its replacement.
    pub fn replace_incoming(&self, lane: wire::Lane) -> CancellationToken {
        let token = self.stop.child_token();
        let slot = match lane {
            wire::Lane::Control | wire::Lane::Unspecified => 0,
            wire::Lane::Bulk => 1,
            wire::Lane::Snapshot => 2,
        };
        if let Some(older) = self.incoming.lock()[slot].replace(token.clone()) {
            older.cancel();
        }
        token
    }

    pub fn view(&self) -> PeerView {
        let (control, bulk) = (self.control.counts(), self.bulk.counts());
        let has_connected_here = self.incoming.lock()[0].is_some();
        let state = self.state.lock();
        let last_activity = self.last_activity.load(Ordering::Relaxed);
        PeerView {
            node: self.node,
            connected: state.connected,
            address: self.target().address,
            detail: if state.connected { String::new() } else { state.detail.clone() },
            silent_for: (last_activity > 0).then(|| self.silent_for()),
            has_connected_here,
            departure: state.departure,
            bulk_queue_bytes: self.bulk.bytes(),
            messages_sent: control.messages + bulk.messages,
            frames_sent: control.frames + bulk.frames,
            bulk_dropped: bulk.dropped,
        }
    }

    /// Records why the peer is not connected. Returns whether the reason has changed.
    pub fn set_error(&self, message: &str) -> bool {
        let mut state = self.state.lock();
        if state.detail == message {
            return false;
        }
        message.clone_into(&mut state.detail);
        true
    }
}
