//! The result of a run: what happened, and the first property that did not hold.

use std::collections::BTreeSet;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Property {
    /// All founders form the same cluster.
    OneCluster,
    /// The state machine accepts every map that the controller proposes.
    ValidMap,
    /// Once a key's new owner serves, no earlier one does that can reach the members.
    OneOwner,
    /// A key's revisions grow, and only a recovery loses acknowledged writes.
    WritesKept,
    /// The last copy of a key is neither deleted nor ignored by a recovery.
    LastCopy,
    /// The survivors of a recovery stay until the shard has its replicas again.
    SurvivorsKept,
    /// A resize removes no working node in favour of an unreachable one.
    WorkingNodesKept,
    /// After the faults, the cluster reaches its size and placement, and serves every key.
    Convergence,
}

/// What the seeds must cover.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Event {
    Founded,
    FounderWiped,
    Joined,
    Replaced,
    Stopped,
    Wiped,
    Partitioned,
    Moved,
    MovedManyAtOnce,
    MoveUndone,
    Split,
    Merged,
    MergedAutomatically,
    MovedForLoad,
    ReshardingAborted,
    Shrunk,
    ResizeRefused,
    Recovered,
    RecoveredDuringMove,
    RecoveredDuringResharding,
    RecoveredAgain,
    RecoveredFromKeptCopy,
    RetiredNodeServed,
    RetiredNodeReturned,
    Converged,
}

impl Event {
    pub const COUNT: usize = Self::Converged as usize + 1;
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct History {
    /// The current time, in seconds.
    pub now: u64,
    pub lines: Vec<String>,
    pub events: BTreeSet<Event>,
    /// If set, other properties are ignored, so that they cannot end the run first.
    pub only: Option<Property>,
    pub violation: Option<(Property, String)>,
}

impl History {
    pub fn log(&mut self, line: &str) {
        self.lines.push(format!("{:>4} {line}", self.now));
    }

    pub fn note(&mut self, event: Event, has_occurred: bool) {
        self.events.extend(has_occurred.then_some(event));
    }

    pub fn violate(&mut self, property: Property, evidence: String) {
        if self.only.is_none_or(|only| only == property) {
            self.violation.get_or_insert((property, evidence));
        }
    }
}
