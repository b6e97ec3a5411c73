//! The dependency graph of transactions.

use std::collections::{BTreeMap, HashMap, HashSet};

use crate::access::{Access, Effect};
use crate::history::History;
use crate::indexed::{IndexedHistory, KeyHistory};
use crate::operation::NEVER;
use crate::report::Finding;
use crate::step::Action;

/// The reason why one transaction must precede another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Dependency {
    WriteWrite,
    WriteRead,
    ReadWrite,
    Time,
}

/// An outgoing edge.
#[derive(Clone, Copy, Debug)]
pub(super) struct Edge<'h> {
    pub(super) to: usize,
    pub(super) dependency: Dependency,
    /// The key that causes the dependency.
    pub(super) key: Option<&'h str>,
}

/// The dependency graph.
pub(super) struct Graph<'h> {
    /// Each node's outgoing edges. The first nodes are the operations of the history.
    pub(super) after: Vec<Vec<Edge<'h>>>,
    operations: usize,
}

/// The versions of a key, as far as their order is known.
struct Versions {
    /// The writer of each version.
    writers: Vec<Option<usize>>,
    /// Each reader, with the number of versions that it observed.
    readers: Vec<(usize, usize)>,
    /// Writes that follow all of these versions.
    later: Vec<usize>,
}

impl<'h> Graph<'h> {
    /// Builds the graph of data dependencies, and reports lists with incompatible orders.
    pub(super) fn of(view: &IndexedHistory<'h>) -> (Graph<'h>, Vec<Finding>) {
        let operations = view.history.operations.len();
        let mut graph = Graph { after: vec![Vec::new(); operations], operations };
        let mut findings = Vec::new();
        // Across shards, only transactions are atomic.
        let is_atomic = |access: &&Access| {
            let operation = &view.history.operations[access.operation];
            let parts = operation.answer().map_or(0, |answer| answer.parts.len());
            let in_one_shard = operation.request.scan.is_none() && parts < 2;
            access.strong && (in_one_shard || operation.is_transaction())
        };
        let committed = observed_appenders(view);
        for (name, key) in &view.keys {
            let accesses: Vec<&Access> = key.accesses.iter().filter(is_atomic).collect();
            let appends = accesses.iter().any(|access| matches!(access.action, Action::Append(_)));
            let versions = if appends {
                by_lists(view, name, &accesses, &committed)
            } else {
                Ok(by_revisions(key, &accesses))
            };
            match versions {
                Ok(versions) => graph.add(name, &versions),
                Err(finding) => findings.push(finding),
            }
        }
        (graph, findings)
    }

    /// Whether a node is an operation. The others are completion times.
    pub(super) fn is_operation(&self, node: usize) -> bool {
        node < self.operations
    }

    fn link(&mut self, from: usize, to: usize, dependency: Dependency, key: Option<&'h str>) {
        if from != to {
            self.after[from].push(Edge { to, dependency, key });
        }
    }

    fn add(&mut self, key: &'h str, versions: &Versions) {
        let writers = &versions.writers;
        let known: Vec<usize> = writers.iter().copied().flatten().collect();
        for pair in known.windows(2) {
            self.link(pair[0], pair[1], Dependency::WriteWrite, Some(key));
        }
        for (reader, seen) in &versions.readers {
            if let Some(Some(writer)) = seen.checked_sub(1).map(|last| writers[last]) {
                self.link(writer, *reader, Dependency::WriteRead, Some(key));
            }
            let next = writers[*seen..].iter().copied().flatten().next();
            let later = if next.is_none() { &versions.later[..] } else { &[] };
            for writer in next.iter().chain(later) {
                self.link(*reader, *writer, Dependency::ReadWrite, Some(key));
            }
        }
    }

