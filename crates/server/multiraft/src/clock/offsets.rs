//! Estimates of the peers' wall clocks, taken from heartbeats.
//!
//! The offsets are published once a second. The median clock dates new sessions, bounds log time,
//! and expires keys.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use quorate_raft::{Envelope, Message, NodeId};
use quorate_state_machine::median;

use crate::clock::Moment;

/// How long after a node's last report its offset is still published.
const RECENT_MS: u64 = 10_000;

/// How long a report counts towards the median. After an hour it is still accurate to a fraction of
/// a second, and a median of few clocks benefits from it.
const KNOWN_MS: u64 = 3_600_000;

/// The minimum interval between requests for clock reports.
const PROBE_INTERVAL_MS: u64 = 250;

/// Tracks the wall clocks of other nodes.
///
/// A report underestimates the sender's clock by its transit time, so the largest reading in each
/// second is used. It is stored relative to the local time since boot, so the estimate advances
/// between reports and ignores changes to the local wall clock.
#[derive(Debug, Default)]
pub struct ClockOffsets {
    nodes: Mutex<BTreeMap<NodeId, PeerClock>>,
    /// The last result of [`Self::median_ms`], or 0 if a report has arrived since.
    cached_median_ms: AtomicU64,
    /// When reports may next be requested, in milliseconds since boot.
    next_probe_ms: AtomicU64,
}

/// The clocks for keys that expire, in Unix milliseconds. They differ if the number of known clocks
/// is even, so that one wrong clock of two can only delay an expiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExpiryClocks {
    /// The upper median, from which deadlines are set.
    pub set_ms: u64,
    /// The lower median, by which deadlines fire.
    pub fire_ms: u64,
}

#[derive(Debug)]
struct PeerClock {
    /// The peer's wall clock minus our time since boot, in milliseconds.
    from_boot_ms: i64,
    /// The same in the previous sampling period.
    previous_from_boot_ms: i64,
    /// When the peer last reported, in milliseconds since boot.
    at_ms: u64,
    /// `from_boot_ms` was published, so the next report replaces it.
    published: bool,
}

impl PeerClock {
    /// The peer's estimated wall clock, in Unix milliseconds.
    fn wall_ms(&self, now: Moment) -> u64 {
        now.boot_ms.saturating_add_signed(self.from_boot_ms)
    }

    /// Like [`Self::wall_ms`], but unaffected if a period has only delayed reports so far, as after
    /// a pause of this process.
    fn latest_wall_ms(&self, now: Moment) -> u64 {
        now.boot_ms.saturating_add_signed(self.from_boot_ms.max(self.previous_from_boot_ms))
    }

    /// The peer's wall clock minus ours, in milliseconds.
    fn ahead_ms(&self, now: Moment) -> i64 {
        difference(self.wall_ms(now), now.wall_ms)
    }

    fn is_recent(&self, now: Moment) -> bool {
        now.boot_ms.saturating_sub(self.at_ms) < RECENT_MS
    }
}

/// `a - b`, saturating.
fn difference(a: u64, b: u64) -> i64 {
    a.checked_signed_diff(b).unwrap_or(if a > b { i64::MAX } else { i64::MIN })
}

/// Returns the latest wall clock reported in one node's messages, in Unix milliseconds.
///
/// Only heartbeats, pulses and their responses count, because append responses wait for the disk. A
/// leader and its followers exchange several of them per second.
#[must_use]
pub fn reported(messages: &[Envelope]) -> Option<u64> {
    let clocks = messages.iter().map(|envelope| match &envelope.message {
        Message::Heartbeat { timing, .. }
        | Message::HeartbeatReply { timing, .. }
        | Message::Pulse { timing, .. }
        | Message::PulseReply { timing, .. } => timing.clock,
        _ => 0,
    });
    // Zero means unknown.
    clocks.max().filter(|clock| *clock != 0)
}

