//! Admission of a peer's connections: acts on the decisions of `fence` by accepting, waiting,
//! probing or rejecting.

use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_proto::ids::Incarnation;
use quorate_proto::raft::v1 as wire;
use quorate_raft::NodeId;
use tokio::time::timeout_at;
use tracing::warn;

use super::fence::{FenceDecision, INACTIVITY_TIMEOUT, PeerRejection, ProcessFence};
use super::hello::PeerHello;
use super::liveness::{LivenessReport, PastInstant, PeerProcess};
use super::peer::Peer;
use super::peer_marks::{PeerMark, PeerMarks, StartId};

/// How long a new process waits for its predecessor's connections to close. Those of a killed
/// process close immediately, but a busy machine may notice the new process first.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(1);

/// A guard for one connection of the accepted process. It keeps other processes out.
pub(super) struct ConnectionGuard {
    peer: Arc<Peer>,
    peer_marks: Arc<PeerMarks>,
    incarnation: Incarnation,
    start: StartId,
}

impl ConnectionGuard {
    /// Records the durable log position that the process reported on this connection.
    pub fn record_sequence(&self, log_sequence: u64) {
        self.peer_marks.record_sequence(self.incarnation, self.start, log_sequence);
    }

    /// Returns the rejection if the process has been evicted.
    pub fn eviction(&self) -> Option<PeerRejection> {
        let fence = self.peer.fence.borrow();
        let report = fence.eviction(self.start)?;
        Some(duplicate_elsewhere_rejection(self.peer.node, self.start, &report.process, report.by))
    }

    /// Waits until the process is evicted, and returns the rejection.
    pub async fn evicted(&self) -> PeerRejection {
        let mut changes = self.peer.fence.subscribe();
        loop {
            if let Some(refused) = self.eviction() {
                return refused;
            }
            // Cannot fail: `self.peer` owns the sender.
            if changes.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        let mut last = false;
        self.peer.fence.send_modify(|fence| last = fence.connection_closed());
        if last {
            self.peer.announce.notify_one();
            // Persist the mark before the peer's directory can be replaced.
            self.peer_marks.save_soon();
        }
    }
}

impl Peer {
    /// Admits a process as this peer, and waits until that is persisted. `at_known_address` is true
    /// if this node reached it by dialling the peer's last known address.
    ///
    /// # Errors
    /// The process is a duplicate, is rolled back or must await a probe, or this node is stopping.
    pub async fn admit(
        self: &Arc<Self>,
        hello: &PeerHello,
        at_known_address: bool,
        peer_marks: &Arc<PeerMarks>,
    ) -> Result<ConnectionGuard, PeerRejection> {
        let deadline = tokio::time::Instant::now() + TAKEOVER_TIMEOUT;
        // The uptime keeps growing during the wait.
        let running = PastInstant::ago(hello.uptime, Instant::now());
        let mut changes = self.fence.subscribe();
        loop {
            changes.mark_unchanged();
            let (mut decision, mut first) = (FenceDecision::Accepted, false);
            self.fence.send_if_modified(|fence| {
                let now = Instant::now();
                decision = fence.decide(hello, at_known_address, peer_marks, running.age(now), now);
                first = fence.connections == 1;
                matches!(decision, FenceDecision::Accepted)
            });
            match decision {
                FenceDecision::Accepted => {
                    if first {
                        self.announce.notify_one();
                    }
                    break;
                }
                FenceDecision::RolledBack(peer_mark) => {
                    // The rejection must survive a restart of this node.
                    peer_marks.all_saved().await;
                    return Err(rollback_rejection(hello, &peer_mark));
                }
                FenceDecision::NeedsProbe(other) => {
                    self.probe_now.notify_one();
                    return Err(needs_probe_rejection(hello, &other));
                }
                FenceDecision::Duplicate(other) => {
                    if !self.is_responsive() {
                        self.close_incoming();
                    }
                    let Ok(Ok(())) = timeout_at(deadline, changes.changed()).await else {
                        return Err(duplicate_rejection(hello, &other));
                    };
                }
                FenceDecision::DuplicateElsewhere(first, by) => {
                    // The other process may have just exited, and the report be about to be
                    // withdrawn.
                    let Ok(Ok(())) = timeout_at(deadline, changes.changed()).await else {
                        return Err(duplicate_elsewhere_rejection(
                            hello.node,
                            hello.start,
                            &first,
                            by,
                        ));
                    };
                }
            }
        }
        let connection = ConnectionGuard {
            peer: Arc::clone(self),
            peer_marks: Arc::clone(peer_marks),
            incarnation: hello.incarnation,
            start: hello.start,
        };
        if peer_marks.processes_saved().await {
            Ok(connection)
        } else {
            Err(PeerRejection::from("this node is shutting down".to_owned()))
        }
    }

