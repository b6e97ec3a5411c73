//! Persistent marks of peers, which detect a data directory restored from an older copy.
//!
//! Such a directory has lost votes and acknowledgements that other nodes rely on. A mark holds
//! two numbers that reveal this. The boot counter grows with each process start. The log sequence
//! grows with each vote or append: a copy taken during boot 6 starts as boot 7, which looks new,
//! but its log is shorter than boot 6 later reported. A node syncs both before reporting them, so
//! no crash can put its next process behind the mark.
//!
//! # Durability
//!
//! A new process's boot counter and start id are persisted before its first message is delivered.
//! Everything is persisted before a rollback is reported, so the rejection survives a restart of
//! this node. A higher sequence is persisted within [`SAVE_INTERVAL`], and immediately when the
//! peer's last connection closes, which precedes any replacement of its directory. One gap remains:
//! this node crashes within a second of a peer's write, and that peer is restored from a copy taken
//! in the same second.
//!
//! # Limitations
//!
//! A node reports its sequence with each frame, within 250 ms if there is none, and at a clean
//! shutdown. Every peer that received it rejects an older copy and accepts the newest directory. A
//! peer that missed it accepts the copy, and can then no longer tell which directory is newer: both
//! start with the same boot counter and append after they diverge, and a sequence does not identify
//! contents. The copy may have cast a vote that the newest directory lacks, so that peer rejects
//! the newest directory until its boot counter exceeds the copy's. After that it accepts the
//! directory, without noticing that the copy's promises are lost.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use tokio::sync::watch;

use quorate_proto::ids::Incarnation;

/// The longest delay before a higher sequence is persisted.
pub const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// The random, nonzero id of a process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StartId(pub u64);

impl StartId {
    /// Generates a new id.
    #[must_use]
    pub fn random() -> Self {
        Self(rand::random::<u64>().max(1))
    }
}

impl fmt::Display for StartId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The mark of one incarnation: the most that its processes have reported.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerMark {
    /// The boot counter of the last accepted process.
    pub boot_counter: u64,
    /// The start id of that process.
    pub start: StartId,
    /// The highest log sequence that any of the processes has reported.
    pub log_sequence: u64,
}

/// The marks of all past and present peers, by incarnation.
pub type PeerMarkMap = BTreeMap<Incarnation, PeerMark>;

/// Durable storage for marks.
pub trait PeerMarkStore: Send + Sync + 'static {
    /// Durably replaces the stored marks. May block, and must exit the process on failure.
    fn save(&self, peer_marks: &PeerMarkMap);
}

/// The marks loaded at startup, and their storage.
pub struct StoredPeerMarks {
    /// The marks that the previous process stored.
    pub peer_marks: PeerMarkMap,
    /// Persists later changes.
    pub store: Arc<dyn PeerMarkStore>,
}

/// The current marks, and the thread that persists them.
pub(super) struct PeerMarks {
    inner: Mutex<MarkState>,
    changed: Condvar,
    /// The last durable version, or [`CLOSED`] after shutdown.
    saved: watch::Sender<u64>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

/// Above every version, so that every waiter is woken.
const CLOSED: u64 = u64::MAX;

#[derive(Default)]
struct MarkState {
    peer_marks: PeerMarkMap,
    /// Incremented by each change.
    version: u64,
    /// The version at which an accepted process last changed.
    process_version: u64,
    /// The version to persist without waiting for [`SAVE_INTERVAL`].
    urgent_version: u64,
    /// The time of the oldest unsaved change.
    dirty_since: Option<Instant>,
    closing: bool,
}

impl MarkState {
    fn mark_dirty(&mut self) {
        self.version += 1;
        self.dirty_since.get_or_insert_with(Instant::now);
    }
}

impl PeerMarks {
    /// Starts the writer thread.
    ///
    /// # Errors
    /// The thread cannot be spawned.
    pub fn start(stored: StoredPeerMarks) -> Result<Arc<Self>, String> {
        let StoredPeerMarks { peer_marks, store } = stored;
        let peer_marks = Arc::new(Self {
            inner: Mutex::new(MarkState { peer_marks, ..MarkState::default() }),
            changed: Condvar::new(),
            saved: watch::Sender::new(0),
            thread: Mutex::default(),
        });
        let saver = Arc::clone(&peer_marks);
        let thread = std::thread::Builder::new()
            .name("peer-memory".to_owned())
            .spawn(move || saver.run(&*store))
            .map_err(|error| format!("cannot start a thread: {error}"))?;
        *peer_marks.thread.lock() = Some(thread);
        Ok(peer_marks)
    }