impl ClockOffsets {
    /// Records a clock report from `node`, in Unix milliseconds, that arrived at `now`.
    pub fn record(&self, node: NodeId, theirs_ms: u64, now: Moment) {
        let from_boot_ms = difference(theirs_ms, now.boot_ms);
        let mut nodes = self.nodes.lock();
        let peer = nodes.entry(node).or_insert(PeerClock {
            from_boot_ms,
            previous_from_boot_ms: from_boot_ms,
            at_ms: now.boot_ms,
            published: false,
        });
        if std::mem::take(&mut peer.published) {
            peer.previous_from_boot_ms = std::mem::replace(&mut peer.from_boot_ms, from_boot_ms);
        }
        peer.from_boot_ms = peer.from_boot_ms.max(from_boot_ms);
        peer.at_ms = now.boot_ms;
        self.cached_median_ms.store(0, Ordering::Relaxed);
    }

    /// Returns the lower median of all known wall clocks, including the local one, in Unix
    /// milliseconds. Leaders bound log time by the same rule, so they accept a session dated by it
    /// even if one clock is wrong.
    pub fn median_ms(&self, now: Moment) -> u64 {
        let nodes = self.nodes.lock();
        let known = nodes.values().filter(|n| now.boot_ms.saturating_sub(n.at_ms) < KNOWN_MS);
        let mut clocks: Vec<u64> = known.map(|peer| peer.wall_ms(now)).collect();
        clocks.push(now.wall_ms);
        let median_ms = median(&mut clocks).unwrap_or(now.wall_ms);
        self.cached_median_ms.store(median_ms, Ordering::Relaxed);
        median_ms
    }

    /// Returns a recent result of [`Self::median_ms`], or 0, without taking a lock.
    pub fn cached_median_ms(&self) -> u64 {
        self.cached_median_ms.load(Ordering::Relaxed)
    }

    /// Whether the caller should ask for reports now, to keep `wanted` of them recent.
    pub fn claim_probe(&self, now: Moment, wanted: usize) -> bool {
        let nodes = self.nodes.lock();
        let fresh = nodes.values().filter(|it| now.boot_ms < it.at_ms + RECENT_MS / 2).count();
        let is_due = fresh < wanted && now.boot_ms >= self.next_probe_ms.load(Ordering::Relaxed);
        if is_due {
            self.next_probe_ms.store(now.boot_ms + PROBE_INTERVAL_MS, Ordering::Relaxed);
        }
        is_due
    }

    /// Returns the medians of the local clock, which belongs to node `me`, and all recently
    /// reported ones. Returns `None` unless they include the clocks of a majority of `voters`.
    pub fn for_expiry(&self, now: Moment, me: NodeId, voters: &[NodeId]) -> Option<ExpiryClocks> {
        let nodes = self.nodes.lock();
        let is_known =
            |node: &&NodeId| **node == me || nodes.get(node).is_some_and(|it| it.is_recent(now));
        if voters.iter().filter(is_known).count() * 2 <= voters.len() {
            return None;
        }
        let sorted = |estimate: fn(&PeerClock, Moment) -> u64| {
            let recent = nodes.values().filter(|peer| peer.is_recent(now));
            let mut clocks: Vec<u64> = recent.map(|peer| estimate(peer, now)).collect();
            clocks.push(now.wall_ms);
            clocks.sort_unstable();
            clocks
        };
        let (upper, lower) = (sorted(PeerClock::latest_wall_ms), sorted(PeerClock::wall_ms));
        Some(ExpiryClocks { set_ms: upper[upper.len() / 2], fire_ms: lower[(lower.len() - 1) / 2] })
    }

    /// Returns the offset from our clock, in milliseconds, of each node heard from in the last 10
    /// s.
    pub fn recent_ms(&self, now: Moment) -> BTreeMap<NodeId, i64> {
        let nodes = self.nodes.lock();
        let recent = nodes.iter().filter(|(_, peer)| peer.is_recent(now));
        recent.map(|(node, peer)| (*node, peer.ahead_ms(now))).collect()
    }

