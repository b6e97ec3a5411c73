//! Process fencing: decides which process is accepted as a peer.
//!
//! Two processes on copies of one data directory have the same identity except for the start id. If
//! both were accepted, one replica could vote twice. So other processes are rejected while the
//! accepted one has a responsive connection; a half-open connection is closed.
//!
//! When no connection is left, another process is accepted only after this node has probed the
//! peer's last known address. After a network failure or a restart of this node both may be
//! connecting, and the one at that address is the original. A node that moved is not found there,
//! and is accepted at its new address.
//!
//! During a partition, the reports of other peers are also considered; see `liveness`.

use std::time::{Duration, Instant};

use quorate_proto::ids::Incarnation;
use quorate_proto::raft::v1 as wire;
use quorate_raft::NodeId;
use tokio::sync::watch;

use super::hello::PeerHello;
use super::liveness::{LivenessReport, LivenessReports, PastInstant, PeerProcess};
use super::peer_marks::{PeerMark, PeerMarks, StartId};

/// A process is considered unresponsive after this long without activity. HTTP/2 pings take as long
/// to detect a half-open connection.
pub(super) const INACTIVITY_TIMEOUT: Duration = Duration::from_secs(5);

/// The rejection of a peer's connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PeerRejection {
    /// Tells the rejected node how to react.
    pub reason: wire::RefusalReason,
    /// Logged on both sides.
    pub message: String,
}

impl From<String> for PeerRejection {
    fn from(message: String) -> Self {
        Self { reason: wire::RefusalReason::Unspecified, message }
    }
}

/// The fencing state of one peer.
#[derive(Debug)]
pub(super) struct ProcessFence {
    /// The process that was accepted last.
    pub(super) last: Option<PeerProcess>,
    /// Its connections, in both directions.
    pub(super) connections: usize,
    /// The mark before `last` was accepted.
    previous: Option<PeerMark>,
    /// Whether a probe has found that `last` no longer responds.
    gone: bool,
    /// The other nodes' reports about this peer.
    pub(super) reports: LivenessReports,
    /// The process that is being evicted, and the report that caused it.
    eviction: Option<(PeerProcess, LivenessReport)>,
}

/// The decision about a process that connects.
pub(super) enum FenceDecision {
    Accepted,
    /// Another process is connected to this node.
    Duplicate(PeerProcess),
    /// Another process is connected to the given node.
    DuplicateElsewhere(PeerProcess, NodeId),
    /// Another process was accepted earlier, and its address must be probed first.
    NeedsProbe(PeerProcess),
    /// The process is behind this mark.
    RolledBack(PeerMark),
}

impl ProcessFence {
    /// Creates the initial state from the stored mark.
    pub fn new(
        incarnation: Incarnation,
        address: &str,
        peer_marks: &PeerMarks,
    ) -> watch::Sender<Self> {
        let previous = peer_marks.get(incarnation);
        let last = previous.map(|stored| PeerProcess {
            incarnation,
            start: stored.start,
            address: address.to_owned(),
            accepted: None,
        });
        let (gone, reports, eviction) = (false, LivenessReports::default(), None);
        watch::Sender::new(Self { last, connections: 0, previous, gone, reports, eviction })
    }

    /// Decides whether to accept a process. `at_known_address` is true if it responded when this
    /// node dialled the peer's last known address. `uptime` is its current uptime.
    pub(super) fn decide(
        &mut self,
        hello: &PeerHello,
        at_known_address: bool,
        peer_marks: &PeerMarks,
        uptime: Duration,
        now: Instant,
    ) -> FenceDecision {
        let peer_mark = PeerMark {
            boot_counter: hello.boot_counter,
            start: hello.start,
            log_sequence: hello.log_sequence,
        };
        // `check_hello` has already rejected an outdated incarnation.
        let last = self.last.clone().filter(|last| last.incarnation == hello.incarnation);
        let (same, other) = match last {
            Some(last) if last.start == hello.start => (Some(last), None),
            other => (None, other),
        };
        let stored = peer_marks.get(hello.incarnation);
        if let Some(stored) = stored
            && is_rolled_back(&stored, &peer_mark)
        {
            // A process that was running before `last` was accepted is not a later restore.
            let last = other.filter(|last| {
                last.start == stored.start && last.age(now).is_some_and(|age| uptime > age)
            });
            return match last {
                Some(last) => {
                    self.decide_original(hello, peer_mark, last, at_known_address, peer_marks, now)
                }
                None => FenceDecision::RolledBack(stored),
            };
        }
        // For a process accepted before this node restarted, the uptime approximates the age.
        let age = same.as_ref().map_or(Duration::ZERO, |last| last.age(now).unwrap_or(uptime));
        // Ignore reports of a process that this node would itself reject.
        let known = if same.is_some() { self.previous } else { stored };
        let counts = |report: &LivenessReport| {
            known.is_none_or(|known| !is_rolled_back(&known, &report.peer_mark))
        };
        if self.connections == 0
            && let Some(report) =
                self.reports.find_conflict(hello.incarnation, hello.start, age, now, counts)
        {
            return FenceDecision::DuplicateElsewhere(report.process.clone(), report.by);
        }
        if let Some((evicted, _)) = &self.eviction {
            return FenceDecision::Duplicate(evicted.clone());
        }
        if let Some(other) = other {
            if self.connections > 0 {
                return FenceDecision::Duplicate(other);
            }
            if !at_known_address && !self.gone {
                return FenceDecision::NeedsProbe(other);
            }
        }
        if same.is_none() {
            self.previous = stored;
        }
        peer_marks.record_accepted(hello.incarnation, peer_mark);
        self.accept(hello, PastInstant::ago(age, now))
    }

