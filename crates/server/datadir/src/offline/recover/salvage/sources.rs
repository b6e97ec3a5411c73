//! The checkpoints and logs that the replicas of a shard still have, and how they fit together.

use std::sync::Arc;

use quorate_multiraft::restored;
use quorate_raft::{Entry, Index, LogId, ReplicaId, Term};
use quorate_state_machine::{StoredRecord, owned_value};
use quorate_storage::{
    Database, DeltaBudget, RecoveredGroup, Result, RowKind, ShardHeader, ShardInit, ShardReader,
};

use super::rows::Rows;

/// The cache of each checkpoint.
const CACHE_BYTES: u64 = 1 << 20;

/// A replica in the copy of a survivor's directory.
pub(in super::super) struct Participant<'a> {
    pub node: u64,
    /// The replica as the cluster map describes it, in case its header is lost.
    pub init: ShardInit,
    pub database: &'a Database,
    pub log: RecoveredGroup,
    pub has_labels: bool,
}

/// A position in the log, with its log time.
#[derive(Clone, Copy, Default)]
pub(super) struct Position {
    pub id: LogId,
    pub stamp: u64,
}

impl Position {
    pub fn of(entry: &Entry) -> Self {
        Self { id: entry.id(), stamp: entry.stamp }
    }
}

/// A state from which the log can be replayed.
pub(super) struct Source {
    pub rows: Rows,
    pub at: Position,
    pub header: Option<Arc<ShardHeader>>,
    /// Set if no header describes the rows: `at` is then an estimate, and only the writes through
    /// this position are certainly among them.
    pub unverified: Option<Position>,
}

/// A position up to which a replica could restore the shard.
pub(super) struct End {
    pub node: u64,
    pub replica: ReplicaId,
    pub has_labels: bool,
    pub at: Position,
    /// The replica's entries, which end at `at`; empty for a checkpoint alone.
    pub entries: Vec<Entry>,
}

/// What was found in all replicas.
#[derive(Default)]
pub(super) struct Found {
    pub sources: Vec<Source>,
    pub ends: Vec<End>,
    /// Everything that may hold value rows.
    pub checkpoints: Vec<ShardReader>,
}

impl Found {
    pub fn add(&mut self, participant: Participant<'_>) -> Result<()> {
        let Participant { node, init, database, mut log, has_labels } = participant;
        let budget = Arc::new(DeltaBudget::with_cache(CACHE_BYTES, CACHE_BYTES));
        let (replica, first_source) = (init.replica, self.sources.len());
        let named = unless_damaged(ShardReader::of_header(database, init.group, budget.clone()))?;
        let named = named.filter(|checkpoint| checkpoint.header().replica == replica);
        let joins_log = named.as_ref().is_some_and(|it| restored(&it.header(), &mut log).is_ok());
        if let Some(checkpoint) = &named {
            let source = self.open(checkpoint)?;
            // Without holes, a wrong digest does not tell which rows are wrong.
            let usable = source.filter(|(it, is_proven)| *is_proven || !it.rows.unknown.is_empty());
            self.sources.extend(usable.map(|(source, _)| source));
        }
        // A header that does not join the log may be an outdated one.
        if !joins_log
            && let Some((checkpoint, has_manifest)) =
                unless_damaged(ShardReader::of_tree(database, init, budget))?
            && (has_manifest || named.is_none())
            && let Some((mut source, is_proven)) = self.open(&checkpoint)?
        {
            if !is_proven || source.at.id.index == Index(0) {
                source.rows.forget_proof();
                source.at = estimate(&source, &log)?;
                source.unverified =
                    Some(if has_manifest { source.at } else { Position::default() });
            }
            self.sources.push(source);
        }
        let end = |at, entries| End { node, replica, has_labels, at, entries };
        self.ends.extend(self.sources[first_source..].iter().map(|it| end(it.at, Vec::new())));
        let last = log.entries.last().map(Position::of);
        self.ends.extend(last.map(|last| end(last, log.entries)));
        Ok(())
    }

    /// Reads a checkpoint, and returns it with whether its digest proves it complete.
    fn open(&mut self, checkpoint: &ShardReader) -> Result<Option<(Source, bool)>> {
        self.checkpoints.push(checkpoint.clone());
        let header = checkpoint.header();
        let at = Position { id: header.applied(), stamp: header.applied_state.log_time };
        unless_damaged(Rows::of(checkpoint).and_then(|mut rows| {
            let is_proven = rows.prove()?;
            Ok((Source { rows, at, header: Some(header), unverified: None }, is_proven))
        }))
    }

    /// Returns the entries through `end`, from as far back as any log has them.
    pub fn chain(&self, end: &End) -> Chain {
        let mut chain = Chain { entries: end.entries.clone(), end: end.at.id };
        // Logs that share an entry share all earlier ones (Log Matching, Raft paper §5.3).
        while let Some(earlier) = self.ends.iter().find_map(|other| {
            let first = chain.entries.first().map_or(chain.end, Entry::id);
            let at = other.entries.iter().position(|entry| entry.id() == first)?;
            let earlier = &other.entries[..at + usize::from(chain.entries.is_empty())];
            (!earlier.is_empty()).then_some(earlier)
        }) {
            chain.entries.splice(..0, earlier.iter().cloned());
        }
        chain
    }
}

fn unless_damaged<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.is_damage() => Ok(None),
        result => result.map(Some),
    }
}

/// Estimates the position of rows from their newest record. The entries between that and the true
/// position have left no record, so applying them again leads to the same keys.
fn estimate(source: &Source, log: &RecoveredGroup) -> Result<Position> {
    let Position { id: LogId { term, index: Index(mut index) }, mut stamp } = source.at;
    for row in source.rows.of_kind(RowKind::User) {
        let (key, record) = row?;
        let value = owned_value(&key, &record);
        let written_at = value.and_then(|(key, _)| key.key().first_chunk::<8>().copied());
        index = index.max(written_at.map_or(0, u64::from_be_bytes));
        if let Ok(record) = StoredRecord::decode(record) {
            (index, stamp) = (index.max(record.revision), stamp.max(record.log_time));
        }
    }
    let at = |term, index| Position { id: LogId::new(term, Index(index)), stamp };
    let applied = log.entries.iter().rfind(|it| it.index.0 <= index || it.stamp <= stamp);
    Ok(match (applied, log.entries.first()) {
        (Some(entry), _) => at(entry.term, entry.index.0.max(index)),
        // The log is truncated only up to a checkpoint.
        (None, Some(first)) => at(first.term, first.index.0 - 1),
        (None, None) => at(term.max(Term(1)), index.max(log.hard_state.commit.0)),
    })
}

/// Consecutive entries of one history.
pub(super) struct Chain {
    pub entries: Vec<Entry>,
    end: LogId,
}

impl Chain {
    /// Returns the offset of the entry after a state at `applied`, if the chain continues it.
    pub fn offset_after(&self, applied: LogId) -> Option<usize> {
        let Some(first) = self.entries.first() else { return (applied == self.end).then_some(0) };
        let offset = usize::try_from(applied.index.next().0.checked_sub(first.index.0)?).ok()?;
        let joins = match offset.checked_sub(1) {
            None => first.term >= applied.term,
            Some(at) => self.entries.get(at)?.id() == applied,
        };
        joins.then_some(offset)
    }
}
