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
use super::memory::{Memory, Remembered, StartId};
use super::reports::{Process, REPORT_LIFETIME, Report, Reports, Since};

/// A process is considered unresponsive after this long without activity. HTTP/2 pings take as long
/// to detect a half-open connection.
pub(super) const SILENCE: Duration = Duration::from_secs(5);

/// The rejection of a peer's connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Refused {
    /// Tells the rejected node how to react.
    pub reason: wire::RefusalReason,
    /// Logged on both sides.
    pub sentence: String,
}

impl From<String> for Refused {
    fn from(sentence: String) -> Self {
        Self { reason: wire::RefusalReason::Unspecified, sentence }
    }
}

/// The fencing state of one peer.
#[derive(Debug)]
pub(super) struct Presence {
    /// The process that was accepted last.
    pub(super) last: Option<Process>,
    /// Its connections, in both directions.
    pub(super) connections: usize,
    /// The watermark before `last` was accepted.
    before: Option<Remembered>,
    /// Whether a probe has found that `last` no longer responds.
    gone: bool,
    /// The other nodes' reports about this peer.
    reports: Reports,
    /// The process that is being evicted, and the report that caused it.
    dropped: Option<(Process, Report)>,
}

/// The decision about a process that connects.
pub(super) enum Verdict {
    Accepted,
    /// Another process is connected to this node.
    Another(Process),
    /// Another process is connected to the given node.
    Elsewhere(Process, NodeId),
    /// Another process was accepted earlier, and its address must be probed first.
    Undecided(Process),
    /// The process is behind this watermark.
    WentBack(Remembered),
}

impl Presence {
    /// Creates the initial state from the stored watermark.
    pub fn new(incarnation: Incarnation, address: &str, memory: &Memory) -> watch::Sender<Self> {
        let before = memory.of(incarnation);
        let last = before.map(|remembered| Process {
            incarnation,
            start: remembered.start,
            address: address.to_owned(),
            accepted: None,
        });
        let (gone, reports, dropped) = (false, Reports::default(), None);
        watch::Sender::new(Self { last, connections: 0, before, gone, reports, dropped })
    }