    /// Returns each node's offset in seconds, or `None` if it has not reported for 10 s, and starts
    /// a new sampling period.
    pub fn publish(&self, now: Moment) -> Vec<(NodeId, Option<f64>)> {
        // Without peers, nothing else would notice that the local clock was set back.
        self.cached_median_ms.store(0, Ordering::Relaxed);
        let mut all = Vec::new();
        self.nodes.lock().retain(|node, peer| {
            let seconds = peer.ahead_ms(now) as f64 / 1000.0;
            peer.published = true;
            all.push((*node, peer.is_recent(now).then_some(seconds)));
            now.boot_ms.saturating_sub(peer.at_ms) < KNOWN_MS
        });
        all
    }
}

#[cfg(test)]
mod tests {
    use quorate_raft::{GroupId, Index, Replica, ReplicationSession, Term, Timing};

    use super::*;

    const PEER: NodeId = NodeId(2);

    fn envelope(message: Message) -> Envelope {
        let (from, to) = (Replica::default(), Replica::default());
        Envelope { group: GroupId(1), from, to, term: Term(1), message }
    }

    fn at(wall_ms: u64, boot_ms: u64) -> Moment {
        Moment { wall_ms, boot_ms }
    }

    #[test]
    fn of_the_messages_of_a_frame_the_newest_clock_counts() {
        let (session, commit) = (ReplicationSession::default(), Index(0));
        let timing = |clock| Timing { clock, ..Timing::default() };
        let heartbeat =
            |clock| envelope(Message::Heartbeat { session, commit, timing: timing(clock) });
        let answer = |clock| {
            let timing = timing(clock);
            envelope(Message::HeartbeatReply { session, installing: false, last: None, timing })
        };
        let vote = envelope(Message::VoteReply { asked: Term(1), granted: true });
        assert_eq!(reported(&[heartbeat(5), answer(7), vote.clone(), heartbeat(6)]), Some(7));
        assert_eq!(reported(&[vote, heartbeat(0)]), None, "0 = unknown");
        assert_eq!(reported(&[]), None);
    }

    #[test]
    fn the_report_with_the_shortest_transit_time_counts() {
        let offsets = ClockOffsets::default();
        // Their clock is 40 s ahead; the messages took 900, 1 and 300 ms.
        offsets.record(PEER, 140_000, at(100_900, 900));
        offsets.record(PEER, 141_000, at(101_001, 1_001));
        offsets.record(PEER, 142_000, at(102_300, 2_300));
        assert_eq!(offsets.publish(at(102_400, 2_400)), [(PEER, Some(39.999))]);
        // Their clock was corrected since and is now 2 s behind: the published offset is replaced.
        offsets.record(PEER, 101_000, at(103_000, 3_000));
        assert_eq!(offsets.publish(at(103_400, 3_400)), [(PEER, Some(-2.0))]);
    }

    #[test]
    fn a_node_that_stopped_reporting_has_no_offset_and_counts_in_the_median_for_an_hour() {
        let offsets = ClockOffsets::default();
        offsets.record(PEER, 2_000, at(5_000, 1_000));
        assert_eq!(offsets.publish(at(10_000, 6_000)), [(PEER, Some(-3.0))]);
        assert_eq!(offsets.publish(at(15_000, 11_000)), [(PEER, None)]);
        assert!(offsets.recent_ms(at(15_000, 11_000)).is_empty());
        assert_eq!(offsets.median_ms(at(15_000, 11_000)), 12_000, "it has advanced");
        let later = at(3_605_000, 3_601_000);
        assert_eq!(offsets.median_ms(later), later.wall_ms);
        assert_eq!(offsets.publish(later), [(PEER, None)]);
        assert_eq!(offsets.publish(later), []);
    }

    #[test]
    fn a_change_of_the_own_clock_is_seen_immediately() {
        let offsets = ClockOffsets::default();
        for node in [2, 3] {
            offsets.record(NodeId(node), 1_000_000, at(1_000_000, 500));
        }
        // The own clock was set an hour ahead since, and a second has passed.
        let now = at(4_601_000, 1_500);
        assert_eq!(offsets.median_ms(now), 1_001_000);
        assert_eq!(offsets.recent_ms(now), [(PEER, -3_600_000), (NodeId(3), -3_600_000)].into());
    }

