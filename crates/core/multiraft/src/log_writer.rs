//! The thread that owns the record log. It group-commits the writes of all Raft groups as one
//! record with one disk sync.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use quorate_raft::{Entry, Envelope, GroupId, Index, NodeId, Persist, PersistToken, ReplicaId};
use quorate_storage::{RecordLog, Section, SectionKind, StorageError, SyncMonitor};
use tokio::sync::oneshot;

use crate::Outbox;
use crate::batching::cpu_pressure::CpuPressure;
use crate::mailbox::combiner::Combiner;
use crate::mailbox::inbox::{Inbox, Weighted};
use crate::mailbox::input::Input;
use crate::metrics::EngineMetrics;
use crate::work_timer::WorkTimer;

/// The interval between log maintenance runs while idle.
const MAINTAIN_INTERVAL: Duration = Duration::from_millis(200);
/// The interval while dead records await removal; long enough for an append to arrive.
const BEHIND_INTERVAL: Duration = Duration::from_millis(1);

/// The soft size limit of a record. Splitting a backlog keeps records well below the readable
/// maximum, lets the first groups proceed early, and keeps a sync from looking like a hung disk.
const RECORD_BYTES: u64 = 4 << 20;

/// The inputs of the log writer.
#[derive(Debug)]
pub(crate) enum LogInput {
    /// Persist the writes of one iteration of a loop.
    Write(Vec<GroupWrite>),
    /// Entries up to `through` are covered by a checkpoint and no longer needed by any follower.
    Purge { group: GroupId, replica: ReplicaId, through: Index },
    /// Drop a removed replica's log. `done` is dropped after its last write completion.
    Forget { group: GroupId, replica: ReplicaId, done: oneshot::Sender<()> },
    /// Write the earlier inputs, close the log and exit.
    Close,
}

/// One group's part of a record.
#[derive(Debug)]
pub(crate) struct GroupWrite {
    pub(crate) group: GroupId,
    pub(crate) replica: ReplicaId,
    /// The number of the loop that drives the group.
    pub(crate) event_loop: usize,
    pub(crate) persist: Persist,
}

impl Weighted for LogInput {
    fn weight(&self) -> usize {
        // The queue needs no limit: the entries are shared with the core's log, which bounds them.
        1
    }
}

/// The progress of the log writer.
#[derive(Debug, Default)]
pub struct LogProgress {
    stored_bytes: AtomicU64,
    engine_bytes: AtomicU64,
    /// The sequence of the last durable record.
    durable: AtomicU64,
    is_batching: AtomicBool,
    /// How long its appends take.
    pub syncs: WorkTimer,
}

impl LogProgress {
    /// The sequence number of the last durable record, or 0. Peers rely on it never decreasing.
    #[must_use]
    pub fn durable_sequence(&self) -> u64 {
        self.durable.load(Ordering::Acquire)
    }

    /// Publishes how far the log is durable. Called before anything that depends on it is sent.
    pub(crate) fn set_durable(&self, sequence: u64) {
        self.durable.store(sequence, Ordering::Release);
    }

    /// Whether the last record had more than one entry, and the writer has not been idle since.
    /// Waiting for more work then pays, whereas it would only delay a single client.
    pub(crate) fn is_batching(&self) -> bool {
        self.is_batching.load(Ordering::Relaxed)
    }

    /// Bytes of the records on disk, including dead ones that are not yet removed.
    #[must_use]
    pub fn stored_bytes(&self) -> u64 {
        self.stored_bytes.load(Ordering::Relaxed)
    }

    /// The part of [`Self::stored_bytes`] that is in the database rather than in log files.
    #[must_use]
    pub fn engine_bytes(&self) -> u64 {
        self.engine_bytes.load(Ordering::Relaxed)
    }
}

pub(crate) struct LogWriter {
    pub(crate) log: RecordLog,
    pub(crate) inbox: Arc<Inbox<LogInput>>,
    pub(crate) loops: Vec<Arc<Combiner>>,
    pub(crate) outbox: Arc<dyn Outbox>,
    pub(crate) progress: Arc<LogProgress>,
    pub(crate) cpu_pressure: Arc<CpuPressure>,
    /// Exposes writes in progress to the watchdog.
    pub(crate) syncs: Arc<SyncMonitor>,
    pub(crate) metrics: Arc<EngineMetrics>,
}

/// The tokens, per event loop, and the messages to release once a record is durable.
struct Completions {
    done: Vec<Vec<(GroupId, PersistToken)>>,
    send: Vec<(NodeId, Envelope)>,
}