    /// Returns the mark of an incarnation.
    pub fn get(&self, incarnation: Incarnation) -> Option<PeerMark> {
        self.inner.lock().peer_marks.get(&incarnation).copied()
    }

    /// Records an accepted process, which is either the recorded one or not behind the mark.
    pub fn record_accepted(&self, incarnation: Incarnation, peer_mark: PeerMark) {
        let mut inner = self.inner.lock();
        let stored = inner.peer_marks.entry(incarnation).or_default();
        let before = *stored;
        stored.boot_counter = before.boot_counter.max(peer_mark.boot_counter);
        stored.start = peer_mark.start;
        stored.log_sequence = before.log_sequence.max(peer_mark.log_sequence);
        let after = *stored;
        if after != before {
            inner.mark_dirty();
            if after.start != before.start {
                inner.process_version = inner.version;
            }
            self.changed.notify_one();
        }
    }

    /// Replaces the mark of a clone with that of the original, even if that lowers it.
    pub fn overwrite(&self, incarnation: Incarnation, original: PeerMark) {
        let mut inner = self.inner.lock();
        inner.peer_marks.insert(incarnation, original);
        inner.mark_dirty();
        inner.process_version = inner.version;
        inner.urgent_version = inner.version;
        self.changed.notify_one();
    }

    /// Raises the log sequence, if `start` is the last accepted process.
    pub fn record_sequence(&self, incarnation: Incarnation, start: StartId, log_sequence: u64) {
        let mut inner = self.inner.lock();
        match inner.peer_marks.get_mut(&incarnation) {
            Some(known) if known.start == start && known.log_sequence < log_sequence => {
                known.log_sequence = log_sequence;
            }
            _ => return,
        }
        let first = inner.dirty_since.is_none();
        inner.mark_dirty();
        if first {
            self.changed.notify_one();
        }
    }

    /// Starts persisting all changes, without waiting.
    pub fn save_soon(&self) {
        let mut inner = self.inner.lock();
        inner.urgent_version = inner.version;
        self.changed.notify_one();
    }

    /// Waits until all accepted processes are persisted. Returns `false` after shutdown.
    pub async fn processes_saved(&self) -> bool {
        let version = self.inner.lock().process_version;
        self.saved(version).await
    }

    /// Waits until all changes are persisted. Returns `false` after shutdown.
    pub async fn all_saved(&self) -> bool {
        let version = self.inner.lock().version;
        self.saved(version).await
    }

    async fn saved(&self, version: u64) -> bool {
        let mut saved = self.saved.subscribe();
        if *saved.borrow() < version {
            let mut inner = self.inner.lock();
            inner.urgent_version = inner.urgent_version.max(version);
            self.changed.notify_one();
        }
        let reached = saved.wait_for(|saved| *saved >= version).await;
        reached.is_ok_and(|saved| *saved != CLOSED)
    }

    /// Persists all changes and stops the writer thread, blocking on the disk.
    pub fn close(&self) {
        self.begin_close();
        if let Some(thread) = self.thread.lock().take() {
            // A panic of the thread exits the process.
            let _ = thread.join();
        }
    }

    /// Like [`Self::close`], but does not block.
    pub fn begin_close(&self) {
        self.inner.lock().closing = true;
        self.changed.notify_one();
    }

    fn run(&self, store: &dyn PeerMarkStore) {
        loop {
            let (version, peer_marks, closing) = self.wait_until_due();
            if let Some(peer_marks) = peer_marks {
                store.save(&peer_marks);
                self.saved.send_replace(version);
            }
            if closing {
                self.saved.send_replace(CLOSED);
                return;
            }
        }
    }

