//! Periodic announcements to peers: this node's durable log position, its shutdown stage, and the
//! processes that it is connected to.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use quorate_proto::ids::Incarnation;
use quorate_proto::raft::v1 as wire;
use quorate_raft::NodeId;
use tokio::time::timeout;

use super::TransportState;
use super::liveness::{LivenessReport, PastInstant, PeerProcess, REPORT_LIFETIME};
use super::pace::Pace;
use super::peer::Peer;
use super::peer_marks::{PeerMark, StartId};
use super::roster::{Roster, RosterDecoder, RosterEncoder};

/// How often the durable log position is checked for changes.
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(250);
/// How long the streams share one roster before it is made again.
const ROSTER_AGE_MAX: Duration = Duration::from_millis(100);

impl TransportState {
    /// Sends frames even when there are no messages. The list of live processes goes out when a
    /// peer connects or disconnects, and otherwise at the node's [`Pace`]. A new log position goes
    /// out within [`ANNOUNCE_INTERVAL`], or a second in a large cluster.
    pub(super) async fn announce_to_peers(self: Arc<Self>) {
        let (mut announced, mut promised) = (self.inbound.log_sequence(), self.pace());
        let [mut listed_at, mut second_at, mut batch_until] = [Instant::now(); 3];
        let mut has_changed = false;
        loop {
            has_changed |= timeout(ANNOUNCE_INTERVAL, self.announce.notified()).await.is_ok();
            let (now, pace) = (Instant::now(), self.pace());
            promised = promised.min(pace);
            let sends_change = has_changed && now >= batch_until;
            if sends_change && pace > Pace::FULL {
                // A change costs a full list for every peer, and a starting cluster has many.
                batch_until = now + pace.interval() * 3 / 4;
            }
            let lists = sends_change || now - listed_at >= promised.interval();
            if lists {
                (listed_at, promised, has_changed) = (now, pace, false);
                self.roster(Duration::ZERO);
            }
            if lists || now - second_at >= Pace::FULL.interval() {
                second_at = now;
            } else if pace > Pace::FULL {
                continue;
            }
            let sequence = self.inbound.log_sequence();
            let has_grown = std::mem::replace(&mut announced, sequence) != sequence;
            for peer in self.peers.load().values() {
                if lists || (second_at == now && !peer.accepts_repeats.load(Ordering::Relaxed)) {
                    peer.request_announcement();
                } else if has_grown {
                    peer.control.request_frame();
                }
            }
        }
    }

    /// Returns the next announcement of a stream to `peer`.
    pub(super) fn announcement(
        &self,
        peer: &Peer,
        encoder: &mut RosterEncoder,
    ) -> wire::LiveProcesses {
        let pace = peer.accepts_repeats.load(Ordering::Relaxed).then(|| self.pace());
        peer.paces.lock().outgoing = pace.unwrap_or(Pace::FULL);
        let live = encoder.encode(&self.roster(ROSTER_AGE_MAX), pace, Instant::now());
        wire::LiveProcesses { departure: self.departure.load(Ordering::Relaxed), ..live }
    }

    /// Lists the connected, recently active peer processes, as of less than `age_max` ago.
    fn roster(&self, age_max: Duration) -> Arc<Roster> {
        let (mut last, now) = (self.roster.lock(), Instant::now());
        if let Some(roster) = last.as_ref().filter(|it| now - it.made_at < age_max) {
            return Arc::clone(roster);
        }
        let peers = self.peers.load();
        let processes = peers.values().filter_map(|peer| self.live_process(peer, now)).collect();
        let roster = Arc::new(Roster::new(processes, now, last.as_deref()));
        Arc::clone(last.insert(roster))
    }

    fn live_process(&self, peer: &Peer, now: Instant) -> Option<wire::LiveProcess> {
        if peer.is_silent(REPORT_LIFETIME) {
            return None;
        }
        let process = peer.fence.borrow().connected()?.clone();
        let accepted = process.age(now)?;
        let peer_mark =
            self.peer_marks.get(process.incarnation).filter(|s| s.start == process.start)?;
        Some(wire::LiveProcess {
            node_id: peer.node.0,
            incarnation: process.incarnation.to_bytes().to_vec().into(),
            start_id: process.start.0,
            boot_counter: peer_mark.boot_counter,
            log_sequence: peer_mark.log_sequence,
            taken_ms: accepted.as_millis() as u64,
            peer_address: process.address,
        })
    }

    /// Replaces the list of live processes reported by `by`.
    ///
    /// # Errors
    /// The announcement repeats a list that its stream has not carried.
    pub(super) fn record_report(
        &self,
        by: &Peer,
        live: wire::LiveProcesses,
        decoder: &mut RosterDecoder,
    ) -> Result<(), &'static str> {
        // An unknown stage from a newer version still means that the peer is shutting down.
        let departure = wire::Departure::try_from(live.departure);
        by.state.lock().departure = departure.unwrap_or(wire::Departure::Finished);
        let (pace, now) = (Pace::from_millis(live.interval_ms), Instant::now());
        by.paces.lock().incoming = pace;
        let lifetime = pace.extend(REPORT_LIFETIME);
        let listed = decoder.decode(live).ok_or("a repeat came before any list of processes")?;
        for peer in self.peers.load().values().filter(|peer| peer.node != by.node) {
            let at = listed.binary_search_by_key(&peer.node.0, |process| process.node_id).ok();
            let report = at.and_then(|at| report(by.node, &listed[at], now, lifetime));
            peer.record_report(by.node, report, now);
        }
        Ok(())
    }
}

/// Decodes a report. Returns `None` if it identifies no process.
fn report(
    by: NodeId,
    live: &wire::LiveProcess,
    received_at: Instant,
    lifetime: Duration,
) -> Option<LivenessReport> {
    let incarnation = Incarnation::from_bytes(&live.incarnation)?;
    let start = StartId(live.start_id);
    let accepted = Some(PastInstant::ago(Duration::from_millis(live.taken_ms), received_at));
    let address = live.peer_address.clone();
    (start.0 != 0).then_some(LivenessReport {
        by,
        received_at,
        lifetime,
        process: PeerProcess { incarnation, start, address, accepted },
        peer_mark: PeerMark {
            boot_counter: live.boot_counter,
            start,
            log_sequence: live.log_sequence,
        },
    })
}
