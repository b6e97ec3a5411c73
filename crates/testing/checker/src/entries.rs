//! The committed log after a run, as printed by `kvnode inspect --entries`.
//!
//! The log [resolves](crate::attribution) indeterminate writes. Each one resolved can halve the
//! linearizability search, and makes the checks stricter.

use std::collections::BTreeMap;
use std::io::BufRead;
use std::ops::RangeInclusive;

use serde::Deserialize;

use crate::operation::Decision;

/// The length of a session id in the log. It is a prefix of the id that clients hold.
const SESSION_DIGITS: usize = 48;

/// The shard and the index of an entry.
pub(crate) type EntryId = (u64, u64);

/// The session and sequence number of a write.
pub(crate) type WriteId<'a> = (&'a str, u64);

/// Parses a write id such as `00a1/12`.
pub(crate) fn write_id(write: &str) -> Option<WriteId<'_>> {
    let (session, sequence) = write.split_once('/')?;
    Some((session.get(..SESSION_DIGITS).unwrap_or(session), sequence.parse().ok()?))
}

/// The fields of a committed entry that the checker uses.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(crate) struct Entry {
    #[serde(default)]
    pub(crate) shard: u64,
    pub(crate) index: u64,
    #[serde(default)]
    pub(crate) term: u64,
    session: Option<String>,
    sequence: Option<u64>,
    /// The kind of command, such as `put` or `delete`.
    pub(crate) operation: Option<String>,
    #[serde(default)]
    pub(crate) conditional: bool,
    /// The hash of each key.
    #[serde(default)]
    pub(crate) key_hashes: Vec<String>,
    outcome: Option<String>,
}

impl Entry {
    pub(crate) fn write_id(&self) -> Option<WriteId<'_>> {
        Some((self.session.as_deref()?, self.sequence?))
    }

    /// Returns the outcome of the entry's write, if the node still has it.
    pub(crate) fn decision(&self) -> Option<Decision> {
        match self.outcome.as_deref()? {
            "applied" => Some(Decision::Applied(self.index)),
            "condition_false" | "refused" | "barred" => Some(Decision::NotApplied),
            // Another entry determined the outcome.
            _ => None,
        }
    }
}

/// The union of all nodes' committed entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Log {
    pub(crate) entries: BTreeMap<EntryId, Entry>,
    /// Where two nodes have committed different entries.
    pub(crate) contradictions: Vec<EntryId>,
    /// The last contiguous range of indexes of each shard.
    contiguous: BTreeMap<u64, RangeInclusive<u64>>,
}

impl Log {
    /// Parses JSON lines. An error holds the line number and the cause.
    pub(crate) fn read(lines: impl BufRead) -> Result<Log, (usize, String)> {
        let mut log = Log::default();
        for (line, number) in lines.lines().zip(1..) {
            let wrong = |what: String| (number, what);
            let line = line.map_err(|error| wrong(error.to_string()))?;
            let entry: Entry =
                serde_json::from_str(&line).map_err(|error| wrong(error.to_string()))?;
            log.add(entry);
        }
        for (shard, index) in log.entries.keys() {
            let contiguous = log.contiguous.entry(*shard).or_insert(*index..=*index);
            let first = if *index <= contiguous.end() + 1 { *contiguous.start() } else { *index };
            *contiguous = first..=*index;
        }
        Ok(log)
    }

    fn add(&mut self, mut entry: Entry) {
        let entry_id = (entry.shard, entry.index);
        let Some(known) = self.entries.get_mut(&entry_id) else {
            self.entries.insert(entry_id, entry);
            return;
        };
        // One node may still have an outcome that another has dropped.
        let outcome = std::mem::replace(&mut entry.outcome, known.outcome.clone());
        if *known != entry {
            self.contradictions.push(entry_id);
        } else if known.decision().is_none() {
            known.outcome = outcome;
        }
    }

    /// Whether the log has all of a shard's entries in `first..=last`.
    pub(crate) fn has_all(&self, shard: u64, first: u64, last: u64) -> bool {
        self.contiguous
            .get(&shard)
            .is_some_and(|contiguous| *contiguous.start() <= first && last <= *contiguous.end())
    }
}
