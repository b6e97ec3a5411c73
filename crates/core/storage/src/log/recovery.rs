//! Log recovery: validates the stored records and replays them.

use std::collections::BTreeMap;

use quorate_raft::{Entry, HardState, Index, LogId};

use super::live_bytes::LiveBytesIndex;
use super::record::{self, DecodedSection, RecordHeader, SectionChange};
use super::store::{BrokenFile, LogStore};
use super::{RecoveredGroup, ReplicaKey};
use crate::codec;
use crate::error::{Result, StorageError};
use crate::log_mark::Marked;

/// A log after recovery.
pub(super) struct RecoveredLog {
    pub liveness: LiveBytesIndex,
    pub groups: BTreeMap<ReplicaKey, RecoveredGroup>,
    /// Checksum of the last record; 0 if there is none.
    pub last_crc: u32,
    /// Whether any record was found, valid or not.
    pub found: bool,
}

/// The result of validating one record.
enum RecordStatus {
    Valid { header: RecordHeader, crc: u32 },
    Invalid(&'static str),
}

/// The valid records, `head..=last`. Anything above is a torn tail.
#[derive(Debug, PartialEq, Eq)]
struct ValidRange {
    head: u64,
    last: u64,
    has_tail: bool,
}

/// Recovers the log in `store`.
pub(super) fn recover(store: &mut dyn LogStore, marked: Marked) -> Result<RecoveredLog> {
    let mut seen = Vec::new();
    scan_records(store, &mut seen)?;
    let (head, _) = head_and_durable(&seen, marked);
    if let Some(file) = store.broken_files().into_iter().find(|it| is_needed(it, head, marked)) {
        return Err(file.error);
    }
    let valid = valid_range(&seen, marked)?;
    store.remove_broken_files()?;
    if valid.has_tail {
        tracing::info!(from = valid.last + 1, "log: removing the unfinished tail");
        store.remove_from(valid.last + 1)?;
    }
    store.sync()?;

    let mut liveness = LiveBytesIndex::new(valid.head);
    let mut replay = Replay::default();
    let mut last_crc = 0;
    for sequence in valid.head..=valid.last {
        let bytes = store.read(sequence)?;
        let frame = open_record(&bytes, sequence)?;
        last_crc = frame.crc;
        liveness.add_record(bytes.len() as u64);
        for section in record::decode_sections(frame, sequence)? {
            liveness.add_section(section.key(), &section.change(), section.bytes);
            replay.apply(&section);
        }
    }
    let groups = replay.finish(|key, first| liveness.drop_below(key, first));
    Ok(RecoveredLog { liveness, groups, last_crc, found: !seen.is_empty() })
}

/// The readable part of a possibly corrupt log.
pub(super) struct Readable {
    /// The records `first..=last` were read. The range may be empty.
    pub first: u64,
    pub last: u64,
    /// Whether a torn tail follows.
    pub has_tail: bool,
    pub groups: BTreeMap<ReplicaKey, RecoveredGroup>,
    /// Each problem with the first affected record, if known.
    pub problems: Vec<(Option<u64>, StorageError)>,
}

/// Replays the readable records without changing the store. Stops at corruption, because the
/// corrupt record may have replaced earlier entries, and skipping it would show a false history.
/// Records missing at the start only make the result incomplete.
pub(super) fn read(store: &mut dyn LogStore, marked: Marked) -> Readable {
    let mut seen = Vec::new();
    let mut problems = Vec::new();
    if let Err(error) = scan_records(store, &mut seen) {
        problems.push((seen.last().map(|(last, _)| last + 1), error));
    }
    let (head, durable) = head_and_durable(&seen, marked);
    // If the scan failed, nothing is known about later records.
    let known =
        if problems.is_empty() { durable } else { seen.last().map_or(0, |(last, _)| *last) };
    let mut files = store.broken_files();
    files.retain(|file| is_needed(file, head, marked));
    // That the records of a broken file are missing says nothing more.
    let has_gaps = !files.is_empty();
    problems.extend(files.into_iter().map(|file| (None, file.error)));
    let runs = broken_runs(&seen, head, durable.min(known));
    let runs = runs.into_iter().filter(|(_, _, reason)| !has_gaps || *reason != MISSING);
    problems.extend(runs.map(|run| corruption_error(run, durable)));
    let is_whole = |item: &&(u64, RecordStatus)| {
        item.0 >= head && matches!(item.1, RecordStatus::Valid { .. })
    };
    let first = seen.iter().find(is_whole).map_or(head, |(sequence, _)| *sequence);
    let chain = follow_chain(&seen, first);
    let has_tail = chain.next > durable && chain.problem.is_some();
    let mut replay = Replay::default();
    let mut last = first.saturating_sub(1);
    for sequence in first..chain.next {
        let replayed = store
            .read(sequence)
            .and_then(|bytes| record::decode_sections(open_record(&bytes, sequence)?, sequence));
        match replayed {
            Ok(sections) => sections.iter().for_each(|section| replay.apply(section)),
            Err(error) => {
                problems.push((Some(sequence), error));
                break;
            }
        }
        last = sequence;
    }
    Readable { first, last, has_tail, groups: replay.finish(|_, _| {}), problems }
}

/// Returns whether a broken file may hold a record from `head` on that is more than a copy.
fn is_needed(file: &BrokenFile, head: u64, marked: Marked) -> bool {
    // An open puts the closing record under `MARK` before anything is appended to its file.
    let holds_only_closing = marked.durable + 1 == file.first
        && marked.closing.is_some_and(|closing| closing.sequence == file.first);
    file.next.map_or(!holds_only_closing, |next| next > head)
}

const MISSING: &str = "is missing";

/// A run of records with the same fault: the first, the last, and the fault.
type BrokenRun = (u64, u64, &'static str);

/// Returns the missing or invalid records in `head..=durable`.
fn broken_runs(seen: &[(u64, RecordStatus)], head: u64, durable: u64) -> Vec<BrokenRun> {
    let mut runs: Vec<BrokenRun> = Vec::new();
    let mut add = |first: u64, last: u64, reason: &'static str| match runs.last_mut() {
        Some(run) if run.1 + 1 == first && run.2 == reason => run.1 = last,
        _ => runs.push((first, last, reason)),
    };
    let mut next = head;
    let mut previous = None;
    for (sequence, item) in seen.iter().filter(|(sequence, _)| (head..=durable).contains(sequence))
    {
        if *sequence > next {
            add(next, sequence - 1, MISSING);
            previous = None;
        }
        previous = match item {
            RecordStatus::Invalid(reason) => {
                add(*sequence, *sequence, reason);
                None
            }
            RecordStatus::Valid { header, crc } => {
                if previous.is_some_and(|crc| crc != header.previous) {
                    add(*sequence, *sequence, "does not follow the record before it");
                }
                Some(*crc)
            }
        };
        next = sequence + 1;
    }
    if next <= durable {
        add(next, durable, MISSING);
    }
    runs
}

fn corruption_error((first, last, why): BrokenRun, durable: u64) -> (Option<u64>, StorageError) {
    let range = if first == last { String::new() } else { format!(", and each up to {last},") };
    let what = format!(
        "record {first}{range} of the log {why}, though records up to {durable} had been made \
             durable"
    );
    (Some(first), StorageError::damaged(what))
}

pub(super) fn open_record(bytes: &[u8], sequence: u64) -> Result<codec::Frame<'_>> {
    codec::open_frame(bytes).map_err(|error| {
        StorageError::damaged(format!("record {sequence} of the log {}", error.as_str()))
    })
}

