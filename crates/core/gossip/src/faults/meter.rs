//! Summarizes a node's last few seconds as the [`Delays`] of its record.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use quorate_proto::raft::v1::Delays;

use crate::detector::{PEERS_LISTED_MAX, WORK_MS_MIN, stepped};

/// The time from one sample to the next.
pub const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// A sample that is this late shows that the process was stalled.
const STALL: Duration = Duration::from_millis(25);
/// The number of samples that are summarized.
const WINDOW: usize = u16::BITS as usize;

/// The measurements of one interval.
#[derive(Clone, Debug, Default)]
pub struct Sample {
    /// How long after its time this sample was taken.
    pub lateness: Duration,
    /// The CPU time that the process has used since its start, if other nodes need it for a
    /// comparison.
    pub cpu: Option<Duration>,
    /// How long entries wait to be applied, or reads for the disk.
    pub backlog: Duration,
    /// The link to each peer that may be running.
    pub links: BTreeMap<u64, LinkSample>,
}

/// The state of the link to a peer during one interval.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkSample {
    /// Whether an acknowledgement was late, or the connection is lost without a shutdown.
    pub is_late: bool,
    /// Whether entries were late with much data in flight.
    pub is_saturated: bool,
    /// The bytes of entries that the link has delivered.
    pub delivered: u64,
    /// Whether the connection is newly established, so that earlier samples no longer apply.
    pub is_new: bool,
}

/// The recent samples of one node. It reads no clock.
#[derive(Debug, Default)]
pub struct DelayMeter {
    now: Duration,
    stalls: Window,
    /// The samples in which each link was late, and in which it was saturated.
    links: BTreeMap<u64, (Window, Window)>,
    delivered: VecDeque<u64>,
    /// The time of each reading of the CPU time, and that reading.
    cpu: VecDeque<(Duration, Duration)>,
    reported: Delays,
}

/// One bit for each of the last samples.
#[derive(Clone, Copy, Debug, Default)]
struct Window(u16);

impl Window {
    fn push(&mut self, is_set: bool) {
        self.0 = self.0 << 1 | u16::from(is_set);
    }

    /// Returns the number of set bits in steps, so that it changes seldom. One alone is noise.
    fn count(self) -> u32 {
        self.0.count_ones().checked_ilog2().filter(|log| *log > 0).map_or(0, |log| 1 << log)
    }
}

fn push<T>(window: &mut VecDeque<T>, value: T) {
    if window.len() == WINDOW {
        window.pop_front();
    }
    window.push_back(value);
}

impl DelayMeter {
    /// Adds a sample. Returns the summary, or `None` if nothing was late.
    pub fn observe(&mut self, sample: &Sample) -> Option<Delays> {
        self.now += SAMPLE_INTERVAL + sample.lateness;
        let missed = sample.lateness.div_duration_f64(SAMPLE_INTERVAL) as usize;
        (0..missed.min(WINDOW)).for_each(|_| self.stalls.push(true));
        self.stalls.push(sample.lateness >= STALL);

        self.links.retain(|peer, _| sample.links.get(peer).is_some_and(|link| !link.is_new));
        for (peer, link) in &sample.links {
            let (late, saturated) = self.links.entry(*peer).or_default();
            late.push(link.is_late);
            saturated.push(link.is_saturated);
        }
        push(&mut self.delivered, sample.links.values().map(|link| link.delivered).sum());
        match sample.cpu {
            Some(used) => push(&mut self.cpu, (self.now, used)),
            None => self.cpu.clear(),
        }

        let counts = self.links.iter().map(|(peer, (late, _))| (*peer, late.count()));
        let backlog_ms = u32::try_from(sample.backlog.as_millis()).unwrap_or(u32::MAX);
        let backlog_ms = if backlog_ms < WORK_MS_MIN { 0 } else { backlog_ms };
        self.reported = Delays {
            backlog_ms: stepped(self.reported.backlog_ms, backlog_ms),
            late_links: counts.filter(|(_, count)| *count > 0).take(PEERS_LISTED_MAX).collect(),
            stalls: self.stalls.count(),
            millicores: stepped(self.reported.millicores, self.millicores()),
            saturated_kib: stepped(self.reported.saturated_kib, self.saturated_kib()),
        };
        (self.reported != Delays::default()).then(|| self.reported.clone())
    }

    /// Returns 0 until there are enough readings for the coarse CPU clock.
    fn millicores(&self) -> u32 {
        match (self.cpu.front(), self.cpu.back()) {
            (Some(first), Some(last)) if self.cpu.len() >= WINDOW / 4 => {
                let share = last.1.saturating_sub(first.1).div_duration_f64(last.0 - first.0);
                ((share * 1_000.0) as u32).max(1)
            }
            _ => 0,
        }
    }

    /// One saturated link says more about its peer than about this node.
    fn saturated_kib(&self) -> u32 {
        if self.links.values().filter(|(_, saturated)| saturated.count() > 0).count() < 2 {
            return 0;
        }
        let seconds = SAMPLE_INTERVAL.as_secs_f64() * self.delivered.len() as f64;
        (self.delivered.iter().sum::<u64>() as f64 / seconds / 1024.0) as u32
    }
}
