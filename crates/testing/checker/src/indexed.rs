//! A history indexed by key, which is the input of every check.

use std::collections::BTreeMap;

use crate::access::{Access, accesses};
use crate::history::History;
use crate::report::Finding;
use crate::timeline::Timeline;

/// The subhistory of one key.
#[derive(Debug)]
pub(crate) struct KeyHistory<'h> {
    /// The accesses, in invocation order.
    pub(crate) accesses: Vec<Access<'h>>,
    pub(crate) timeline: Timeline,
}

/// A history indexed by key.
#[derive(Debug)]
pub(crate) struct IndexedHistory<'h> {
    pub(crate) history: &'h History,
    pub(crate) keys: BTreeMap<&'h str, KeyHistory<'h>>,
}

impl<'h> IndexedHistory<'h> {
    pub(crate) fn of(history: &'h History) -> IndexedHistory<'h> {
        let keys = accesses(history).into_iter().map(|(name, accesses)| {
            let timeline = Timeline::of(&accesses);
            (name, KeyHistory { accesses, timeline })
        });
        IndexedHistory { history, keys: keys.collect() }
    }

    /// Creates a finding whose description ends with its operations.
    pub(crate) fn finding(
        &self,
        anomaly: &'static str,
        what: &str,
        operations: &[usize],
    ) -> Finding {
        let described: Vec<String> = operations.iter().map(|it| self.describe(*it)).collect();
        Finding::new(anomaly, format!("{what}: {}", described.join("; ")), operations.to_vec())
    }

    /// Formats an operation for a finding.
    pub(crate) fn describe(&self, operation: usize) -> String {
        self.history.operations[operation].to_string()
    }
}