/// Adds every record of the store to `seen`; after an error, those before it.
fn scan_records(store: &mut dyn LogStore, seen: &mut Vec<(u64, RecordStatus)>) -> Result<()> {
    store.scan(&mut |sequence, found| {
        let item = match found.and_then(|bytes| codec::open_frame(bytes).map_err(|e| e.as_str())) {
            Err(reason) => RecordStatus::Invalid(reason),
            Ok(frame) => {
                let header = record::decode_header(frame, sequence)?;
                if header.sequence == sequence {
                    RecordStatus::Valid { header, crc: frame.crc }
                } else {
                    RecordStatus::Invalid("has the wrong sequence number")
                }
            }
        };
        // Damage in the zeros at the end of a file looks like the next file's first record.
        seen.pop_if(|(last, item)| *last == sequence && matches!(item, RecordStatus::Invalid(_)));
        seen.push((sequence, item));
        Ok(())
    })
}

/// Returns the first record to replay, and the last that is known to have been durable.
fn head_and_durable(seen: &[(u64, RecordStatus)], marked: Marked) -> (u64, u64) {
    let headers = || {
        seen.iter().filter_map(|(_, item)| match item {
            RecordStatus::Valid { header, .. } => Some(header),
            RecordStatus::Invalid(_) => None,
        })
    };
    // The highest head of any record: the replacements of the records below it are durable.
    let head = headers().map(|header| header.head).max().unwrap_or(1);
    let durable =
        headers().map(|header| header.durable_upto).max().unwrap_or(0).max(marked.durable);
    // The records that a closing record stands in for are given up only if they are damaged.
    let is_intact = |sequence: u64, expected: u32| {
        seen.iter().any(|(at, item)| {
            *at == sequence && matches!(item, RecordStatus::Valid { crc, .. } if *crc == expected)
        })
    };
    let closing = marked.closing.filter(|closing| {
        follow_chain(seen, head).next <= closing.needed_from
            && is_intact(closing.sequence, closing.crc)
    });
    (closing.map_or(head, |closing| closing.needed_from), durable)
}

