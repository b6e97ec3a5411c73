//! The loader, which writes records concurrently while preserving their order for each key.

use std::collections::{BTreeMap, HashSet};
use std::fs::File;
use std::future::Future;
use std::io::{self, BufReader, LineWriter, Write};
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{FuturesUnordered, StreamExt as _};
use quorate_cli_format::records::{Layout, Record, RecordError, RecordReader};
use quorate_client::Client;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::progress::LoadProgress;
use crate::encoding::escape;
use crate::exit::Exit;
use crate::failure::{Failure, Result};
use crate::interrupt::Interrupt;
use crate::output::describe::plural;
use crate::wire::Receipt;

/// Number of records that are read ahead of those in flight.
const READ_AHEAD: usize = 64;

/// The records in flight with which a load begins, and to which it returns after a failure. Each
/// stored record allows one more, so that a load which cannot succeed stops after few failures.
pub const INITIAL_WINDOW: usize = 64;

/// Records beyond the initial window start only while fewer bytes than this are in flight.
const WINDOW_BYTES: usize = 2 << 20;

/// How long a record that was acknowledged early waits for a flush. This bounds both the memory for
/// such records and the number that a failover leaves in doubt.
const FLUSH_INTERVAL: Duration = Duration::from_millis(250);

/// The result of storing one record.
#[derive(Clone, Debug, Default)]
pub struct StoredRecord {
    /// The key already had the value, and nothing was written.
    pub unchanged: bool,
    /// The deadline had passed, and nothing was written.
    pub expired: bool,
    /// The revision at which the key got the value.
    pub revision: u64,
    /// The shard of the key.
    pub shard: u64,
    /// The key that an append created in place of the record's own.
    pub appended_key: Option<Bytes>,
    /// The receipt, if the write was acknowledged before it committed.
    pub uncommitted: Option<Receipt>,
}

/// Record counts by result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LoadCounts {
    /// Records that were written.
    pub put: u64,
    /// Records whose key already had the value.
    pub unchanged: u64,
    /// Records that were certainly not written.
    pub failed: u64,
    /// Records whose outcome is unknown.
    pub unknown: u64,
    /// Records that were skipped because their deadline had passed.
    pub expired: u64,
}

impl LoadCounts {
    /// Number of records that are stored.
    pub fn stored(&self) -> u64 {
        self.put + self.unchanged
    }
}

/// Limits of a load: parallelism, rate, and failures.
#[derive(Clone, Copy, Debug)]
pub struct LoadLimits {
    /// Maximum number of records in flight.
    pub in_flight: usize,
    /// Maximum number of records started per second.
    pub rate: Option<u32>,
    /// Number of failures after which the load stops, or 0 for no limit.
    pub max_failures: u64,
}

/// Result of a whole load.
#[derive(Debug)]
pub struct LoadSummary {
    /// Record counts by result.
    pub counts: LoadCounts,
    /// The most severe exit code that occurred.
    pub exit: Exit,
    /// Why the load stopped before the end of the file.
    pub stopped: Option<Failure>,
}

/// Returns the size of a record's key and value.
pub fn record_bytes(record: &Record) -> usize {
    record.key.len() + record.value.len()
}

/// Reads records on a dedicated thread, because file reads block.
pub fn read_records(
    input: impl io::Read + Send + 'static,
    layout: Layout,
    progress: LoadProgress,
) -> mpsc::Receiver<Result<Record, RecordError>> {
    let (sender, receiver) = mpsc::channel(READ_AHEAD);
    std::thread::spawn(move || {
        let mut reader = RecordReader::new(BufReader::with_capacity(256 << 10, input), layout);
        loop {
            let record = reader.next();
            for notice in reader.take_notices() {
                progress.notice(&notice);
            }
            let Some(record) = record else { break };
            let failed = record.is_err();
            if sender.blocking_send(record).is_err() || failed {
                break;
            }
        }
    });
    receiver
}

