//! Admission of a peer's connections: acts on the decisions of `fence` by accepting, waiting,
//! probing or rejecting.

use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_proto::ids::Incarnation;
use quorate_proto::raft::v1 as wire;
use quorate_raft::NodeId;
use tokio::time::timeout_at;
use tracing::warn;

use super::hello::PeerHello;
use super::memory::{Memory, Remembered, StartId};
use super::peer::Peer;
use super::presence::{Presence, Refused, SILENCE, Verdict};
use super::reports::{Process, Report, Since};

/// How long a new process waits for its predecessor's connections to close. Those of a killed
/// process close immediately, but a busy machine may notice the new process first.
const GIVE_WAY: Duration = Duration::from_secs(1);

/// A guard for one connection of the accepted process. It keeps other processes out.
pub(super) struct Connection {
    peer: Arc<Peer>,
    memory: Arc<Memory>,
    incarnation: Incarnation,
    start: StartId,
}

impl Connection {
    /// Records the durable log position that the process reported on this connection.
    pub fn told(&self, log_sequence: u64) {
        self.memory.told(self.incarnation, self.start, log_sequence);
    }

    /// Returns the rejection if the process has been evicted.
    pub fn dropped(&self) -> Option<Refused> {
        let presence = self.peer.presence.borrow();
        let report = presence.dropped(self.start)?;
        Some(elsewhere_refusal(self.peer.node, self.start, &report.process, report.by))
    }

    /// Waits until the process is evicted, and returns the rejection.
    pub async fn until_dropped(&self) -> Refused {
        let mut changes = self.peer.presence.subscribe();
        loop {
            if let Some(refused) = self.dropped() {
                return refused;
            }
            // Cannot fail: `self.peer` owns the sender.
            if changes.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        let mut last = false;
        self.peer.presence.send_modify(|presence| last = presence.ended());
        if last {
            self.peer.announce.notify_one();
            // Persist the watermark before the peer's directory can be replaced.
            self.memory.save_soon();
        }
    }
}

impl Peer {
    /// Admits a process as this peer, and waits until that is persisted. `at_known_address` is true
    /// if this node reached it by dialling the peer's last known address.
    ///
    /// # Errors
    /// The process is a duplicate, is rolled back or must await a probe, or this node is stopping.
    pub async fn take(
        self: &Arc<Self>,
        hello: &PeerHello,
        in_place: bool,
        memory: &Arc<Memory>,
    ) -> Result<Connection, Refused> {
        let patience = tokio::time::Instant::now() + GIVE_WAY;
        // The uptime keeps growing during the wait.
        let running = Since::of(hello.uptime, Instant::now());
        let mut changes = self.presence.subscribe();
        loop {
            changes.mark_unchanged();
            let (mut verdict, mut first) = (Verdict::Accepted, false);
            self.presence.send_if_modified(|presence| {
                let now = Instant::now();
                verdict = presence.offer(hello, in_place, memory, running.age(now), now);
                first = presence.connections == 1;
                matches!(verdict, Verdict::Accepted)
            });
            match verdict {
                Verdict::Accepted => {
                    if first {
                        self.announce.notify_one();
                    }
                    break;
                }
                Verdict::WentBack(remembered) => {
                    // The rejection must survive a restart of this node.
                    memory.all_saved().await;
                    return Err(went_back_refusal(hello, &remembered));
                }
                Verdict::Undecided(other) => {
                    self.look.notify_one();
                    return Err(undecided_refusal(hello, &other));
                }
                Verdict::Another(other) => {
                    if !self.answers() {
                        self.end_incoming();
                    }
                    let Ok(Ok(())) = timeout_at(patience, changes.changed()).await else {
                        return Err(another_refusal(hello, &other));
                    };
                }
                Verdict::Elsewhere(first, by) => {
                    // The other process may have just exited, and the report be about to be
                    // withdrawn.
                    let Ok(Ok(())) = timeout_at(patience, changes.changed()).await else {
                        return Err(elsewhere_refusal(hello.node, hello.start, &first, by));
                    };
                }
            }
        }
        let connection = Connection {
            peer: Arc::clone(self),
            memory: Arc::clone(memory),
            incarnation: hello.incarnation,
            start: hello.start,
        };
        if memory.processes_saved().await {
            Ok(connection)
        } else {
            Err(Refused::from("this node is shutting down".to_owned()))
        }
    }