/// A run of valid records chained by checksum.
struct Chain {
    /// The first sequence after the run.
    next: u64,
    /// Why the run ends, if more data follows.
    problem: Option<&'static str>,
}

fn follow_chain(seen: &[(u64, RecordStatus)], head: u64) -> Chain {
    let mut next = head;
    let mut previous = None;
    let mut problem = None;
    for (sequence, item) in seen.iter().filter(|(sequence, _)| *sequence >= head) {
        let reason = match item {
            _ if *sequence != next => Some(MISSING),
            RecordStatus::Invalid(reason) => Some(*reason),
            RecordStatus::Valid { header, .. }
                if previous.is_some_and(|crc| crc != header.previous) =>
            {
                Some("does not follow the record before it")
            }
            RecordStatus::Valid { crc, .. } => {
                previous = Some(*crc);
                next += 1;
                None
            }
        };
        if reason.is_some() {
            problem = reason;
            break;
        }
    }
    Chain { next, problem }
}

/// Determines the valid records. Fails if a durable one is missing or invalid.
fn valid_range(seen: &[(u64, RecordStatus)], marked: Marked) -> Result<ValidRange> {
    let (head, durable) = head_and_durable(seen, marked);
    let Chain { next, problem } = follow_chain(seen, head);
    if durable >= next {
        let why = problem.unwrap_or(MISSING);
        return Err(StorageError::damaged(format!(
            "record {next} of the log {why}, though records up to {durable} had been made durable"
        )));
    }
    Ok(ValidRange { head, last: next - 1, has_tail: problem.is_some() })
}

/// Builds the groups from sections in the order of their records.
#[derive(Default)]
struct Replay {
    groups: BTreeMap<ReplicaKey, ReplayedGroup>,
}

#[derive(Default)]
struct ReplayedGroup {
    hard_state: HardState,
    reset: Option<LogId>,
    entries: BTreeMap<u64, Entry>,
}

impl Replay {
    fn apply(&mut self, section: &DecodedSection) {
        let group = self.groups.entry(section.key()).or_default();
        match section.change() {
            SectionChange::HardState(state) => group.hard_state = state,
            SectionChange::Reset { moved, to } => {
                group.reset = Some(to);
                let above = group.entries.split_off(&to.index.next().0);
                group.entries = if moved { above } else { BTreeMap::new() };
            }
            SectionChange::Entries { moved, entries } => {
                if let (false, Some(first)) = (moved, entries.first()) {
                    group.entries.split_off(&first.index.0);
                }
                group.entries.extend(entries.iter().map(|entry| (entry.index.0, entry.clone())));
            }
        }
    }