/// Journal of acknowledgements, one line each: key, revision, shard.
pub struct Journal(LineWriter<File>);

impl Journal {
    /// Creates the file. An existing file is rejected, because its lines would mix with the new
    /// ones.
    pub fn create(path: &Path) -> Result<Journal> {
        let file = File::create_new(path).map_err(|error| Failure::file(path, &error))?;
        Ok(Journal(LineWriter::new(file)))
    }

    fn acknowledged(&mut self, key: &[u8], stored: &StoredRecord) -> io::Result<()> {
        let key = stored.appended_key.as_deref().unwrap_or(key);
        writeln!(self.0, "{}\t{}\t{}", escape(key), stored.revision, stored.shard)
    }
}

/// State of one load.
pub struct Loader<S> {
    store: S,
    limits: LoadLimits,
    journal: Option<Journal>,
    progress: LoadProgress,
    counts: LoadCounts,
    exit: Exit,
    stopped: Option<Failure>,
    /// Keys with a record in flight; the next record of such a key waits for it.
    busy: HashSet<Bytes>,
    /// The lines of the records in flight.
    open_lines: HashSet<u64>,
    is_interrupted: bool,
    /// The failures since Ctrl-C by their message, with their lines. Each is printed once.
    late_failures: BTreeMap<String, (Failure, Vec<u64>)>,
    is_ordered: bool,
    /// The records that may be in flight now; see [`INITIAL_WINDOW`].
    window: usize,
    bytes_in_flight: usize,
    /// Earliest start of the next record.
    next_begin: Option<Instant>,
    /// The number of failed requests, for `max_failures`.
    failures: u64,
    /// The line at which `max_failures` stopped the load.
    limit_reached_at: Option<u64>,
    /// The client that confirms early acknowledgements.
    flusher: Option<Client>,
    /// The line, key and receipt of each record that counts only after the next flush.
    uncommitted: Vec<(u64, Bytes, Receipt)>,
    next_flush: Option<Instant>,
}

/// The line, key, size and result of a record.
type Completion = (u64, Bytes, usize, Result<StoredRecord>);

