//! Decides from the gossip records when a gray failure begins and ends.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_proto::raft::v1::GossipRecord;
use quorate_proto::v1::MemberState;

use super::{Fault, Faults};

/// The shortest sync of a slow disk, in milliseconds.
pub const SLOW_SYNC_MS: u32 = 250;
/// How many times longer than its peers a slow disk takes.
const SLOW_RATIO: u32 = 4;
/// How long a link must stay cut.
const LINK_DELAY: Duration = Duration::from_millis(750);
/// How long a disk must stay slow. Idle peers need this time to find that theirs are slow too.
const DISK_DELAY: Duration = Duration::from_millis(1_500);
/// No fault begins this soon after a node starts or returns, since its links open one by one.
const START_DELAY: Duration = Duration::from_secs(3);
/// How long a fault must be absent to end.
const END_DELAY: Duration = Duration::from_secs(1);
/// How long a fault stays recent. Each recurrence doubles this, up to [`DOUBLINGS_MAX`] times.
const RECENT_FOR: Duration = Duration::from_secs(10);
const DOUBLINGS_MAX: u32 = 4;
/// A fault that was absent for this long does not count as recurring.
const FORGET_AFTER: Duration = Duration::from_secs(300);

/// The history of the faults that one node has seen. It reads no clock.
#[derive(Debug, Default)]
pub struct FaultTracker {
    now: Duration,
    alive: BTreeMap<u64, Member>,
    /// Since when each symptom has been present.
    symptoms: BTreeMap<Fault, Duration>,
    confirmed: BTreeMap<Fault, History>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Member {
    version: u64,
    since: Duration,
    /// Its longest recent sync. When all disks recover, the syncs in flight end at different times,
    /// and the last one must not make its disk look slow.
    peak_ms: u32,
    peak_until: Duration,
}

#[derive(Clone, Copy, Debug)]
struct History {
    last_seen: Duration,
    is_active: bool,
    recurrences: u32,
}

impl FaultTracker {
    /// Advances time by `elapsed`, and returns the faults without [`Faults::unreachable`].
    pub fn observe<'a>(
        &mut self,
        records: impl IntoIterator<Item = &'a GossipRecord>,
        elapsed: Duration,
    ) -> Faults {
        self.now += elapsed;
        let now = self.now;
        let mut records = Vec::from_iter(records);
        records.retain(|it| it.state() == MemberState::Alive);
        self.alive = records.iter().map(|it| (it.node_id, self.member(it))).collect();
        let since = |fault| (fault, self.symptoms.get(&fault).copied().unwrap_or(now));
        self.symptoms = self.find_symptoms(&records).into_iter().map(since).collect();

        for (&fault, &since) in &self.symptoms {
            let has_lasted = self.has_lasted(fault, since);
            if let Some(known) = self.confirmed.get_mut(&fault) {
                known.recurrences += u32::from(has_lasted && !known.is_active);
                known.is_active |= has_lasted;
                // A brief symptom extends the wait of the leaders, but does not start a new one.
                if known.is_active || known.is_recent(now) {
                    known.last_seen = now;
                }
            } else if has_lasted {
                let history = History { last_seen: now, is_active: true, recurrences: 0 };
                self.confirmed.insert(fault, history);
            }
        }
        self.confirmed.retain(|_, it| now - it.last_seen < FORGET_AFTER);
        let mut faults = Faults::default();
        for (&fault, history) in &mut self.confirmed {
            history.is_active &= now - history.last_seen < END_DELAY;
            if history.is_active {
                faults.active.insert(fault);
            } else if history.is_recent(now) {
                faults.recent.insert(fault);
            }
        }
        faults
    }

    fn member(&self, record: &GossipRecord) -> Member {
        let new = Member { version: record.version, since: self.now, ..Member::default() };
        let known = self.alive.get(&record.node_id).filter(|it| it.version == record.version);
        let mut member = known.copied().unwrap_or(new);
        if record.sync_ms >= member.peak_ms || self.now >= member.peak_until {
            member.peak_ms = record.sync_ms;
            member.peak_until = self.now + Duration::from_millis(record.sync_ms.into());
        }
        member
    }

    fn find_symptoms(&self, records: &[&GossipRecord]) -> BTreeSet<Fault> {
        let mut found = BTreeSet::new();
        for record in records {
            let peers = record.cannot_reach.iter().filter(|peer| self.alive.contains_key(*peer));
            found.extend(peers.map(|peer| Fault::link(record.node_id, *peer)));
            found.extend(self.is_slow(record).then_some(Fault::SlowDisk(record.node_id)));
        }
        found
    }

    /// Returns whether more than half of the other nodes are much faster.
    fn is_slow(&self, record: &GossipRecord) -> bool {
        let known = self.confirmed.get(&Fault::SlowDisk(record.node_id));
        // A slow disk must fall to half of the limits, so that one near them does not flap.
        let factor = if known.is_some_and(|it| it.is_active) { 2 } else { 1 };
        let sync_ms = record.sync_ms.saturating_mul(factor);
        let faster = self.alive.values().filter(|it| it.peak_ms <= sync_ms / SLOW_RATIO);
        sync_ms >= SLOW_SYNC_MS && faster.count() * 2 >= self.alive.len()
    }