    /// Decides whether to accept a process. `at_known_address` is true if it responded when this
    /// node dialled the peer's last known address. `uptime` is its current uptime.
    pub(super) fn offer(
        &mut self,
        hello: &PeerHello,
        in_place: bool,
        memory: &Memory,
        uptime: Duration,
        now: Instant,
    ) -> Verdict {
        let said = Remembered {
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
        let remembered = memory.of(hello.incarnation);
        if let Some(remembered) = remembered
            && went_back(&remembered, &said)
        {
            // A process that was running before `last` was accepted is not a later restore.
            let last = other.filter(|last| {
                last.start == remembered.start && last.age(now).is_some_and(|age| uptime > age)
            });
            return match last {
                Some(last) => self.offer_original(hello, said, last, in_place, memory, now),
                None => Verdict::WentBack(remembered),
            };
        }
        // For a process accepted before this node restarted, the uptime approximates the age.
        let age = same.as_ref().map_or(Duration::ZERO, |last| last.age(now).unwrap_or(uptime));
        // Ignore reports of a process that this node would itself reject.
        let known = if same.is_some() { self.before } else { remembered };
        let counts = |report: &Report| known.is_none_or(|known| !went_back(&known, &report.said));
        if self.connections == 0
            && let Some(report) =
                self.reports.against(hello.incarnation, hello.start, age, now, counts)
        {
            return Verdict::Elsewhere(report.process.clone(), report.by);
        }
        if let Some((dropped, _)) = &self.dropped {
            return Verdict::Another(dropped.clone());
        }
        if let Some(other) = other {
            if self.connections > 0 {
                return Verdict::Another(other);
            }
            if !in_place && !self.gone {
                return Verdict::Undecided(other);
            }
        }
        if same.is_none() {
            self.before = remembered;
        }
        memory.accepted(hello.incarnation, said);
        self.accept(hello, Since::of(age, now))
    }

    /// Decides on a process that is behind `last` but was already running when `last` was accepted,
    /// so that one of them is a clone. The process is accepted as the original only if:
    ///
    /// - another peer accepted it before this node accepted `last`,
    /// - it is not behind the watermark from before `last`, and
    /// - it responds at the address that this node dials.
    ///
    /// Only then is the watermark replaced, because a report or an incoming Hello may be delayed
    /// and does not prove that the process is alive.
    fn offer_original(
        &mut self,
        hello: &PeerHello,
        said: Remembered,
        last: Process,
        in_place: bool,
        memory: &Memory,
        now: Instant,
    ) -> Verdict {
        let counts = |report: &Report| {
            report.process.start == hello.start && self.counts(&report.said) && self.counts(&said)
        };
        let age = last.age(now).unwrap_or_default();
        let report = self.reports.against(last.incarnation, last.start, age, now, counts);
        let Some(accepted) = report.and_then(|report| report.process.accepted) else {
            return Verdict::Another(last);
        };
        if self.connections > 0 {
            return Verdict::Another(last);
        }
        if !in_place {
            return Verdict::Undecided(last);
        }
        let before = self.before.unwrap_or_default();
        let original = Remembered {
            boot_counter: said.boot_counter.max(before.boot_counter),
            start: said.start,
            log_sequence: said.log_sequence.max(before.log_sequence),
        };
        memory.corrected(hello.incarnation, original);
        self.accept(hello, accepted)
    }

    fn accept(&mut self, hello: &PeerHello, accepted: Since) -> Verdict {
        self.last = Some(Process {
            incarnation: hello.incarnation,
            start: hello.start,
            address: hello.peer_address.clone(),
            accepted: Some(accepted),
        });
        self.connections += 1;
        self.gone = false;
        Verdict::Accepted
    }

    /// Returns whether a process at this position may displace `last`. One that is behind the
    /// earlier watermark is itself an old copy.
    fn counts(&self, said: &Remembered) -> bool {
        self.before.is_none_or(|before| !went_back(&before, said))
    }

    /// Stores another peer's latest report. A report of an earlier process evicts the connected
    /// one, but leaves the watermark unchanged. Returns whether waiting processes should be woken.
    pub(super) fn reported(&mut self, by: NodeId, report: Option<Report>, now: Instant) -> bool {
        let is_news = self.reports.set(by, report.clone(), now);
        let Some((report, last)) = report.zip(self.connected().cloned()) else { return is_news };
        let process = &report.process;
        // Until then, the report may be about a predecessor that has exited.
        let is_late = |age: Duration| age < REPORT_LIFETIME;
        let is_earlier = last.incarnation == process.incarnation
            && last.start != process.start
            && last.age(now).is_some_and(|age| !is_late(age) && process.age(now) > Some(age))
            && self.counts(&report.said);
        if is_earlier {
            self.dropped = Some((last, report));
        }
        is_news || is_earlier
    }

    /// Returns the accepted process, if it is connected and not being evicted.
    pub(super) fn connected(&self) -> Option<&Process> {
        self.last.as_ref().filter(|_| self.connections > 0 && self.dropped.is_none())
    }

    /// Returns the report that evicts this process, if any.
    pub(super) fn dropped(&self, start: StartId) -> Option<&Report> {
        let (dropped, report) = self.dropped.as_ref()?;
        (dropped.start == start).then_some(report)
    }

    /// Records a closed connection. Returns whether it was the last one.
    pub(super) fn ended(&mut self) -> bool {
        self.connections -= 1;
        let last = self.connections == 0;
        if last {
            self.dropped = None;
        }
        last
    }

    /// Records that a probe did not find the accepted process. Returns whether the state changed.
    pub(super) fn not_found(&mut self) -> bool {
        let is_news = self.connections == 0 && !self.gone;
        self.gone |= is_news;
        is_news
    }
}

/// Returns whether a process is behind the watermark of another. A process is never compared with
/// itself, because its reports on different connections may be reordered.
fn went_back(remembered: &Remembered, said: &Remembered) -> bool {
    remembered.start != said.start
        && (said.boot_counter <= remembered.boot_counter
            || said.log_sequence < remembered.log_sequence)
}

#[cfg(test)]
mod tests;
