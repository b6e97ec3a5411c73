//! Liveness reports: which process of a peer the other nodes are connected to.
//!
//! They let a node that is partitioned from a peer reject a clone of that peer's data directory:
//! the process that any node accepted first wins. Each node sends its list of live processes
//! (`Frame.live`) to all peers, once a second and after each change. A report is valid for
//! [`REPORT_LIFETIME`], and covers only processes that were active within that time. A node that
//! really moved or restarted is therefore rejected for at most twice that time.
//!
//! # Repeats
//!
//! An unchanged list is sent as a repeat (`roster`). The fence is as strong as with full lists:
//!
//! - The sender checks its connections before every announcement, so a repeat vouches for the same
//!   processes as a full list would.
//! - A repeat refers to the last list on its own stream. A stream starts with a full list, and its
//!   frames are numbered without gaps, so no change can be missed.
//! - The receiver restores the list, with ages from the sender's clock, and handles it like any
//!   other. A repeat thus renews reports and evicts clones, and reports expire without one.
//! - Only the log sequences are older. They serve to ignore the report of a process that is behind
//!   another's mark, and a true successor is not behind even in its Hello. Rollbacks are
//!   detected from a node's own Hello and frames, never from a list.
//!
//! # Large clusters
//!
//! A node with many peers announces less often (`pace`), and states its interval each time. Every
//! limit on silence, including [`REPORT_LIFETIME`], grows by as much as the interval, so that a
//! live original is reported without gaps. A change that follows another waits for up to three
//! quarters of the interval; a clone that is accepted meanwhile is evicted later.
//!
//! # Ordering processes
//!
//! Each node measures how long ago it first accepted a process. After a restart it no longer knows,
//! and uses the uptime that the process reports. A node may accept a clone and only later receive a
//! report of an earlier process. It then evicts the clone, but not until [`REPORT_LIFETIME`] after
//! accepting it: before that, the report could be about a predecessor that has exited.
//!
//! Reports close and reject connections, but never change marks. The original's mark
//! replaces the clone's only if the original responds at the address that this node dials, is
//! reported by another peer, and is not behind the mark from before the clone. Reports of a
//! process behind that mark are ignored.
//!
//! # Limitations
//!
//! - If no node is connected to the original, the clone is treated as a node that moved.
//! - Two sides of a partition may each accept one of the processes and count its votes. What the
//!   clone promised is forgotten once the partition heals.
//! - A node that accepted the clone and then restarted has lost the earlier mark. It ignores
//!   reports of the original and rejects it as rolled back, permanently if the original connects
//!   before the clone does.
//! - A node that accepted the clone again after the clone restarted ignores reports of the original
//!   and rejects it. Other nodes may still accept the original.
//! - A node that cannot dial the original rejects it, even if the original can dial that node.
//! - Two processes that different nodes accept within one message delay may both stay.
//! - A report delayed by more than [`REPORT_LIFETIME`], as in the buffers of a paused node, may
//!   evict the peer's next process until the next list arrives.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use quorate_proto::ids::Incarnation;
use quorate_raft::NodeId;

use super::peer_marks::{PeerMark, StartId};

/// How long a report is valid, and how recently a process must have been active to be reported,
/// at the full pace.
pub(super) const REPORT_LIFETIME: Duration = Duration::from_secs(3);

/// A process of a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PeerProcess {
    pub incarnation: Incarnation,
    pub start: StartId,
    /// Its advertised address.
    pub address: String,
    /// When this node, or the reporting node, accepted it, if known.
    pub accepted: Option<PastInstant>,
}

/// A time in the past. Unlike an [`Instant`], it may predate this machine's boot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PastInstant {
    at: Instant,
    before: Duration,
}

impl PastInstant {
    /// Returns the time `age` before `now`.
    pub fn ago(age: Duration, now: Instant) -> Self {
        Self { at: now, before: age }
    }

    pub fn age(self, now: Instant) -> Duration {
        self.before.saturating_add(now.saturating_duration_since(self.at))
    }
}

impl PeerProcess {
    /// Returns the time since the process was accepted, if known.
    pub fn age(&self, now: Instant) -> Option<Duration> {
        self.accepted.map(|accepted| accepted.age(now))
    }
}

/// Another node's report that a process is alive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LivenessReport {
    /// The reporting node.
    pub by: NodeId,
    pub received_at: Instant,
    /// [`REPORT_LIFETIME`] at the reporter's pace.
    pub lifetime: Duration,
    pub process: PeerProcess,
    /// The reporter's mark for the process.
    pub peer_mark: PeerMark,
}

/// The latest report from each other node about one peer.
#[derive(Debug, Default)]
pub(super) struct LivenessReports(BTreeMap<NodeId, LivenessReport>);