    /// Blocks until a save is due. Returns the version, the marks if they have changed, and
    /// whether to stop afterwards.
    fn wait_until_due(&self) -> (u64, Option<PeerMarkMap>, bool) {
        let mut inner = self.inner.lock();
        let due = |inner: &MarkState| match inner.dirty_since {
            Some(_) if inner.urgent_version > *self.saved.borrow() => Some(Instant::now()),
            Some(since) => Some(since + SAVE_INTERVAL),
            None => None,
        };
        while !inner.closing {
            match due(&inner) {
                Some(due) if due <= Instant::now() => break,
                Some(due) => drop(self.changed.wait_until(&mut inner, due)),
                None => self.changed.wait(&mut inner),
            }
        }
        let dirty = inner.dirty_since.take().is_some();
        (inner.version, dirty.then(|| inner.peer_marks.clone()), inner.closing)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: Incarnation = Incarnation(7);

    /// Records every save.
    #[derive(Default)]
    struct RecordingStore(Mutex<Vec<PeerMarkMap>>);

    impl PeerMarkStore for RecordingStore {
        fn save(&self, peer_marks: &PeerMarkMap) {
            self.0.lock().push(peer_marks.clone());
        }
    }

    fn peer_marks() -> (Arc<RecordingStore>, Arc<PeerMarks>) {
        let kept = Arc::new(RecordingStore::default());
        let store: Arc<dyn PeerMarkStore> = kept.clone();
        let stored = StoredPeerMarks { peer_marks: PeerMarkMap::default(), store };
        (kept, PeerMarks::start(stored).unwrap())
    }

    fn peer_mark(boot_counter: u64, start: u64, log_sequence: u64) -> PeerMark {
        PeerMark { boot_counter, start: StartId(start), log_sequence }
    }

    #[tokio::test]
    async fn a_process_is_durable_when_it_was_waited_for() {
        let (kept, peer_marks) = peer_marks();
        peer_marks.record_accepted(PEER, peer_mark(3, 1, 50));
        assert!(peer_marks.processes_saved().await);
        assert_eq!(kept.0.lock().last().unwrap()[&PEER], peer_mark(3, 1, 50));
        // The same one again costs no write.
        let writes = kept.0.lock().len();
        peer_marks.record_accepted(PEER, peer_mark(3, 1, 50));
        assert!(peer_marks.processes_saved().await);
        assert_eq!(kept.0.lock().len(), writes);
        peer_marks.close();
    }

    #[tokio::test]
    async fn sequences_only_rise_and_are_saved_together() {
        let (kept, peer_marks) = peer_marks();
        peer_marks.record_accepted(PEER, peer_mark(3, 1, 50));
        assert!(peer_marks.all_saved().await);
        for sequence in (51..5_000).chain([60]) {
            peer_marks.record_sequence(PEER, StartId(1), sequence);
        }
        // Reports from other processes are ignored.
        peer_marks.record_sequence(PEER, StartId(2), 9_999);
        peer_marks.record_sequence(Incarnation(8), StartId(1), 9_999);
        assert_eq!(peer_marks.get(PEER), Some(peer_mark(3, 1, 4_999)));
        peer_marks.close();
        let kept = kept.0.lock();
        assert_eq!(kept.last().unwrap(), &PeerMarkMap::from([(PEER, peer_mark(3, 1, 4_999))]));
        // One for the process, one at the end, and one for each second that this took.
        assert!(kept.len() < 20, "{} writes", kept.len());
    }

    #[tokio::test]
    async fn a_told_sequence_is_saved_by_itself() {
        let (kept, peer_marks) = peer_marks();
        peer_marks.record_accepted(PEER, peer_mark(1, 1, 1));
        assert!(peer_marks.all_saved().await);
        peer_marks.record_sequence(PEER, StartId(1), 2);
        let mut saved = peer_marks.saved.subscribe();
        let version = peer_marks.inner.lock().version;
        saved.wait_for(|saved| *saved >= version).await.unwrap();
        assert_eq!(kept.0.lock().last().unwrap()[&PEER], peer_mark(1, 1, 2));
        peer_marks.close();
    }

    #[tokio::test]
    async fn nothing_is_saved_after_the_end() {
        let (kept, peer_marks) = peer_marks();
        peer_marks.record_accepted(PEER, peer_mark(1, 1, 1));
        peer_marks.close();
        let writes = kept.0.lock().len();
        assert_eq!(writes, 1);
        peer_marks.record_accepted(PEER, peer_mark(2, 2, 2));
        assert!(!peer_marks.all_saved().await, "no caller waits forever");
        assert_eq!(kept.0.lock().len(), writes);
    }
}
