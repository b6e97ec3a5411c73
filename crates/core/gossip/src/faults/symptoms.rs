//! Finds the links and nodes that look faulty now.
//!
//! Every rule compares a node with the others, so nothing is found when all are slow.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_proto::raft::v1::{Delays, GossipRecord};
use quorate_proto::v1::{MemberState, SlowCause};

use super::{Fault, Slowness};

/// The shortest sync of a slow disk, in milliseconds.
pub const SLOW_SYNC_MS: u32 = 250;
/// The shortest backlog of a slow node. Checkpoints cause shorter ones.
const SLOW_BACKLOG_MS: u32 = 500;
/// With work that takes this long, a leader could barely serve.
const OUTAGE_MS: u32 = 1_000;
/// Of 16 samples, the fewest late ones of a slow link, and the fewest stalls of a slow node.
const SLOW_LATE_COUNT: u32 = 4;
const SLOW_STALL_COUNT: u32 = 8;
/// How many times worse than its peers a slow node is.
const SLOW_RATIO: u32 = 4;
/// A process that gets less CPU time than this is starved, whatever its peers need.
const MILLICORES_MIN: u32 = 60;
/// Links that deliver this many KiB per second are overloaded rather than faulty.
const OVERLOADED_KIB: u32 = 4 * 1024;
/// How long backlogs, stalls and saturation are remembered. Overloaded nodes have them in turns.
const LOAD_MEMORY: Duration = Duration::from_secs(10);

/// How clearly a symptom shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Strength {
    /// It only keeps leaders from returning.
    Faint,
    /// It keeps a fault active, so that one near the limit does not flap.
    Weak,
    /// It begins a fault, if it lasts.
    Strong,
}

impl Strength {
    fn of(value: u32, limit: u32) -> Self {
        match () {
            () if value >= limit => Self::Strong,
            () if value >= limit / 2 => Self::Weak,
            () => Self::Faint,
        }
    }
}

/// The strength of each symptom, with the details if it is that of a node.
pub(super) type Symptoms = BTreeMap<Fault, (Strength, Slowness)>;

/// The recent values that new reports are compared with.
#[derive(Debug, Default)]
pub(super) struct Comparison {
    /// The peaks of each node that is alive.
    peaks: BTreeMap<u64, Peaks>,
    /// The rate at which each node's links were last saturated.
    saturated_kib: BTreeMap<u64, u32>,
    saturated_until: Duration,
}

/// The highest recent values of one node.
#[derive(Debug, Default)]
struct Peaks {
    sync_ms: Peak,
    backlog_ms: Peak,
    /// Its CPU use while it had stalls.
    stalled_millicores: Peak,
}

#[derive(Debug, Default)]
struct Peak {
    value: u32,
    until: Duration,
}

impl Peak {
    fn raise(&mut self, value: u32, now: Duration, memory: Duration) {
        if value >= self.value || now >= self.until {
            *self = Self { value, until: now + memory };
        }
    }
}

static NO_DELAYS: Delays = Delays {
    backlog_ms: 0,
    late_links: BTreeMap::new(),
    stalls: 0,
    millicores: 0,
    saturated_kib: 0,
};

fn delays(record: &GossipRecord) -> &Delays {
    record.delays.as_ref().unwrap_or(&NO_DELAYS)
}

impl Comparison {
    /// Returns the symptoms in the records of all members.
    pub fn find(&mut self, records: &[&GossipRecord], now: Duration) -> Symptoms {
        let alive = records.iter().filter(|it| it.state() == MemberState::Alive);
        let alive: BTreeMap<u64, &GossipRecord> = alive.map(|it| (it.node_id, *it)).collect();
        self.remember(&alive, now);
        let reports = Reports::new(self, alive);
        let mut found = Symptoms::new();
        for record in records.iter().filter(|it| it.state() != MemberState::Left) {
            let node = record.node_id;
            found.extend(reports.slowness(node).map(|it| (Fault::SlowNode(node), it)));
        }
        for (fault, strength) in reports.faulty_links() {
            found.insert(fault, (strength, Slowness::default()));
        }
        found
    }

