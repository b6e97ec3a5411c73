//! A history indexed by key, which is the input of every check.

use std::collections::BTreeMap;

use crate::access::{Access, Effect, accesses};
use crate::history::History;
use crate::operation::NEVER;
use crate::report::Finding;
use crate::step::Action;
use crate::timeline::Timeline;

/// The subhistory of one key.
#[derive(Debug)]
pub(crate) struct KeyHistory<'h> {
    /// The accesses, in invocation order.
    pub(crate) accesses: Vec<Access<'h>>,
    pub(crate) timeline: Timeline,
}

impl<'h> KeyHistory<'h> {
    fn of(accesses: Vec<Access<'h>>) -> KeyHistory<'h> {
        KeyHistory { timeline: Timeline::of(&accesses), accesses }
    }

    /// The lowest known revision.
    pub(crate) fn first_revision(&self) -> Option<u64> {
        self.timeline.range(..).next().map(|(revision, _)| revision)
    }

    /// Whether the key has increments and no other writes.
    pub(crate) fn is_counter(&self) -> bool {
        let mut writes = self.accesses.iter().filter(|it| it.action != Action::Get).peekable();
        writes.peek().is_some() && writes.all(|write| matches!(write.action, Action::Add(_)))
    }
}

/// A history indexed by key.
#[derive(Debug)]
pub(crate) struct IndexedHistory<'h> {
    pub(crate) history: &'h History,
    pub(crate) keys: BTreeMap<&'h str, KeyHistory<'h>>,
}

impl<'h> IndexedHistory<'h> {
    pub(crate) fn of(history: &'h History) -> IndexedHistory<'h> {
        let keys = accesses(history).into_iter().map(|(name, all)| (name, KeyHistory::of(all)));
        IndexedHistory { history, keys: keys.collect() }
    }

    /// Replaces revisions with commit times, which also order the writes across shards.
    pub(crate) fn by_commit_time(&self) -> IndexedHistory<'h> {
        let convert = |access: &Access<'h>| {
            let effect = match (access.effect, access.log_time) {
                (Effect::Observed, None) => return None,
                // The log gives the index of an indeterminate write, but not its time.
                (Effect::Wrote, None) if access.ended == NEVER => Effect::MayWrite,
                (effect, _) => effect,
            };
            // Conditions name real revisions.
            Some(Access { effect, revision: access.log_time, expect: None, held: None, ..*access })
        };
        let keys = self.keys.iter().map(|(name, key)| {
            (*name, KeyHistory::of(key.accesses.iter().filter_map(convert).collect()))
        });
        IndexedHistory { history: self.history, keys: keys.collect() }
    }

    /// Whether the key is a counter that a transaction adds to.
    pub(crate) fn is_account(&self, key: &KeyHistory) -> bool {
        let mut writes = key.accesses.iter().filter(|access| access.action != Action::Get);
        key.is_counter() && writes.any(|it| self.history.operations[it.operation].is_transaction())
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