/// The number of leading writes that make one record, given the bytes of their entries: at least
/// one unless there are none.
fn record_end(bytes: impl Iterator<Item = u64>) -> usize {
    let mut filled = 0;
    let fits = bytes.take_while(|bytes| {
        let fits = filled < RECORD_BYTES;
        filled += bytes;
        fits
    });
    fits.count()
}

/// Removes the leading writes that make one record; `None` if there are none.
fn next_record(writes: &mut Vec<GroupWrite>) -> Option<Vec<GroupWrite>> {
    let rest = writes.split_off(record_end(writes.iter().map(GroupWrite::entry_bytes)));
    let record = std::mem::replace(writes, rest);
    (!record.is_empty()).then_some(record)
}

impl GroupWrite {
    fn entry_bytes(&self) -> u64 {
        self.persist.entries.iter().map(Entry::bytes).sum()
    }
}

impl LogWriter {
    /// Runs until closed.
    ///
    /// # Errors
    /// Returns the first failed write or sync, which is fatal and never retried.
    pub(crate) fn run(mut self) -> Result<(), StorageError> {
        let mut inputs = Vec::new();
        let mut writes = Vec::new();
        loop {
            let timeout = if self.log.is_behind() { BEHIND_INTERVAL } else { MAINTAIN_INTERVAL };
            self.inbox.drain(&mut inputs, timeout);
            if inputs.is_empty() && timeout == MAINTAIN_INTERVAL {
                self.progress.is_batching.store(false, Ordering::Relaxed);
            }
            if !inputs.is_empty() && self.progress.is_batching() {
                // Let other threads add writes to this sync.
                self.cpu_pressure.yield_now();
                self.inbox.drain(&mut inputs, Duration::ZERO);
            }
            let mut close = false;
            for input in inputs.drain(..) {
                match input {
                    LogInput::Write(mut more) => writes.append(&mut more),
                    LogInput::Purge { group, replica, through } => {
                        self.log.purge(group, replica, through);
                    }
                    LogInput::Forget { group, replica, done } => {
                        writes.retain(|write: &GroupWrite| {
                            write.replica != replica || write.group != group
                        });
                        self.log.forget(group, replica);
                        drop(done);
                    }
                    LogInput::Close => close = true,
                }
            }
            while let Some(record) = next_record(&mut writes) {
                self.write(record)?;
            }
            self.watched(RecordLog::maintain)?;
            self.progress.set_durable(self.log.last_sequence());
            self.progress.stored_bytes.store(self.log.stored_bytes(), Ordering::Relaxed);
            self.progress.engine_bytes.store(self.log.database_bytes(), Ordering::Relaxed);
            if close {
                return self.log.close();
            }
        }
    }

    /// Runs a log operation under the watchdog, since any write may block.
    fn watched<T>(&mut self, step: impl FnOnce(&mut RecordLog) -> T) -> T {
        let log = &mut self.log;
        self.syncs.watched("write", Path::new("the log"), || step(log))
    }

    fn write(&mut self, writes: Vec<GroupWrite>) -> Result<(), StorageError> {
        let started = Instant::now();
        let mut sections = Vec::with_capacity(writes.len() * 2);
        let mut waiting =
            Completions { done: vec![Vec::new(); self.loops.len()], send: Vec::new() };
        let (mut entries, mut bytes) = (0, 0);
        for GroupWrite { group, replica, event_loop, persist } in writes {
            let mut push = |kind| sections.push(Section { group, replica, kind });
            if let Some(position) = persist.reset {
                push(SectionKind::Reset(position));
            }
            if let Some(hard_state) = persist.hard_state {
                push(SectionKind::HardState(hard_state));
            }
            if !persist.entries.is_empty() {
                entries += persist.entries.len() as u64;
                bytes += persist.entries.iter().map(Entry::bytes).sum::<u64>();
                push(SectionKind::Append(persist.entries));
            }
            waiting.done[event_loop].push((group, persist.token));
            let messages = persist.send_after.into_iter();
            waiting.send.extend(messages.map(|envelope| (envelope.to.node, envelope)));
        }
        if !sections.is_empty() {
            let progress = self.progress.clone();
            progress.syncs.time(|| self.watched(|log| log.append(&sections)))?;
            self.progress.set_durable(self.log.last_sequence());
            self.metrics.fsync_seconds.observe_duration(started.elapsed());
            self.metrics.log_record_entries.observe(entries);
            self.metrics.log_record_bytes.observe(bytes);
            self.progress.is_batching.store(entries > 1, Ordering::Relaxed);
        }
        self.release(waiting);
        Ok(())
    }

