//! Estimates of the peers' wall clocks, taken from heartbeats.
//!
//! The offsets are published once a second. The median clock dates new sessions, bounds log time,
//! and expires keys.
//!
//! An even number of clocks has two medians, and either may be the wrong clock. Time then follows
//! the lower one, because a log time that has gone ahead cannot be taken back. It does not fall
//! below the *floor*, though: a time that two clocks have passed, plus the time elapsed since.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use quorate_raft::{Envelope, Message, NodeId};
use quorate_state_machine::CLOCK_SKEW_MAX_MS;

use crate::clock::Moment;

/// How long after a node's last report its offset is still published.
const RECENT_MS: u64 = 10_000;

/// How long a report counts towards the median. After an hour it is still accurate to a fraction of
/// a second, and a median of few clocks benefits from it.
const KNOWN_MS: u64 = 3_600_000;

/// The minimum interval between requests for clock reports, without and with a recent one.
const PROBE_INTERVALS_MS: [u64; 2] = [250, 1_000];

/// How far above the median a request may raise a log time.
pub const CEILING_ROOM_MS: u64 = 2_000;

/// How far tokens and commits can raise a log time above correct clocks.
const LOG_TIME_LEAD_MS: u64 = 8_000;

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
    /// The floor minus the time since boot, in milliseconds; 0 if there is none.
    floor_from_boot_ms: AtomicU64,
    awaits_reports: AtomicBool,
}

/// The two middle clocks, which are the same one if their number is odd.
#[derive(Clone, Copy)]
struct Medians {
    lower_ms: u64,
    upper_ms: u64,
}

impl Medians {
    fn of(own_ms: u64, others: impl Iterator<Item = u64>) -> Self {
        let mut clocks: Vec<u64> = others.chain([own_ms]).collect();
        clocks.sort_unstable();
        Self { lower_ms: clocks[(clocks.len() - 1) / 2], upper_ms: clocks[clocks.len() / 2] }
    }
}