    /// Adds real-time edges. Completion times form a chain of nodes, which keeps the number of
    /// edges linear.
    pub(super) fn add_time(&mut self, history: &History) {
        let strong = |number: &usize| history.operations[*number].level().is_strong();
        let numbers: Vec<usize> = (0..self.operations).filter(strong).collect();
        let ended = numbers.iter().map(|number| (history.operations[*number].ended, *number));
        let is_answer = |(at, number): &(u64, usize)| {
            *at != NEVER && history.operations[*number].answer().is_some()
        };
        let mut ends: Vec<(u64, usize)> = ended.filter(is_answer).collect();
        ends.sort_unstable();
        let first = self.after.len();
        self.after.resize(first + ends.len(), Vec::new());
        for (at, (_, number)) in ends.iter().enumerate() {
            self.link(*number, first + at, Dependency::Time, None);
            if at > 0 {
                self.link(first + at - 1, first + at, Dependency::Time, None);
            }
        }
        for number in numbers {
            let begun = history.operations[number].begun;
            let before = ends.partition_point(|(ended, _)| *ended < begun);
            if before > 0 {
                self.link(first + before - 1, number, Dependency::Time, None);
            }
        }
    }
}

/// Returns the indeterminate operations of which an append was observed, so that all their other
/// appends must have been applied too.
fn observed_appenders(view: &IndexedHistory) -> HashSet<usize> {
    let mut observed = HashSet::new();
    for key in view.keys.values() {
        let lists = key.accesses.iter().map(|access| access.content.elements());
        let longest = lists.max_by_key(|list| list.len()).unwrap_or_default();
        let is_observed = |access: &&Access| {
            access.effect == Effect::MayWrite
                && matches!(access.action, Action::Append(value) if longest.contains(&value))
        };
        observed.extend(key.accesses.iter().filter(is_observed).map(|access| access.operation));
    }
    observed
}

/// Infers the version order from the observed lists.
fn by_lists(
    view: &IndexedHistory,
    name: &str,
    accesses: &[&Access],
    committed: &HashSet<usize>,
) -> Result<Versions, Finding> {
    let seen = accesses.iter().filter(|access| !access.content.is_hidden());
    let seen: Vec<(usize, &[i64])> =
        seen.map(|access| (access.operation, access.content.elements())).collect();
    let longest = seen.iter().max_by_key(|(_, list)| list.len());
    let (who, longest) = longest.copied().unwrap_or_default();
    if let Some((other, _)) = seen.iter().find(|(_, list)| !longest.starts_with(list)) {
        let what = format!(
            "{name}: neither list is a prefix of the other: {}; {}",
            view.describe(*other),
            view.describe(who)
        );
        return Err(Finding::new("incompatible order", what, vec![*other, who]));
    }
    let able = accesses.iter().filter(|t| matches!(t.effect, Effect::Wrote | Effect::MayWrite));
    let writers: HashMap<i64, usize> =
        able.filter_map(|access| Some((access.writes()?, access.operation))).collect();
    let in_list: HashSet<&i64> = longest.iter().collect();
    let later = accesses.iter().filter(|access| {
        (access.effect == Effect::Wrote || committed.contains(&access.operation))
            && access.writes().is_some_and(|value| !in_list.contains(&value))
    });
    Ok(Versions {
        writers: longest.iter().map(|value| writers.get(value).copied()).collect(),
        readers: seen.iter().map(|(reader, list)| (*reader, list.len())).collect(),
        later: later.map(|access| access.operation).collect(),
    })
}

/// Infers the version order from revisions.
fn by_revisions(key: &KeyHistory, accesses: &[&Access]) -> Versions {
    let versions: Vec<(u64, Option<usize>)> =
        key.timeline.range(..).map(|(revision, version)| (revision, version.writer)).collect();
    let places: BTreeMap<u64, usize> =
        versions.iter().zip(1..).map(|((revision, _), place)| (*revision, place)).collect();
    // Without deletes, an absent key is in its initial state.
    let never_removed = !accesses.iter().any(|access| access.action == Action::Delete);
    let place = |access: &&&Access| match access.revision? {
        0 => never_removed.then_some(0),
        revision => places.get(&revision).copied(),
    };
    let readers = accesses.iter().filter(|access| access.effect == Effect::Observed);
    Versions {
        readers: readers.filter_map(|access| Some((access.operation, place(&access)?))).collect(),
        writers: versions.into_iter().map(|(_, writer)| writer).collect(),
        later: Vec::new(),
    }
}
