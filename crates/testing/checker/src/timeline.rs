//! The versions of a key in revision order.
//!
//! Revisions give the order of writes without a search. A version's content comes from the
//! acknowledged write at that revision, or else from an operation that observed it.

use std::collections::BTreeMap;
use std::ops::RangeBounds;

use crate::access::{Access, Effect};
use crate::step::Action;
use crate::value::{Content, Value};

/// The state of a key from one revision on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Version {
    pub(crate) content: Content,
    /// The operation that wrote it, if that is known.
    pub(crate) writer: Option<usize>,
}

/// The versions of a key.
#[derive(Debug, Default)]
pub(crate) struct Timeline {
    versions: BTreeMap<u64, Version>,
    /// Revisions at which the key was removed.
    removals: Vec<u64>,
    /// The invocation time of the first indeterminate delete.
    unknown_removal: Option<u64>,
    /// Whether every response reports its revision.
    pub(crate) is_complete: bool,
}

/// Returns the content after a write, as far as it is known.
fn content_after(access: &Access) -> Content {
    match access.action {
        Action::Put(value) => Content::Value(Value::Number(value)),
        Action::Delete => Content::Absent,
        Action::Get | Action::Add(_) | Action::Append(_) => access.content.clone(),
    }
}

impl Timeline {
    /// Collects a key's versions. If two writes claim one revision, the first wins.
    pub(crate) fn of(accesses: &[Access]) -> Timeline {
        let mut timeline = Timeline::default();
        let mut answered = accesses.iter().filter(|access| access.is_answered());
        timeline.is_complete = answered.all(|access| access.revision.is_some());
        // Include deletes resolved from the log: even after a no-op, the key is absent.
        let wrote = |access: &&Access| matches!(access.effect, Effect::Wrote | Effect::MayWrite);
        for access in accesses.iter().filter(wrote) {
            let Some(revision) = access.revision.filter(|revision| *revision > 0) else { continue };
            let (content, writer) = (content_after(access), Some(access.operation));
            timeline.versions.entry(revision).or_insert(Version { content, writer });
        }
        timeline.add_seen(accesses);
        let removed = timeline.versions.iter().filter(|(_, v)| v.content == Content::Absent);
        timeline.removals = removed.map(|(revision, _)| *revision).collect();
        let unknown = accesses.iter().filter(|access| access.effect == Effect::MayWrite);
        let unknown =
            unknown.filter(|access| access.action == Action::Delete && access.revision.is_none());
        timeline.unknown_removal = unknown.map(|access| access.begun).min();
        timeline
    }

    /// Adds versions known only from reads, and attributes them to indeterminate writes by value.
    fn add_seen(&mut self, accesses: &[Access]) {
        let unknown = accesses.iter().filter(|access| access.effect == Effect::MayWrite);
        let writers: BTreeMap<i64, usize> =
            unknown.filter_map(|access| Some((access.writes()?, access.operation))).collect();
        for access in accesses.iter().filter(|access| access.effect == Effect::Observed) {
            let Some(revision) = access.revision.filter(|revision| *revision > 0) else { continue };
            let version = self.versions.entry(revision);
            let version = version.or_insert(Version { content: Content::Hidden, writer: None });
            if version.content.is_hidden() {
                version.content = access.content.clone();
            }
            if version.writer.is_none() {
                let last = version.content.elements().last();
                version.writer = last.and_then(|value| writers.get(value)).copied();
            }
        }
    }

    pub(crate) fn get(&self, revision: u64) -> Option<&Version> {
        self.versions.get(&revision)
    }

    /// The versions of a range of revisions, ascending.
    pub(crate) fn range(
        &self,
        revisions: impl RangeBounds<u64>,
    ) -> impl DoubleEndedIterator<Item = (u64, &Version)> {
        self.versions.range(revisions).map(|(revision, version)| (*revision, version))
    }

    /// Whether an indeterminate delete was invoked by this time.
    pub(crate) fn may_be_deleted(&self, by: u64) -> bool {
        self.unknown_removal.is_some_and(|begun| begun <= by)
    }

    /// Returns the first revision from `revision` on at which the key is known to be absent. The
    /// initial state is revision 0.
    pub(crate) fn absent_from(&self, revision: u64) -> Option<u64> {
        let next = self.removals.partition_point(|removal| *removal < revision);
        if revision == 0 { Some(0) } else { self.removals.get(next).copied() }
    }
}