    /// Records a failed probe of the last known address. The process counts as gone if its host
    /// refused the connection (`ended`), or after [`INACTIVITY_TIMEOUT`].
    pub fn probe_failed(&self, ended: bool) {
        if ended || self.is_silent(INACTIVITY_TIMEOUT) {
            self.fence.send_if_modified(ProcessFence::probe_failed);
        }
    }

    /// Records that the process `start` responded to a probe, although it rejected the connection.
    pub fn probe_answered(&self, start: StartId) {
        let mut same = false;
        self.fence.send_if_modified(|fence| {
            let Some(last) = &fence.last else { return false };
            same = last.start == start;
            start.0 != 0 && !same && fence.probe_failed()
        });
        if same {
            self.record_activity();
        }
    }
}

impl Peer {
    /// Stores the report of node `by` about this peer, and evicts the connected process if the
    /// reported one was accepted earlier.
    pub fn record_report(&self, by: NodeId, report: Option<LivenessReport>, now: Instant) {
        let (mut changed, mut ended) = (false, None);
        self.fence.send_if_modified(|fence| {
            let start = fence.connected().map(|process| process.start);
            changed = fence.record_report(by, report, now);
            ended = start.and_then(|start| Some((start, fence.eviction(start)?.process.clone())));
            changed
        });
        if let Some((start, first)) = ended {
            let message = duplicate_elsewhere_rejection(self.node, start, &first, by).message;
            warn!(peer = self.node.0, why = message, "peer: dropped, another process was first");
            self.update_address(&first.address);
            self.close_incoming();
        }
        if changed && !self.state.lock().connected {
            // A process that was refused because of a report may be accepted now.
            self.probe_now.notify_one();
        }
    }
}

fn duplicate_elsewhere_rejection(
    node: NodeId,
    start: StartId,
    first: &PeerProcess,
    by: NodeId,
) -> PeerRejection {
    let node = node.0;
    PeerRejection {
        reason: wire::RefusalReason::AnotherProcess,
        message: format!(
            "node {node} is already running: node {} reports a live connection to another process \
             with its data directory (start {}, at {}). The process with start {start} may be \
             running on a copy; stop it, because only one process may use a data directory. If \
             node {node} has moved, stop the other process",
            by.0, first.start, first.address
        ),
    }
}

fn duplicate_rejection(hello: &PeerHello, other: &PeerProcess) -> PeerRejection {
    let node = hello.node.0;
    PeerRejection {
        reason: wire::RefusalReason::AnotherProcess,
        message: format!(
            "node {node} is already running: another process with its data directory (start {}, at \
             {}) is connected. The process with start {}, at {}, may be running on a copy; stop \
             it, because only one process may use a data directory. If node {node} has moved, stop \
             the other process",
            other.start, other.address, hello.start, hello.peer_address
        ),
    }
}

fn needs_probe_rejection(hello: &PeerHello, other: &PeerProcess) -> PeerRejection {
    PeerRejection {
        reason: wire::RefusalReason::Undecided,
        message: format!(
            "node {} last connected from another process (start {}, at {}); checking whether that \
             process is still running",
            hello.node.0, other.start, other.address
        ),
    }
}

fn rollback_rejection(hello: &PeerHello, peer_mark: &PeerMark) -> PeerRejection {
    let node = hello.node.0;
    PeerRejection {
        reason: wire::RefusalReason::WentBack,
        message: format!(
            "the disk of node {node} went back in time: it reported boot number {} and log \
             sequence {} before (start {}), and now reports {} and {} (start {}, at {}). Its data \
             directory is an older copy, or a copy of it has run elsewhere since; it may have lost \
             votes and acknowledgements, so it is fenced. Stop it. If its newest directory still \
             exists, restore that and start it; otherwise run `kvctl node replace {node}` and \
             start it with an empty one: the other nodes have its data and serve its shards",
            peer_mark.boot_counter,
            peer_mark.log_sequence,
            peer_mark.start,
            hello.boot_counter,
            hello.log_sequence,
            hello.start,
            hello.peer_address
        ),
    }
}