    /// Decides on a process that is behind `last` but was already running when `last` was accepted,
    /// so that one of them is a clone. The process is accepted as the original only if:
    ///
    /// - another peer accepted it before this node accepted `last`,
    /// - it is not behind the mark from before `last`, and
    /// - it responds at the address that this node dials.
    ///
    /// Only then is the mark replaced, because a report or an incoming Hello may be delayed
    /// and does not prove that the process is alive.
    fn decide_original(
        &mut self,
        hello: &PeerHello,
        peer_mark: PeerMark,
        last: PeerProcess,
        at_known_address: bool,
        peer_marks: &PeerMarks,
        now: Instant,
    ) -> FenceDecision {
        let counts = |report: &LivenessReport| {
            report.process.start == hello.start
                && self.may_displace(&report.peer_mark)
                && self.may_displace(&peer_mark)
        };
        let age = last.age(now).unwrap_or_default();
        let report = self.reports.find_conflict(last.incarnation, last.start, age, now, counts);
        let Some(accepted) = report.and_then(|report| report.process.accepted) else {
            return FenceDecision::Duplicate(last);
        };
        if self.connections > 0 {
            return FenceDecision::Duplicate(last);
        }
        if !at_known_address {
            return FenceDecision::NeedsProbe(last);
        }
        let previous = self.previous.unwrap_or_default();
        let original = PeerMark {
            boot_counter: peer_mark.boot_counter.max(previous.boot_counter),
            start: peer_mark.start,
            log_sequence: peer_mark.log_sequence.max(previous.log_sequence),
        };
        peer_marks.overwrite(hello.incarnation, original);
        self.accept(hello, accepted)
    }

    fn accept(&mut self, hello: &PeerHello, accepted: PastInstant) -> FenceDecision {
        self.last = Some(PeerProcess {
            incarnation: hello.incarnation,
            start: hello.start,
            address: hello.peer_address.clone(),
            accepted: Some(accepted),
        });
        self.connections += 1;
        self.gone = false;
        FenceDecision::Accepted
    }

    /// Returns whether a process at this position may displace `last`. One that is behind the
    /// earlier mark is itself an old copy.
    fn may_displace(&self, peer_mark: &PeerMark) -> bool {
        self.previous.is_none_or(|previous| !is_rolled_back(&previous, peer_mark))
    }

    /// Stores another peer's latest report. A report of an earlier process evicts the connected
    /// one, but leaves the mark unchanged. Returns whether waiting processes should be woken.
    pub(super) fn record_report(
        &mut self,
        by: NodeId,
        report: Option<LivenessReport>,
        now: Instant,
    ) -> bool {
        let eviction = self.connected().zip(report.as_ref()).filter(|(last, report)| {
            let process = &report.process;
            // Until then, the report may be about a predecessor that has exited.
            let is_late = |age: Duration| age < report.lifetime;
            last.incarnation == process.incarnation
                && last.start != process.start
                && last.age(now).is_some_and(|age| !is_late(age) && process.age(now) > Some(age))
                && self.may_displace(&report.peer_mark)
        });
        let eviction = eviction.map(|(last, report)| (last.clone(), report.clone()));
        let evicts = eviction.is_some();
        if evicts {
            self.eviction = eviction;
        }
        self.reports.set(by, report, now) || evicts
    }

    /// Returns the accepted process, if it is connected and not being evicted.
    pub(super) fn connected(&self) -> Option<&PeerProcess> {
        self.last.as_ref().filter(|_| self.connections > 0 && self.eviction.is_none())
    }

    /// Returns the report that evicts this process, if any.
    pub(super) fn eviction(&self, start: StartId) -> Option<&LivenessReport> {
        let (evicted, report) = self.eviction.as_ref()?;
        (evicted.start == start).then_some(report)
    }

    /// Records a closed connection. Returns whether it was the last one.
    pub(super) fn connection_closed(&mut self) -> bool {
        self.connections -= 1;
        let last = self.connections == 0;
        if last {
            self.eviction = None;
        }
        last
    }

    /// Records that a probe did not find the accepted process. Returns whether the state changed.
    pub(super) fn probe_failed(&mut self) -> bool {
        let changed = self.connections == 0 && !self.gone;
        self.gone |= changed;
        changed
    }
}

/// Returns whether a process is behind the mark of another. A process is never compared with
/// itself, because its reports on different connections may be reordered.
fn is_rolled_back(stored: &PeerMark, peer_mark: &PeerMark) -> bool {
    stored.start != peer_mark.start
        && (peer_mark.boot_counter <= stored.boot_counter
            || peer_mark.log_sequence < stored.log_sequence)
}

#[cfg(test)]
mod tests;