    /// Records a failed probe of the last known address. The process counts as gone if its host
    /// refused the connection (`ended`), or after [`INACTIVITY_TIMEOUT`].
    pub fn not_found(&self, ended: bool) {
        if ended || self.silent_for() >= SILENCE {
            self.presence.send_if_modified(Presence::not_found);
        }
    }

    /// Records that the process `start` responded to a probe, although it rejected the connection.
    pub fn answered(&self, start: StartId) {
        let mut same = false;
        self.presence.send_if_modified(|presence| {
            let Some(last) = &presence.last else { return false };
            same = last.start == start;
            start.0 != 0 && !same && presence.not_found()
        });
        if same {
            self.heard();
        }
    }
}

impl Peer {
    /// Stores the report of node `by` about this peer, and evicts the connected process if the
    /// reported one was accepted earlier.
    pub fn reported(&self, by: NodeId, report: Option<Report>) {
        let (mut is_news, mut ended) = (false, None);
        self.presence.send_if_modified(|presence| {
            let start = presence.connected().map(|process| process.start);
            is_news = presence.reported(by, report, Instant::now());
            ended = start.and_then(|start| Some((start, presence.dropped(start)?.process.clone())));
            is_news
        });
        if let Some((start, first)) = ended {
            let sentence = elsewhere_refusal(self.node, start, &first, by).sentence;
            warn!(peer = self.node.0, why = sentence, "peer: dropped, another process was first");
            self.update_address(&first.address);
            self.end_incoming();
        }
        if is_news && !self.state.lock().connected {
            // A process that was refused because of a report may be accepted now.
            self.look.notify_one();
        }
    }
}

fn elsewhere_refusal(node: NodeId, start: StartId, first: &Process, by: NodeId) -> Refused {
    let node = node.0;
    Refused {
        reason: wire::RefusalReason::AnotherProcess,
        sentence: format!(
            "node {node} is already running: node {} reports a live connection to another process \
             with its data directory (start {}, at {}). The process with start {start} may be \
             running on a copy; stop it, because only one process may use a data directory. If \
             node {node} has moved, stop the other process",
            by.0, first.start, first.address
        ),
    }
}

fn another_refusal(hello: &PeerHello, other: &Process) -> Refused {
    let node = hello.node.0;
    Refused {
        reason: wire::RefusalReason::AnotherProcess,
        sentence: format!(
            "node {node} is already running: another process with its data directory (start {}, at \
             {}) is connected. The process with start {}, at {}, may be running on a copy; stop \
             it, because only one process may use a data directory. If node {node} has moved, stop \
             the other process",
            other.start, other.address, hello.start, hello.peer_address
        ),
    }
}

fn undecided_refusal(hello: &PeerHello, other: &Process) -> Refused {
    Refused {
        reason: wire::RefusalReason::Undecided,
        sentence: format!(
            "node {} last connected from another process (start {}, at {}); checking whether that \
             process is still running",
            hello.node.0, other.start, other.address
        ),
    }
}

fn went_back_refusal(hello: &PeerHello, remembered: &Remembered) -> Refused {
    let node = hello.node.0;
    Refused {
        reason: wire::RefusalReason::WentBack,
        sentence: format!(
            "the disk of node {node} went back in time: it reported boot number {} and log \
             sequence {} before (start {}), and now reports {} and {} (start {}, at {}). Its data \
             directory is an older copy, or a copy of it has run elsewhere since; it may have lost \
             votes and acknowledgements, so it is fenced. Stop it. If its newest directory still \
             exists, restore that and start it; otherwise run `kvctl node replace {node}` and \
             start it with an empty one: the other nodes have its data and serve its shards",
            remembered.boot_counter,
            remembered.log_sequence,
            remembered.start,
            hello.boot_counter,
            hello.log_sequence,
            hello.start,
            hello.peer_address
        ),
    }
}