impl LivenessReports {
    /// Returns the process of the newest report, unless that has expired.
    pub fn newest(&self, now: Instant) -> Option<&PeerProcess> {
        let fresh = self.0.values().filter(|report| is_fresh(report, now));
        fresh.max_by_key(|report| report.received_at).map(|report| &report.process)
    }

    /// Replaces the report from `by`. Returns whether the reported process has changed.
    pub fn set(&mut self, by: NodeId, report: Option<LivenessReport>, now: Instant) -> bool {
        let after = report.as_ref().map(|report| report.process.start);
        let before = match report {
            Some(report) => self.0.insert(by, report),
            None => self.0.remove(&by),
        };
        let changed = before.map(|report| report.process.start) != after;
        // A sweep for every report would make a node's work cubic in the size of the cluster.
        if changed {
            self.0.retain(|node, report| *node == by || is_fresh(report, now));
        }
        changed
    }

    /// Finds a valid report of another process that was accepted more than `age` ago. Only reports
    /// that satisfy `counts` are considered.
    pub fn find_conflict(
        &self,
        incarnation: Incarnation,
        start: StartId,
        age: Duration,
        now: Instant,
        counts: impl Fn(&LivenessReport) -> bool,
    ) -> Option<&LivenessReport> {
        self.0.values().find(|report| {
            let process = &report.process;
            is_fresh(report, now)
                && process.incarnation == incarnation
                && process.start != start
                && process.age(now).is_some_and(|other| other > age)
                && counts(report)
        })
    }
}

fn is_fresh(report: &LivenessReport, now: Instant) -> bool {
    now.saturating_duration_since(report.received_at) < report.lifetime
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: Incarnation = Incarnation(7);

    fn report(by: u64, start: u64, age_s: u64, received_at: Instant) -> Option<LivenessReport> {
        let (start, age) = (StartId(start), Duration::from_secs(age_s));
        let (address, accepted) = (String::new(), Some(PastInstant::ago(age, received_at)));
        let process = PeerProcess { incarnation: NODE, start, address, accepted };
        let peer_mark = PeerMark { boot_counter: 1, start, log_sequence: 1 };
        Some(LivenessReport {
            by: NodeId(by),
            received_at,
            lifetime: REPORT_LIFETIME,
            process,
            peer_mark,
        })
    }

    /// Returns the node whose report conflicts with process 9, accepted `age_s` seconds ago.
    fn find_conflict(reports: &LivenessReports, age_s: u64, now: Instant) -> Option<NodeId> {
        let age = Duration::from_secs(age_s);
        reports.find_conflict(NODE, StartId(9), age, now, |_| true).map(|report| report.by)
    }

    #[test]
    fn a_report_holds_for_its_life_and_against_later_processes_only() {
        let began = Instant::now();
        let mut reports = LivenessReports::default();
        assert!(reports.set(NodeId(2), report(2, 1, 60, began), began));
        assert_eq!(find_conflict(&reports, 0, began), Some(NodeId(2)));
        assert_eq!(find_conflict(&reports, 59, began), Some(NodeId(2)));
        assert_eq!(find_conflict(&reports, 61, began), None, "it was accepted earlier");
        let last = began + REPORT_LIFETIME - Duration::from_millis(1);
        assert_eq!(find_conflict(&reports, 61, last), Some(NodeId(2)), "it grows older");
        assert_eq!(find_conflict(&reports, 0, began + REPORT_LIFETIME), None, "it has expired");
        let other =
            reports.find_conflict(Incarnation(8), StartId(9), Duration::ZERO, began, |_| true);
        assert_eq!(other, None);
        let refused = reports.find_conflict(NODE, StartId(9), Duration::ZERO, began, |_| false);
        assert_eq!(refused, None, "that has gone back itself");
    }

    #[test]
    fn a_list_replaces_the_one_before_it_and_none_outlives_its_reporter() {
        let began = Instant::now();
        let mut reports = LivenessReports::default();
        assert!(reports.set(NodeId(2), report(2, 1, 60, began), began));
        assert!(!reports.set(NodeId(2), report(2, 1, 61, began), began), "no news");
        assert!(reports.set(NodeId(2), report(2, 9, 61, began), began));
        assert_eq!(find_conflict(&reports, 0, began), None, "it is reported itself");
        assert!(reports.set(NodeId(3), report(3, 1, 60, began), began));
        assert!(reports.set(NodeId(3), None, began));
        assert_eq!(find_conflict(&reports, 0, began), None);
        // An expired report is removed when another one changes.
        reports.set(NodeId(3), report(3, 1, 60, began), began + REPORT_LIFETIME);
        assert_eq!(reports.0.len(), 1);
    }
}
