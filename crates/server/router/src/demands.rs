//! What the readers on this node need from keyspaces that set no retention.
//!
//! Readers only note that here. One task copies it into the cluster map, so that their number does
//! not affect how often the map changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_proto::v1::MapKeyspace;
use quorate_state_machine::LogTime;
use tokio::sync::Notify;

/// The retention of a keyspace that records on demand, and so how long a watcher can be away.
pub const DEMAND_RETENTION: Duration = Duration::from_secs(300);

/// What a reader needs from a keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Demand {
    /// It records its changes.
    Recording,
    /// It keeps them beyond [`DEMAND_RETENTION`], for a long snapshot scan.
    Keeping,
}

impl Demand {
    /// Returns the field with the time of the last renewal.
    pub fn stamp(self, keyspace: &mut MapKeyspace) -> &mut u64 {
        match self {
            Self::Recording => &mut keyspace.recording_demand,
            Self::Keeping => &mut keyspace.keeping_demand,
        }
    }
}

/// Returns the age of a stamp. One from a clock that was ahead counts as old, so it is renewed.
#[must_use]
pub fn stamp_age(stamp: u64, now: LogTime) -> Duration {
    Duration::from_millis(LogTime(stamp).millis().abs_diff(now.millis()))
}

/// Keeps a demand in use until it is dropped.
#[derive(Clone, Debug, Default)]
pub struct DemandGuard(Arc<()>);

/// The demands that are in use, by keyspace id.
#[derive(Debug, Default)]
pub struct Demands {
    used: Mutex<BTreeMap<(u32, Demand), DemandGuard>>,
    /// Notified when a reader waits for the map to show its demand.
    pub awaited: Notify,
}

impl Demands {
    /// Notes a use.
    pub(crate) fn add(&self, keyspace: u32, demand: Demand) -> DemandGuard {
        self.used.lock().entry((keyspace, demand)).or_default().clone()
    }

    /// Returns the demands that have been in use since the last call.
    pub fn take(&self) -> BTreeSet<(u32, Demand)> {
        let mut used = self.used.lock();
        let all = used.keys().copied().collect();
        used.retain(|_, guard| Arc::strong_count(&guard.0) > 1);
        all
    }
}