/// The clocks for keys that expire, in Unix milliseconds. They differ if the number of known clocks
/// is even, so that one wrong clock of two can only delay an expiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExpiryClocks {
    /// The upper median, from which the deadlines of leases are set.
    pub set_ms: u64,
    /// The same for keys. Nothing corrects their deadlines later, so the last reports of
    /// unreachable nodes can outvote a fast clock.
    pub ttl_from_ms: u64,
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
    /// When the peer was last asked, in milliseconds since boot, and the uptime that it reported.
    uptime_ms: Option<(u64, u64)>,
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

    fn is_known(&self, now: Moment) -> bool {
        now.boot_ms.saturating_sub(self.at_ms) < KNOWN_MS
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
            uptime_ms: None,
        });
        if std::mem::take(&mut peer.published) {
            peer.previous_from_boot_ms = std::mem::replace(&mut peer.from_boot_ms, from_boot_ms);
        }
        peer.from_boot_ms = peer.from_boot_ms.max(from_boot_ms);
        peer.at_ms = now.boot_ms;
        self.cached_median_ms.store(0, Ordering::Relaxed);
    }

    /// Records the uptime that `node` reported between `asked` and `now`. If it has grown faster
    /// than the local one, this machine was frozen, and its estimates of the others are behind.
    pub fn record_uptime(&self, node: NodeId, uptime_ms: u64, asked: Moment, now: Moment) {
        let mut nodes = self.nodes.lock();
        let Some(peer) = nodes.get_mut(&node) else { return };
        if let Some((asked_ms, before_ms)) = peer.uptime_ms.replace((asked.boot_ms, uptime_ms)) {
            let elapsed_ms = now.boot_ms.saturating_sub(asked_ms);
            let allowed_ms = elapsed_ms + elapsed_ms / 100 + CLOCK_SKEW_MAX_MS;
            nodes.retain(|id, _| *id == node || uptime_ms.saturating_sub(before_ms) <= allowed_ms);
        }
    }

    /// Raises the floor to what a stamp from before `boot_ms` proves. A request may have raised
    /// that stamp to the ceiling, which must not raise the next ceiling.
    pub(crate) fn raise_floor(&self, time_ms: u64, boot_ms: u64) {
        let floor = time_ms.saturating_sub(boot_ms + CEILING_ROOM_MS);
        // Every event loop calls this, and it rarely has an effect.
        if floor > self.floor_from_boot_ms.load(Ordering::Relaxed) {
            self.floor_from_boot_ms.fetch_max(floor, Ordering::Relaxed);
        }
    }

    /// Returns the floor if it decides between the medians. One far above both proves nothing.
    fn floor_ms(&self, Medians { lower_ms, upper_ms }: Medians, now: Moment) -> Option<u64> {
        let from_boot_ms = self.floor_from_boot_ms.load(Ordering::Relaxed);
        let floor_ms = now.boot_ms.saturating_add(from_boot_ms);
        let decides = from_boot_ms != 0
            && upper_ms - lower_ms > CLOCK_SKEW_MAX_MS
            && (lower_ms..=upper_ms.saturating_add(LOG_TIME_LEAD_MS)).contains(&floor_ms);
        decides.then_some(floor_ms.min(upper_ms))
    }

    /// Returns the medians of all known clocks, unless the local one is the only one.
    fn medians(&self, now: Moment) -> Option<Medians> {
        let nodes = self.nodes.lock();
        let mut known = nodes.values().filter(|peer| peer.is_known(now)).peekable();
        known.peek()?;
        Some(Medians::of(now.wall_ms, known.map(|peer| peer.wall_ms(now))))
    }

    /// Like [`Self::median_ms`], but `None` if no other clock is known.
    pub fn shared_median_ms(&self, now: Moment) -> Option<u64> {
        self.medians(now).map(|medians| self.floor_ms(medians, now).unwrap_or(medians.lower_ms))
    }

    /// Returns the median of all known wall clocks, including the local one, in Unix milliseconds.
    /// Leaders bound log time by it, so they accept a session that it dates even if one clock is
    /// wrong.
    pub fn median_ms(&self, now: Moment) -> u64 {
        let median_ms = self.shared_median_ms(now).unwrap_or(now.wall_ms);
        self.cached_median_ms.store(median_ms, Ordering::Relaxed);
        median_ms
    }

    /// Returns how far [`Self::median_ms`] can be behind if one clock is wrong.
    pub fn lag_max_ms(&self, now: Moment) -> u64 {
        self.medians(now).map_or(0, |it| it.upper_ms.saturating_sub(self.median_ms(now)))
    }

    /// Sets whether a shard with one voter refuses proposals while no other clock is known.
    pub fn set_awaits_reports(&self, awaits: bool) {
        self.awaits_reports.store(awaits, Ordering::Relaxed);
    }

    pub(crate) fn awaits_reports(&self) -> bool {
        self.awaits_reports.load(Ordering::Relaxed)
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
            let interval_ms = PROBE_INTERVALS_MS[usize::from(fresh > 0)];
            self.next_probe_ms.store(now.boot_ms + interval_ms, Ordering::Relaxed);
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
        let medians = |counts: fn(&PeerClock, Moment) -> bool,
                       ms: fn(&PeerClock, Moment) -> u64| {
            let peers = nodes.values().filter(|peer| counts(peer, now));
            Medians::of(now.wall_ms, peers.map(|peer| ms(peer, now)))
        };
        let recent = medians(PeerClock::is_recent, PeerClock::latest_wall_ms);
        let known = medians(PeerClock::is_known, PeerClock::latest_wall_ms);
        let supported_ms = known.upper_ms.saturating_add(CLOCK_SKEW_MAX_MS);
        Some(ExpiryClocks {
            set_ms: recent.upper_ms,
            ttl_from_ms: supported_ms.clamp(recent.lower_ms, recent.upper_ms),
            fire_ms: medians(PeerClock::is_recent, PeerClock::wall_ms).lower_ms,
        })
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
        if let Some(medians) = self.medians(now).filter(|it| self.floor_ms(*it, now).is_none()) {
            let floor = medians.lower_ms.saturating_sub(now.boot_ms);
            self.floor_from_boot_ms.store(floor, Ordering::Relaxed);
        }
        let mut all = Vec::new();
        self.nodes.lock().retain(|node, peer| {
            let seconds = peer.ahead_ms(now) as f64 / 1000.0;
            peer.published = true;
            all.push((*node, peer.is_recent(now).then_some(seconds)));
            peer.is_known(now)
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
    fn of_two_clocks_the_slow_one_cannot_undo_a_time_that_has_passed() {
        for (own, other, logged, expected) in [
            (10_000, 900_000, 0, 10_000),
            (10_000, 900_000, 800_000, 799_000),
            (900_000, 10_000, 800_000, 799_000),
            (10_000, 900_000, 902_000, 900_000),
            (10_000, 900_000, 990_000, 10_000),
            (900_000, 5_000_000, 800_000, 900_000),
        ] {
            let (offsets, now) = (ClockOffsets::default(), at(own, 1_500));
            offsets.raise_floor(logged, 500);
            offsets.publish(now);
            offsets.record(PEER, other, now);
            offsets.publish(now);
            assert_eq!(offsets.median_ms(now), expected, "{own} {other} {logged}");
            assert_eq!(expected + offsets.lag_max_ms(now), own.max(other));
        }
        let offsets = ClockOffsets::default();
        offsets.record(PEER, 900_000, at(900_000, 0));
        offsets.publish(at(900_000, 0));
        assert_eq!(offsets.median_ms(at(10_000, 1_000)), 901_000, "the own clock was set back");
    }

    #[test]
    fn stamps_at_the_ceiling_do_not_move_the_median_towards_a_fast_clock() {
        let (offsets, now) = (ClockOffsets::default(), at(900_000, 500));
        offsets.record(PEER, 5_000_000, now);
        for _ in 0..10 {
            offsets.raise_floor(offsets.median_ms(now) + CEILING_ROOM_MS, now.boot_ms);
            offsets.publish(now);
        }
        assert_eq!(offsets.median_ms(now), 900_000);
    }

    #[test]
    fn an_unreachable_node_outvotes_a_fast_clock_unless_this_machine_was_frozen() {
        for (uptime_ms, expected) in [(60_000, 160_500), (860_000, 960_000)] {
            let (offsets, start) = (ClockOffsets::default(), at(100_000, 0));
            (2..=3).for_each(|node| offsets.record(NodeId(node), 100_000, start));
            offsets.record_uptime(PEER, 0, start, start);
            let now = at(160_000, 60_000);
            offsets.record(PEER, 960_000, now);
            offsets.record_uptime(PEER, uptime_ms, now, now);
            let clocks = offsets.for_expiry(now, NodeId(1), &[1, 2, 3].map(NodeId)).unwrap();
            assert_eq!((clocks.set_ms, clocks.ttl_from_ms), (960_000, expected));
        }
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