    fn remember(&mut self, alive: &BTreeMap<u64, &GossipRecord>, now: Duration) {
        self.peaks.retain(|node, _| alive.contains_key(node));
        for (&node, record) in alive {
            let (delays, peaks) = (delays(record), self.peaks.entry(node).or_default());
            // When all disks recover, the syncs in flight end at different times, and the last one
            // must not make its disk look slow.
            peaks.sync_ms.raise(record.sync_ms, now, Duration::from_millis(record.sync_ms.into()));
            peaks.backlog_ms.raise(delays.backlog_ms, now, LOAD_MEMORY);
            let millicores = if delays.stalls > 0 { delays.millicores } else { 0 };
            peaks.stalled_millicores.raise(millicores, now, LOAD_MEMORY);
            if delays.saturated_kib > 0 {
                self.saturated_kib.insert(node, delays.saturated_kib);
                self.saturated_until = now + LOAD_MEMORY;
            }
        }
        if now >= self.saturated_until {
            self.saturated_kib.clear();
        }
    }
}

/// The current reports of the nodes that are alive.
struct Reports<'a> {
    earlier: &'a Comparison,
    alive: BTreeMap<u64, &'a GossipRecord>,
    /// For each node, the count of late samples on each of its links, according to either end.
    late: BTreeMap<u64, BTreeMap<u64, u32>>,
}

impl<'a> Reports<'a> {
    fn new(earlier: &'a Comparison, alive: BTreeMap<u64, &'a GossipRecord>) -> Self {
        let mut late = BTreeMap::<u64, BTreeMap<u64, u32>>::new();
        for (&node, record) in &alive {
            for (&peer, &count) in &delays(record).late_links {
                for (one, other) in [(node, peer), (peer, node)] {
                    let known = late.entry(one).or_default().entry(other).or_default();
                    *known = count.max(*known);
                }
            }
        }
        Self { earlier, alive, late }
    }

    /// Combines the symptoms of a node. The first of the strongest ones is the cause.
    fn slowness(&self, node: u64) -> Option<(Strength, Slowness)> {
        let record = self.alive.get(&node);
        let (sync_ms, own) = record.map_or((0, &NO_DELAYS), |it| (it.sync_ms, delays(it)));
        let syncs = self.earlier.peaks.values().map(|it| it.sync_ms.value);
        let backlogs = self.earlier.peaks.values().map(|it| it.backlog_ms.value);
        let stalls = self.alive.values().map(|it| delays(it).stalls);
        let stalled = self.outlier_strength(own.stalls, SLOW_STALL_COUNT, stalls);
        let late = self.late_messages(node);
        let is_overloaded = stalled.or(late).is_some() && self.is_overloaded(node);
        let late = late.filter(|_| !is_overloaded);
        let starved = stalled.filter(|_| !is_overloaded && !self.shares_cpu_limit(node, own));
        let symptoms = [
            (SlowCause::Stalls, starved),
            (SlowCause::Syncs, self.outlier_strength(sync_ms, SLOW_SYNC_MS, syncs)),
            (SlowCause::Backlog, self.outlier_strength(own.backlog_ms, SLOW_BACKLOG_MS, backlogs)),
            (if stalled.is_some() { SlowCause::Stalls } else { SlowCause::Messages }, late),
        ];
        let (cause, strength) = symptoms.into_iter().rev().max_by_key(|it| it.1)?;
        let is_unresponsive = late >= Some(Strength::Weak);
        let is_outage = is_unresponsive || sync_ms.max(own.backlog_ms) >= OUTAGE_MS;
        // A use of 0 is not yet measured.
        let is_starved =
            starved >= Some(Strength::Weak) && (1..=MILLICORES_MIN).contains(&own.millicores);
        Some((strength?, Slowness { cause, is_unresponsive, is_starved, is_outage }))
    }