    /// Returns the live part of each group. `drop_below` is called where entries before it are
    /// dead.
    fn finish(
        self,
        mut drop_below: impl FnMut(ReplicaKey, Index),
    ) -> BTreeMap<ReplicaKey, RecoveredGroup> {
        let recovered = self.groups.into_iter().map(|(key, mut group)| {
            // The live entries are one run of indexes. A gap is left by purged entries, so
            // everything below it is dead as well.
            let mut first = group.entries.last_key_value().map_or(0, |(last, _)| *last);
            while first > 0 && group.entries.contains_key(&(first - 1)) {
                first -= 1;
            }
            let live = group.entries.split_off(&first);
            if !live.is_empty() {
                drop_below(key, Index(first));
            }
            let entries = live.into_values().collect();
            (key, RecoveredGroup { hard_state: group.hard_state, reset: group.reset, entries })
        });
        recovered.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log_mark::ClosingRecord;

    fn valid_range(seen: &[(u64, RecordStatus)], durable: u64) -> Result<ValidRange> {
        super::valid_range(seen, Marked { durable, closing: None })
    }

    fn whole(sequence: u64, durable_upto: u64, head: u64) -> (u64, RecordStatus) {
        let header = RecordHeader { sequence, previous: (sequence - 1) as u32, durable_upto, head };
        (sequence, RecordStatus::Valid { header, crc: sequence as u32 })
    }

    fn broken(sequence: u64) -> (u64, RecordStatus) {
        (sequence, RecordStatus::Invalid("fails its checksum"))
    }

    fn log(head: u64, last: u64) -> Vec<(u64, RecordStatus)> {
        (head..=last).map(|sequence| whole(sequence, sequence - 1, head)).collect()
    }

    fn ok(head: u64, last: u64, has_tail: bool) -> ValidRange {
        ValidRange { head, last, has_tail }
    }

    #[test]
    fn a_whole_log_is_accepted_whole() {
        assert_eq!(valid_range(&[], 0).unwrap(), ok(1, 0, false));
        assert_eq!(valid_range(&log(1, 9), 9).unwrap(), ok(1, 9, false));
        assert_eq!(valid_range(&log(5, 9), 0).unwrap(), ok(5, 9, false));
    }

    #[test]
    fn a_broken_last_record_is_the_tail() {
        let mut seen = log(1, 9);
        seen.push(broken(10));
        assert_eq!(valid_range(&seen, 9).unwrap(), ok(1, 9, true));
        let error = valid_range(&seen, 10).unwrap_err().to_string();
        assert!(error.contains("record 10 of the log fails its checksum"), "{error}");
    }

    #[test]
    fn a_log_that_ends_below_the_mark_is_damaged() {
        for (seen, known_durable) in [(log(1, 9), 10), (Vec::new(), 1), (vec![broken(1)], 1)] {
            let error = valid_range(&seen, known_durable).unwrap_err();
            assert!(error.is_damage() && error.to_string().contains("record"), "{error}");
        }
        assert_eq!(valid_range(&[broken(1)], 0).unwrap(), ok(1, 0, true));
    }

    #[test]
    fn a_record_that_a_later_one_knows_durable_must_be_there() {
        for lost in 1..=8 {
            let mut seen = log(1, 9);
            seen[lost as usize - 1] = broken(lost);
            assert!(
                valid_range(&seen, 0).unwrap_err().to_string().contains(&format!("record {lost} "))
            );
            seen.remove(lost as usize - 1);
            assert!(valid_range(&seen, 0).unwrap_err().to_string().contains("is missing"));
        }
    }

    #[test]
    fn records_that_no_survivor_knows_durable_are_the_tail() {
        // Record 9 was written without knowing that 8 is durable: both may be unfinished.
        let mut seen = log(1, 7);
        seen.extend([broken(8), whole(9, 7, 1)]);
        assert_eq!(valid_range(&seen, 7).unwrap(), ok(1, 7, true));
        let mut seen = log(1, 7);
        seen.extend([whole(9, 7, 1)]);
        assert_eq!(valid_range(&seen, 7).unwrap(), ok(1, 7, true));
    }

    #[test]
    fn below_the_head_anything_may_be_missing() {
        let mut seen = vec![whole(1, 0, 1), broken(3)];
        seen.extend(log(5, 9));
        assert_eq!(valid_range(&seen, 9).unwrap(), ok(5, 9, false));
    }

    #[test]
    fn an_intact_closing_record_stands_in_only_for_the_records_that_it_names() {
        let range = |lost: Option<u64>, crc| {
            let mut seen = log(1, 9);
            seen.retain(|(sequence, _)| Some(*sequence) != lost);
            let closing = Some(ClosingRecord { sequence: 9, crc, needed_from: 6 });
            super::valid_range(&seen, Marked { durable: 8, closing }).ok()
        };
        assert_eq!(range(None, 9), Some(ok(1, 9, false)));
        assert_eq!(range(Some(5), 9), Some(ok(6, 9, false)));
        assert_eq!(range(Some(6), 9), None);
        assert_eq!(range(Some(9), 9), Some(ok(1, 8, false)));
        assert_eq!(range(Some(5), 77), None, "another record has its sequence");
    }

    #[test]
    fn a_broken_chain_is_detected() {
        let mut seen = log(1, 9);
        if let RecordStatus::Valid { header, .. } = &mut seen[4].1 {
            header.previous = 77;
        }
        let error = valid_range(&seen, 0).unwrap_err().to_string();
        assert!(error.contains("record 5 of the log does not follow"), "{error}");
    }
}