    fn has_lasted(&self, fault: Fault, since: Duration) -> bool {
        let delay = match fault {
            Fault::CutLink(..) => LINK_DELAY,
            Fault::SlowDisk(_) => DISK_DELAY,
        };
        let mut nodes = self.alive.iter().filter(|(node, _)| fault.affects(**node));
        self.now - since >= delay && nodes.all(|(_, it)| self.now - it.since >= START_DELAY)
    }
}

impl History {
    fn is_recent(&self, now: Duration) -> bool {
        now - self.last_seen < RECENT_FOR * 2u32.pow(self.recurrences.min(DOUBLINGS_MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK_MS: u64 = 250;

    #[derive(Default)]
    struct Cluster {
        tracker: FaultTracker,
        records: Vec<GossipRecord>,
        faults: Faults,
        /// How often leaders had to leave node 1.
        evictions: usize,
    }

    impl Cluster {
        fn of(nodes: u64) -> Self {
            let state = MemberState::Alive.into();
            let record = |node_id| GossipRecord { node_id, state, ..Default::default() };
            let records = (1..=nodes).map(record).collect();
            let mut cluster = Self { records, ..Self::default() };
            cluster.run(5_000);
            cluster
        }

        fn run(&mut self, millis: u64) -> Vec<Fault> {
            for _ in 0..millis / TICK_MS {
                let faults = self.tracker.observe(&self.records, Duration::from_millis(TICK_MS));
                self.evictions += usize::from(faults.affects(1) && !self.faults.avoids(1));
                self.faults = faults;
            }
            self.faults.active.iter().copied().collect()
        }

        fn syncs(&mut self, times: &[u32], millis: u64) -> Vec<Fault> {
            self.records.iter_mut().zip(times).for_each(|(it, time)| it.sync_ms = *time);
            self.run(millis)
        }

        /// Sets the nodes that node 2 cannot reach.
        fn cut(&mut self, peers: &[u64], millis: u64) -> Vec<Fault> {
            self.records[1].cannot_reach = peers.to_vec();
            self.run(millis)
        }
    }

    #[test]
    fn a_lasting_one_way_cut_affects_both_ends_until_ten_seconds_after_it() {
        let mut cluster = Cluster::of(3);
        assert_eq!(cluster.cut(&[1], 500), []);
        assert_eq!(cluster.cut(&[1], 500), [Fault::CutLink(1, 2)]);
        assert_eq!(cluster.cut(&[], 9_000), []);
        assert_eq!([1, 2, 3].map(|node| cluster.faults.avoids(node)), [true, true, false]);
        cluster.run(1_000);
        assert_eq!(cluster.faults, Faults::default());
    }

    #[test]
    fn a_node_that_is_down_or_has_just_started_has_no_cut_link() {
        let mut cluster = Cluster::of(3);
        cluster.records[0].version += 1;
        assert_eq!(cluster.cut(&[1], 2_500), []);
        cluster.records[0].set_state(MemberState::Down);
        assert_eq!(cluster.run(60_000), []);
    }

    #[test]
    fn a_link_that_flaps_for_an_hour_moves_leaders_a_few_times() {
        for (down, up, evictions) in
            [(500, 500, 0), (2_000, 2_000, 1), (2_000, 12_000, 2), (5_000, 120_000, 5)]
        {
            let mut cluster = Cluster::of(3);
            for _ in 0..3_600_000 / (down + up) {
                cluster.cut(&[1], down);
                cluster.cut(&[], up);
            }
            assert_eq!(cluster.evictions, evictions, "down for {down} ms, up for {up} ms");
            cluster.run(160_000);
            assert!(!cluster.faults.avoids(1));
            cluster.run(140_000);
            cluster.cut(&[1], 2_000);
            cluster.cut(&[], 10_000);
            assert!(!cluster.faults.avoids(1), "the flapping is forgotten");
        }
    }

    #[test]
    fn a_disk_is_slow_only_if_most_others_are_much_faster() {
        let slow = |times: &[u32]| Cluster::of(times.len() as u64).syncs(times, 2_000);
        assert_eq!(slow(&[1_500, 0, 300]), [Fault::SlowDisk(1)]);
        assert_eq!(slow(&[1_500, 900, 0, 0, 0]), [1, 2].map(Fault::SlowDisk));
        for times in [
            &[1_500][..],
            &[200, 0, 0],
            &[1_500, 1_500, 0],
            &[3_000, 1_500, 1_000],
            &[1_500, 1_500, 1_500, 0, 0],
        ] {
            assert_eq!(slow(times), [], "{times:?}");
        }
    }

    #[test]
    fn disks_that_slow_down_and_recover_together_move_nothing() {
        let mut cluster = Cluster::of(3);
        cluster.syncs(&[1_000, 0, 0], 1_250);
        cluster.syncs(&[3_000; 3], 30_000);
        cluster.syncs(&[3_000, 0, 0], 3_500);
        cluster.syncs(&[0; 3], 5_000);
        assert_eq!(cluster.evictions, 0);
    }

    #[test]
    fn a_disk_near_the_limit_stays_slow() {
        let mut cluster = Cluster::of(3);
        for (time, millis) in [(260, 2_000), (150, 30_000), (0, 500), (150, 1_000)] {
            assert_eq!(cluster.syncs(&[time], millis), [Fault::SlowDisk(1)]);
        }
        assert_eq!(cluster.syncs(&[110], 1_000), []);
    }
}