    /// Judges a value, if those of more than half of the other nodes are much smaller.
    fn outlier_strength(
        &self,
        value: u32,
        limit: u32,
        all: impl Iterator<Item = u32>,
    ) -> Option<Strength> {
        let better = || all.filter(|it| *it <= value / SLOW_RATIO).count();
        (value > 0 && better() * 2 >= self.alive.len()).then(|| Strength::of(value, limit))
    }

    /// Judges the links of a node. Two peers must be late with it, and hardly with any other.
    fn late_messages(&self, node: u64) -> Option<Strength> {
        let links =
            self.late.get(&node)?.iter().filter(|(peer, _)| self.is_outlier_link(**peer, node));
        let mut counts = Vec::from_iter(links.map(|(_, count)| *count));
        counts.sort_unstable();
        counts.iter().nth_back(1).map(|count| Strength::of(*count, SLOW_LATE_COUNT))
    }

    /// Returns whether `observer` is alive, and its other links are much better than that to
    /// `node`. In a larger cluster, one more may be late.
    fn is_outlier_link(&self, observer: u64, node: u64) -> bool {
        let links = &self.late[&observer];
        let as_late = links.values().filter(|count| **count > links[&node] / SLOW_RATIO).count();
        let others = self.alive.len() - usize::from(self.alive.contains_key(&node));
        self.alive.contains_key(&observer) && as_late <= if others >= 4 { 2 } else { 1 }
    }

    /// Returns whether a node is late because of a load that would make any leader late.
    fn is_overloaded(&self, node: u64) -> bool {
        let Some(own) = self.alive.get(&node).map(|it| delays(it)) else { return false };
        let prompt = self.alive.values().map(|it| delays(it)).filter(|it| it.stalls < own.stalls);
        let needed = prompt.map(|it| it.millicores + it.millicores / 4).max().unwrap_or(0);
        let is_computing = own.stalls > 0 && own.millicores > needed.max(MILLICORES_MIN);
        let rate = own.saturated_kib;
        let mut others = self.earlier.saturated_kib.iter().filter(|(other, _)| **other != node);
        is_computing || rate >= OVERLOADED_KIB || others.any(|(_, it)| rate > 0 && *it <= 2 * rate)
    }

    /// Returns whether another node has recently stalled at about the same CPU use. With equal CPU
    /// limits, all overloaded nodes use the same amount, and chance decides which stalls most.
    fn shares_cpu_limit(&self, node: u64, own: &Delays) -> bool {
        let others = self.earlier.peaks.iter().filter(|(other, _)| **other != node);
        let mut limits = others.map(|(_, it)| it.stalled_millicores.value);
        let used = own.millicores;
        used > MILLICORES_MIN && limits.any(|limit| limit.abs_diff(used) <= used / 3)
    }

    /// Returns the cut links, and the slow ones that no slow node explains.
    fn faulty_links(&self) -> Vec<(Fault, Strength)> {
        let (mut cut, mut found) = (BTreeSet::new(), Vec::new());
        for (&node, record) in &self.alive {
            let peers = record.cannot_reach.iter().filter(|peer| self.alive.contains_key(*peer));
            cut.extend(peers.map(|peer| Fault::link(node, *peer)));
            for (&peer, &count) in delays(record).late_links.iter().filter(|it| node < *it.0) {
                // A backlog in one direction is usually a follower that catches up.
                let back = self.alive.get(&peer).and_then(|it| delays(it).late_links.get(&node));
                let is_alone = |(end, other)| {
                    self.is_outlier_link(end, other)
                        && self.late_messages(end).is_none()
                        && !self.is_overloaded(end)
                };
                if let Some(&back) = back
                    && self.alive.len() > 2
                    && [(node, peer), (peer, node)].into_iter().all(is_alone)
                {
                    let strength = Strength::of(count.min(back), SLOW_LATE_COUNT);
                    found.push((Fault::link(node, peer), strength));
                }
            }
        }
        found.extend(cut.into_iter().map(|fault| (fault, Strength::Strong)));
        found
    }
}