    /// The setting and the firing clock of node 1 of three voters.
    fn expiry_clocks(offsets: &ClockOffsets, now: Moment) -> Option<(u64, u64)> {
        let clocks = offsets.for_expiry(now, NodeId(1), &[1, 2, 3].map(NodeId))?;
        Some((clocks.set_ms, clocks.fire_ms))
    }

    #[test]
    fn one_stepped_clock_expires_nothing_early() {
        const NOW_MS: u64 = 1_700_000_000_000;
        for (known, stepped) in [(2, 1), (2, 2), (3, 1), (3, 3)] {
            for wrong in [1, NOW_MS - 3_000, NOW_MS + 3_000, u64::MAX] {
                let clock = |node| if node == stepped { wrong } else { NOW_MS };
                let (offsets, now) = (ClockOffsets::default(), at(clock(1), 77));
                (2..=known).for_each(|node| offsets.record(NodeId(node), NOW_MS, at(NOW_MS, 77)));
                for _period in 0..3 {
                    (2..=known).for_each(|node| offsets.record(NodeId(node), clock(node), now));
                    let (set_ms, fire_ms) = expiry_clocks(&offsets, now).unwrap();
                    assert!(fire_ms <= NOW_MS && NOW_MS <= set_ms, "{stepped} of {known}: {wrong}");
                    assert!(known == 2 || set_ms == fire_ms, "of three, it delays nothing either");
                    offsets.publish(now);
                }
            }
        }
    }

    #[test]
    fn expiry_needs_recent_clocks_of_a_majority_of_the_voters() {
        let (offsets, now) = (ClockOffsets::default(), at(5_000, 0));
        offsets.record(NodeId(4), 5_000, now);
        assert_eq!(expiry_clocks(&offsets, now), None, "node 4 is not a voter");
        offsets.record(PEER, 5_000, now);
        assert_eq!(expiry_clocks(&offsets, now), Some((5_000, 5_000)));
        assert_eq!(expiry_clocks(&offsets, at(5_000 + RECENT_MS, RECENT_MS)), None);
    }

    #[test]
    fn delayed_reports_set_no_early_deadline() {
        let (offsets, resumed) = (ClockOffsets::default(), at(25_000, 20_000));
        for now in [at(5_000, 0), resumed] {
            offsets.publish(now);
            (2..=3).for_each(|node| offsets.record(NodeId(node), 5_000, now));
        }
        assert_eq!(expiry_clocks(&offsets, resumed), Some((25_000, 5_000)));
    }

    #[test]
    fn a_report_invalidates_the_cached_median() {
        let (offsets, now) = (ClockOffsets::default(), at(9_000_000, 0));
        assert_eq!(offsets.median_ms(now), offsets.cached_median_ms());
        offsets.record(PEER, 5_000, now);
        assert!(offsets.cached_median_ms() <= 5_000);
    }

    #[test]
    fn no_single_wrong_clock_moves_the_median() {
        const YEAR_MS: u64 = 365 * 24 * 3_600_000;
        const NOW_MS: u64 = 1_700_000_000_000;
        let median = |own: u64, others: &[u64]| {
            let offsets = ClockOffsets::default();
            let now = at(own, 77);
            for (node, clock) in (2..).zip(others) {
                offsets.record(NodeId(node), *clock, now);
            }
            offsets.median_ms(now)
        };
        for wrong in [NOW_MS - 3_000, NOW_MS + 3_000, NOW_MS - YEAR_MS, NOW_MS + YEAR_MS, 0] {
            assert_eq!(median(wrong, &[NOW_MS, NOW_MS]), NOW_MS, "the own clock is off");
            assert_eq!(median(NOW_MS, &[wrong, NOW_MS]), NOW_MS, "another one is");
            assert_eq!(median(NOW_MS, &[wrong]), NOW_MS.min(wrong), "of two the smaller");
            assert_eq!(median(wrong, &[NOW_MS]), NOW_MS.min(wrong), "on both of them");
            assert_eq!(median(wrong, &[]), wrong, "a single node, or no report yet");
        }
    }
}