impl<S, F> Loader<S>
where
    S: Fn(Record) -> F,
    F: Future<Output = Result<StoredRecord>>,
{
    /// Creates a loader that writes each record with `store`.
    pub fn new(
        store: S,
        limits: LoadLimits,
        journal: Option<Journal>,
        progress: LoadProgress,
    ) -> Self {
        Loader {
            store,
            limits,
            journal,
            progress,
            counts: LoadCounts::default(),
            exit: Exit::Done,
            stopped: None,
            busy: HashSet::new(),
            open_lines: HashSet::new(),
            is_interrupted: false,
            late_failures: BTreeMap::new(),
            is_ordered: true,
            window: INITIAL_WINDOW,
            bytes_in_flight: 0,
            next_begin: None,
            failures: 0,
            limit_reached_at: None,
            flusher: None,
            uncommitted: Vec::new(),
            next_flush: None,
        }
    }

    /// Confirms the records that are acknowledged early by flushing `client`.
    pub fn flushing(self, client: Client) -> Self {
        Loader { flusher: Some(client), ..self }
    }

    /// Sets whether the records of one key are stored one after another, which is the default.
    pub fn ordered(self, is_ordered: bool) -> Self {
        Loader { is_ordered, ..self }
    }

    /// Stores all records. Stops early at a malformed record, after too many failures and on
    /// Ctrl-C. It waits for the records in flight, but after Ctrl-C only briefly.
    pub async fn run(
        mut self,
        records: mpsc::Receiver<Result<Record, RecordError>>,
        interrupt: &Interrupt,
    ) -> LoadSummary {
        tokio::select! {
            () = self.store_all(records, interrupt) => {}
            () = interrupt.grace_over() => {
                self.stop(Failure::new(Exit::Interrupted, "interrupted"));
                let uncommitted = self.uncommitted.iter().map(|(line, ..)| *line);
                let lines = self.open_lines.drain().chain(uncommitted).collect();
                self.unknown(lines, "the outcome is unknown: interrupted before a response came");
            }
        }
        for (failure, lines) in self.late_failures.values_mut() {
            self.progress.all_failed(lines, failure);
        }
        self.progress.finish();
        LoadSummary { counts: self.counts, exit: self.exit, stopped: self.stopped }
    }

    async fn store_all(
        &mut self,
        mut records: mpsc::Receiver<Result<Record, RecordError>>,
        interrupt: &Interrupt,
    ) {
        let mut in_flight = FuturesUnordered::new();
        let mut head: Option<Record> = None;
        let mut at_end = false;
        let mut interrupted = std::pin::pin!(interrupt.first());
        loop {
            // The clock is read once for both decisions, so that a record is either due or waited
            // for.
            let now = Instant::now();
            if let Some(record) = self.take_ready(&mut head, in_flight.len(), now) {
                in_flight.push(self.begin(record));
                continue;
            }
            let reading = head.is_none() && !at_end && self.stopped.is_none();
            let begin_at = head.as_ref().and(self.next_begin);
            let paced = begin_at.is_some_and(|at| at > now) && self.stopped.is_none();
            if !reading && in_flight.is_empty() && (head.is_none() || self.stopped.is_some()) {
                break;
            }
            let flush_at = self.next_flush;
            tokio::select! {
                Some(ended) = in_flight.next(), if !in_flight.is_empty() => self.ended(ended),
                record = records.recv(), if reading => match record {
                    None => at_end = true,
                    Some(Ok(record)) => head = Some(record),
                    Some(Err(error)) => self.stop(unreadable(error)),
                },
                () = tokio::time::sleep_until(begin_at.unwrap_or_else(Instant::now)), if paced => {}
                () = tokio::time::sleep_until(flush_at.unwrap_or(now)), if flush_at.is_some() => {
                    self.flush(interrupt).await;
                }
                () = &mut interrupted, if !self.is_interrupted => {
                    self.is_interrupted = true;
                    self.stop(Failure::new(Exit::Interrupted, "interrupted"));
                }
            }
        }
        self.flush(interrupt).await;
    }

    /// Takes the next record if it may start now.
    fn take_ready(
        &mut self,
        head: &mut Option<Record>,
        in_flight: usize,
        now: Instant,
    ) -> Option<Record> {
        let window = if self.bytes_in_flight < WINDOW_BYTES { self.window } else { INITIAL_WINDOW };
        if self.stopped.is_some() || in_flight >= window.min(self.limits.in_flight) {
            return None;
        }
        let ready = head.take_if(|record| {
            !self.busy.contains(&record.key) && self.next_begin.is_none_or(|at| at <= now)
        })?;
        if let Some(rate) = self.limits.rate {
            // Do not catch up after a delay: the rate is an upper bound, not an average.
            let due = self.next_begin.unwrap_or(now);
            let late = now.saturating_duration_since(due) > Duration::from_millis(20);
            let from = if late { now } else { due };
            self.next_begin = Some(from + Duration::from_secs(1) / rate);
        }
        Some(ready)
    }

    fn begin(&mut self, record: Record) -> impl Future<Output = Completion> + use<S, F> {
        if self.is_ordered {
            self.busy.insert(record.key.clone());
        }
        self.progress.at(record.end);
        let (line, key, bytes) = (record.line, record.key.clone(), record_bytes(&record));
        self.open_lines.insert(line);
        self.bytes_in_flight += bytes;
        let stored = (self.store)(record);
        async move { (line, key, bytes, stored.await) }
    }

    fn ended(&mut self, (line, key, bytes, stored): Completion) {
        self.busy.remove(&key);
        self.open_lines.remove(&line);
        self.bytes_in_flight -= bytes;
        self.window = if stored.is_ok() { self.window + 1 } else { INITIAL_WINDOW };
        match stored {
            Ok(StoredRecord { uncommitted: Some(receipt), .. }) => {
                self.uncommitted.push((line, key, receipt));
                self.next_flush.get_or_insert_with(|| Instant::now() + FLUSH_INTERVAL);
            }
            Ok(StoredRecord { expired: true, .. }) => self.counts.expired += 1,
            Ok(stored) => self.committed(&key, &stored),
            Err(failure) => {
                let count = match failure.exit {
                    Exit::Unknown => &mut self.counts.unknown,
                    _ => &mut self.counts.failed,
                };
                *count += 1;
                self.exit = self.exit.and(failure.exit);
                if self.is_interrupted && !self.progress.json {
                    let like = self.late_failures.entry(failure.message.clone());
                    like.or_insert_with(|| (failure.clone(), Vec::new())).1.push(line);
                } else {
                    self.progress.failed(line, &failure);
                }
                self.failures += 1;
                if self.failures == self.limits.max_failures && self.stopped.is_none() {
                    self.limit_reached_at = Some(line);
                }
                if let Some(line) = self.limit_reached_at {
                    self.stopped = Some(Failure::new(failure.exit, self.too_many_failures(line)));
                }
            }
        }
        self.progress.stored(self.counts.stored());
    }

    fn too_many_failures(&self, line: u64) -> String {
        let message = format!("stopped at line {line} after {}", plural(self.failures, "failure"));
        match self.failures - self.limits.max_failures {
            0 => message,
            late => format!("{message}, {late} of them in flight when --max-failures was reached"),
        }
    }

    fn committed(&mut self, key: &[u8], stored: &StoredRecord) {
        let count =
            if stored.unchanged { &mut self.counts.unchanged } else { &mut self.counts.put };
        *count += 1;
        if let Some(journal) = &mut self.journal
            && let Err(error) = journal.acknowledged(key, stored)
        {
            self.stop(Failure::usage(format!("the journal could not be written: {error}")));
        }
    }

    /// Counts each uncommitted record as stored or as unknown. The writes in flight are not polled
    /// meanwhile, so the flush covers exactly these records.
    async fn flush(&mut self, interrupt: &Interrupt) {
        let (Some(client), Some(_)) = (&self.flusher, self.next_flush.take()) else { return };
        let _in_flight = interrupt.write_in_flight();
        let report = client.flush().await;
        let mut lost = Vec::new();
        for (line, key, receipt) in std::mem::take(&mut self.uncommitted) {
            if report.as_ref().is_ok_and(|report| !report.may_have_lost(&receipt)) {
                let (revision, shard) = (receipt.index, receipt.shard);
                self.committed(&key, &StoredRecord { revision, shard, ..StoredRecord::default() });
            } else {
                lost.push(line);
            }
        }
        let cause = match &report {
            Ok(_) => "the shard or its leader changed before the commit was confirmed",
            Err(error) => &error.detail().message,
        };
        self.unknown(lost, &format!("possibly lost: {cause}"));
    }

    /// Counts and reports records whose outcome is unknown for the same reason.
    fn unknown(&mut self, mut lines: Vec<u64>, message: &str) {
        if !lines.is_empty() {
            self.counts.unknown += lines.len() as u64;
            self.exit = self.exit.and(Exit::Unknown);
            self.progress.all_failed(&mut lines, &Failure::unknown(message, None));
        }
    }

    /// Stops submitting records. Only the first failure is kept.
    fn stop(&mut self, failure: Failure) {
        self.exit = self.exit.and(failure.exit);
        self.stopped.get_or_insert(failure);
    }
}

fn unreadable(error: RecordError) -> Failure {
    match error {
        RecordError::Malformed { line, message } => {
            Failure::usage(format!("line {line}: {message}; this and later lines were not loaded"))
        }
        RecordError::Io(error) => Failure::usage(format!("the file could not be read: {error}")),
    }
}

#[cfg(test)]
mod tests;
