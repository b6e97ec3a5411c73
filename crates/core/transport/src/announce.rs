//! Periodic announcements to peers: this node's durable log position, its shutdown stage, and the
//! processes that it is connected to.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use quorate_proto::ids::Incarnation;
use quorate_proto::raft::v1 as wire;
use quorate_raft::NodeId;

use super::TransportState;
use super::liveness::{LivenessReport, PastInstant, PeerProcess, REPORT_LIFETIME};
use super::peer::Peer;
use super::watermarks::{PeerWatermark, StartId};

/// How often the durable log position is checked for changes.
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(250);
/// The longest time between announcements. Must be well below [`REPORT_LIFETIME`].
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// An announcement lists all peers and goes to all peers. With more peers than this, changes are
/// batched for [`BATCH_INTERVAL`], or those of a starting cluster would saturate its nodes.
const BATCH_ABOVE_PEERS: usize = 16;
const BATCH_INTERVAL: Duration = Duration::from_millis(750);

impl TransportState {
    /// Sends announcements even when there are no messages: immediately when a peer connects or
    /// disconnects, within [`ANNOUNCE_INTERVAL`] when the log grows, and otherwise every
    /// [`IDLE_INTERVAL`].
    pub(super) async fn announce_to_peers(self: Arc<Self>) {
        let mut announced = self.inbound.log_sequence();
        let mut announced_at = tokio::time::Instant::now();
        loop {
            let at_once = tokio::select! {
                () = self.announce.notified() => true,
                () = tokio::time::sleep(ANNOUNCE_INTERVAL) => false,
            };
            let sequence = self.inbound.log_sequence();
            if at_once || sequence != announced || announced_at.elapsed() >= IDLE_INTERVAL {
                announced = sequence;
                announced_at = tokio::time::Instant::now();
                self.peers.load().values().for_each(|peer| peer.request_announcement());
                let peers = self.peers.load().len();
                if peers > BATCH_ABOVE_PEERS {
                    tokio::time::sleep(BATCH_INTERVAL).await;
                }
            }
        }
    }

    /// Lists the connected, recently active peer processes, with this node's shutdown stage.
    pub(super) fn live_processes(&self) -> wire::LiveProcesses {
        let peers = self.peers.load();
        let processes = peers.values().filter_map(|peer| self.live_process(peer)).collect();
        wire::LiveProcesses { processes, departure: self.departure.load(Ordering::Relaxed) }
    }

    fn live_process(&self, peer: &Peer) -> Option<wire::LiveProcess> {
        if peer.silent_for() >= REPORT_LIFETIME {
            return None;
        }
        let process = peer.fence.borrow().connected()?.clone();
        let accepted = process.age(Instant::now())?;
        let watermark =
            self.watermarks.get(process.incarnation).filter(|s| s.start == process.start)?;
        Some(wire::LiveProcess {
            node_id: peer.node.0,
            incarnation: process.incarnation.to_bytes().to_vec().into(),
            start_id: process.start.0,
            boot_counter: watermark.boot_counter,
            log_sequence: watermark.log_sequence,
            taken_ms: accepted.as_millis() as u64,
            peer_address: process.address,
        })
    }

    /// Replaces the list of live processes reported by node `by`.
    pub(super) fn record_report(&self, by: NodeId, live: &wire::LiveProcesses) {
        let by_node: BTreeMap<u64, &wire::LiveProcess> =
            live.processes.iter().map(|process| (process.node_id, process)).collect();
        for peer in self.peers.load().values() {
            if peer.node == by {
                // An unknown stage from a newer version still means that the peer is shutting down.
                let departure = wire::Departure::try_from(live.departure);
                peer.state.lock().departure = departure.unwrap_or(wire::Departure::Finished);
                continue;
            }
            let report = by_node.get(&peer.node.0).and_then(|process| report(by, process));
            peer.record_report(by, report);
        }
    }
}

/// Decodes a report. Returns `None` if it identifies no process.
fn report(by: NodeId, live: &wire::LiveProcess) -> Option<LivenessReport> {
    let incarnation = Incarnation::from_bytes(&live.incarnation)?;
    let (start, received_at) = (StartId(live.start_id), Instant::now());
    let accepted = Some(PastInstant::ago(Duration::from_millis(live.taken_ms), received_at));
    let address = live.peer_address.clone();
    (start.0 != 0).then_some(LivenessReport {
        by,
        received_at,
        process: PeerProcess { incarnation, start, address, accepted },
        watermark: PeerWatermark {
            boot_counter: live.boot_counter,
            start,
            log_sequence: live.log_sequence,
        },
    })
}