    /// Releases a durable record's messages and tokens. Messages go first, because remote leaders
    /// are waiting for them.
    fn release(&self, Completions { done, mut send }: Completions) {
        self.outbox.send_all(&mut send);
        for (combiner, done) in self.loops.iter().zip(done) {
            if !done.is_empty() {
                combiner.complete_inline(Input::Persisted(done));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use quorate_raft::{
        Config, EntryKind, LogId, Message, Output, Raft, ReplicationSession, Term, Ticks, Timing,
    };
    use quorate_storage::{DeltaBudget, LogBackend, RecoveredGroup, ShardHeader};

    use super::*;
    use crate::replica::restore::restore;
    use crate::testing::{GROUP, Peers, replica, sled, store};

    fn open(header: &ShardHeader, recovered: Option<RecoveredGroup>) -> Raft {
        let restored = restore(header, recovered).expect("log and state fit together");
        let raft = Raft::new(Config::default(), GROUP, replica(1), 1, restored, Ticks(1));
        raft.unwrap_or_else(|error| panic!("an intact replica is refused: {error}"))
    }

    /// The writes of a follower that was suspended and then finds more in its inbox than fits into
    /// a record: entries that the others have committed, and the heartbeat of the next leader.
    fn backlog(raft: &mut Raft) -> Vec<GroupWrite> {
        let mut deliver = |from: u64, term: u64, message| {
            let (from, to, term) = (replica(from), replica(1), Term(term));
            raft.step(Ticks(2), Envelope { group: GROUP, from, to, term, message });
        };
        let (commit, timing) = (Index(6), Timing::default());
        for index in 1..=6 {
            let prev = LogId { term: Term(u64::from(index > 1)), index: Index(index - 1) };
            let payload = Bytes::from(vec![0; (1 << 20) - Entry::OVERHEAD_BYTES as usize]);
            let (term, kind) = (Term(1), EntryKind::Command);
            let entries = vec![Entry { term, index: Index(index), kind, stamp: index, payload }];
            let session = ReplicationSession { term, counter: 1 };
            deliver(2, 1, Message::Append { session, prev, commit, entries, timing });
        }
        let session = ReplicationSession { term: Term(2), counter: 1 };
        deliver(3, 2, Message::Heartbeat { session, commit, timing });
        let mut writes = Vec::new();
        while raft.has_output() {
            let Output { persist, .. } = raft.take_output();
            let write = |persist| GroupWrite {
                group: GROUP,
                replica: replica(1).id,
                event_loop: 0,
                persist,
            };
            writes.extend(persist.map(write));
        }
        writes
    }

    #[test]
    fn a_replica_starts_whichever_record_of_a_backlog_was_the_last_to_become_durable() {
        let mut durable_entries = Vec::new();
        for records in 0.. {
            let dir = tempfile::tempdir().expect("a directory");
            let engine = sled(dir.path());
            let store = store(&engine, &Arc::new(DeltaBudget::new(1 << 20)), GROUP, 3);
            let header = store.header();
            let open_log =
                || RecordLog::open(LogBackend::Sled, &engine, dir.path()).expect("a log");
            let mut writer = LogWriter {
                log: open_log().0,
                inbox: Arc::new(Inbox::new(usize::MAX)),
                loops: vec![Arc::new(Combiner::stopped())],
                outbox: Arc::<Peers>::default(),
                progress: Arc::default(),
                cpu_pressure: Arc::default(),
                syncs: engine.sync_monitor().clone(),
                metrics: Arc::new(EngineMetrics::unregistered()),
            };
            let mut writes = backlog(&mut open(header, None));
            for _ in 0..records {
                let record = next_record(&mut writes).expect("a record is left");
                writer.write(record).expect("it is written");
            }
            drop(writer);
            let recovered = open_log().1.remove(&(GROUP, replica(1).id));
            let started = open(header, recovered);
            assert_eq!(started.term(), Term(if records == 0 { 0 } else { 2 }));
            durable_entries.push(started.status().last.index.0);
            if writes.is_empty() {
                break;
            }
        }
        assert!(durable_entries.len() > 2, "more than one record: {durable_entries:?}");
        assert!(durable_entries.is_sorted() && durable_entries.ends_with(&[6]));
    }

    #[test]
    fn a_record_ends_with_the_write_that_reaches_the_target_size() {
        let records = |sizes: &[u64]| {
            let (mut rest, mut records) = (sizes, Vec::new());
            while !rest.is_empty() {
                let (record, after) = rest.split_at(record_end(rest.iter().copied()));
                records.push(record.len());
                rest = after;
            }
            records
        };
        assert_eq!(records(&[1, 0, 2]), [3]);
        assert_eq!(records(&[RECORD_BYTES - 1, 1, 1]), [2, 1]);
        assert_eq!(records(&[1, RECORD_BYTES * 9, RECORD_BYTES, 0, 0]), [2, 1, 2]);
    }
}
