//! The catch-up thread against a real follower core, and the engine's use of it.

use quorate_raft::{
    Config, EntryKind, Envelope, HardState, LogId, Membership, Message, NodeId, Raft,
    ReplicationSession, Restored, SnapshotSend, Ticks, Timing,
};
use quorate_storage::Space;

use super::*;
use crate::testing::{self, GROUP, Node, put, replica, wait};

const TERM: Term = Term(3);
const SESSION: ReplicationSession = ReplicationSession { term: TERM, counter: 1 };
const MEMBER: ReplicaId = ReplicaId(3);

/// Two fit into a batch.
fn entry(index: u64) -> Entry {
    let payload = vec![index as u8; 400 << 10].into();
    Entry { term: Term(2), index: Index(index), kind: EntryKind::Command, stamp: index, payload }
}

#[derive(Default)]
struct Sent(parking_lot::Mutex<Vec<Envelope>>);

impl Outbox for Sent {
    fn send_all(&self, batch: &mut Vec<(NodeId, Envelope)>) {
        self.0.lock().extend(batch.drain(..).map(|(_, envelope)| envelope));
    }
}

struct Fixture {
    thread: CatchUpThread,
    sent: Arc<Sent>,
    snapshots: mpsc::Receiver<SnapshotRequest>,
    dir: tempfile::TempDir,
}

impl Fixture {
    /// A thread that has kept the entries 11 to 30 for a member at 10.
    fn new() -> Fixture {
        let (dir, sent) = (tempfile::tempdir().unwrap(), Arc::<Sent>::default());
        let (requests, snapshots) = mpsc::channel(4);
        let thread = CatchUpThread {
            inbox: Arc::new(Inbox::new(usize::MAX)),
            data_dir: dir.path().to_owned(),
            disk: Arc::default(),
            shards: Arc::default(),
            loops: vec![Arc::new(Combiner::stopped())],
            outbox: sent.clone(),
            snapshots: requests,
            metrics: Arc::new(EngineMetrics::unregistered()),
            groups: BTreeMap::new(),
        };
        let mut fixture = Fixture { thread, sent, snapshots, dir };
        fixture.compact(10, 30, 1 << 30);
        assert_eq!(fixture.files(), 10);
        fixture
    }

    fn compact(&mut self, prev: u64, last: u64, shard_bytes: u64) {
        self.thread.keep(Compacted {
            group: GROUP,
            term: TERM,
            prev: entry(prev).id(),
            entries: (prev + 1..=last).map(entry).collect(),
            positions: BTreeMap::from([(MEMBER, Index(10))]),
            shard_bytes,
        });
    }

    fn request(&mut self, term: Term, position: u64) {
        let send = SnapshotSend { to: replica(3), term, session: SESSION, at_least: Index(30) };
        self.thread
            .begin(SnapshotRequest { group: GROUP, from: replica(1), send }, Index(position));
    }

    fn files(&self) -> usize {
        std::fs::read_dir(self.dir.path().join("backlog")).unwrap().count()
    }

    /// Runs the feed to its end, losing every `lost`th append.
    fn feed(&mut self, follower: &mut Raft, lost: usize) {
        let (mut now, mut count) = (Instant::now(), 0);
        while self.thread.groups.values().any(|kept| !kept.feeds.is_empty()) {
            self.thread.advance(now);
            let appends = std::mem::take(&mut *self.sent.0.lock());
            assert!(appends.len() <= 4, "{} appends at once", appends.len());
            now = if appends.is_empty() { now + POLL_INTERVAL } else { Instant::now() };
            for append in appends {
                count += 1;
                if count % lost != 0 {
                    follower.step(Ticks(2), append);
                }
            }
            for reply in replies(follower) {
                let Message::AppendReply { session, result, .. } = reply.message else { continue };
                let (group, from) = (GROUP, MEMBER);
                self.thread.handle(CatchUpInput::Reply { group, from, session, result });
            }
        }
    }
}

fn replies(follower: &mut Raft) -> Vec<Envelope> {
    let mut replies = Vec::new();
    while follower.has_output() {
        let output = follower.take_output();
        replies.extend(output.send);
        if let Some(persist) = output.persist {
            replies.extend(persist.send_after);
            follower.on_persisted(Ticks(2), persist.token);
        }
    }
    replies
}

/// A follower that has applied the entry `applied`, and holds `entries` after it.
fn follower(applied: u64, entries: Vec<Entry>) -> Raft {
    let base = entry(applied).id();
    let restored = Restored {
        hard_state: HardState { term: TERM, vote: None, commit: base.index },
        base,
        applied: base,
        stamp: applied,
        membership: Membership::of_voters((1..=3).map(replica)),
        entries,
    };
    Raft::new(Config::default(), GROUP, replica(3), 1, restored, Ticks(1)).unwrap()
}

#[test]
fn a_follower_gets_the_backlog_despite_lost_appends_and_a_wrong_guess() {
    for (guess, lost) in [(10, usize::MAX), (10, 3), (25, usize::MAX)] {
        let (mut fixture, mut follower) = (Fixture::new(), follower(10, vec![entry(11)]));
        // Another member keeps the first entries from being trimmed.
        let kept = fixture.thread.groups.get_mut(&GROUP).unwrap();
        kept.positions.extend((guess > 10).then_some((ReplicaId(2), Index(10))));
        fixture.request(TERM, guess);
        fixture.feed(&mut follower, lost);
        assert!(follower.entries_through(Index(99)).cloned().eq((11..=30).map(entry)));
        assert_eq!(follower.commit(), Index(30));
        assert!(fixture.snapshots.try_recv().is_err());
        assert_eq!(fixture.files(), if guess > 10 { 10 } else { 0 });
    }
}

#[test]
fn a_follower_that_the_backlog_cannot_serve_gets_a_snapshot() {
    for (term, position) in [(TERM, 9), (Term(4), 10), (TERM, 10)] {
        let (mut fixture, mut follower) = (Fixture::new(), follower(5, Vec::new()));
        fixture.request(term, position);
        fixture.feed(&mut follower, usize::MAX);
        assert!(fixture.snapshots.try_recv().is_ok(), "{term} {position}");
        assert_eq!(follower.commit(), Index(5));
    }
}

#[test]
fn a_silent_follower_gets_entries_once_and_keeps_its_backlog() {
    let mut fixture = Fixture::new();
    fixture.request(TERM, 10);
    let start = Instant::now();
    (0..5).for_each(|step| fixture.thread.advance(start + Duration::from_secs(2 * step)));
    assert!(!fixture.thread.groups[&GROUP].feeds.is_empty(), "the link may be slow");
    fixture.thread.advance(start + Duration::from_secs(60));
    assert!(fixture.thread.groups[&GROUP].feeds.is_empty());
    let has_entries = |sent: &Envelope| match &sent.message {
        Message::Append { entries, .. } => !entries.is_empty(),
        _ => false,
    };
    let sent = Vec::from_iter(fixture.sent.0.lock().iter().map(has_entries));
    assert_eq!((sent, fixture.files()), (vec![true, false, false, false, false], 10));
}

#[test]
fn a_backlog_is_dropped_at_a_gap_at_its_limit_and_on_a_filling_disk() {
    let causes: [fn(&mut Fixture); 3] = [
        |fixture| fixture.compact(31, 32, 1 << 30),
        |fixture| fixture.compact(30, 32, 4 << 20),
        |fixture| {
            fixture.thread.disk.update(Space { total: 1 << 30, free: 500 << 20 }, 0);
            fixture.thread.advance(Instant::now());
        },
    ];
    for cause in causes {
        let mut fixture = Fixture::new();
        cause(&mut fixture);
        assert_eq!(fixture.files(), 0);
        fixture.compact(32, 34, 1 << 30);
        assert_eq!(fixture.files(), 0, "nothing more is kept for that member");
    }
}

#[test]
fn a_leader_keeps_entries_for_a_slow_follower_until_it_steps_down() {
    let node = Node::with(crate::EngineLimits { log_node: 4 << 20, ..testing::SMALL }, 256 << 10);
    node.peers.slow.set(MEMBER).unwrap();
    let shard = node.lead(GROUP, 3);
    let backlog = || shard.stats.backlog_bytes.load(Ordering::Relaxed);
    // More than the 1 MiB that stays in memory for it.
    for key in 0..10 {
        node.propose(GROUP, put(GROUP, &key.to_string(), 200 << 10)).blocking_recv().unwrap();
    }
    wait("the entries are in the backlog", || backlog() > 1 << 20);
    // Only the backlog sends the first entry with a commit index that covers it.
    node.wait_sent(|envelope| {
        matches!(&envelope.message, Message::Append { prev, commit, entries, timing, .. }
            if envelope.to.id == MEMBER && *prev == LogId::ZERO && entries.len() > 1
                && commit.0 == entries.len() as u64 && timing.clock == 0)
    });
    node.silence(GROUP);
    wait("the backlog is released", || backlog() == 0);
    node.engine.stop();
}

#[test]
fn a_follower_takes_committed_entries_no_faster_than_it_checkpoints_them() {
    let node = testing::small();
    let shard = node.add(GROUP, 3, None, false);
    let append = |index: u64| {
        let entries = vec![Entry { payload: put(GROUP, "key", 40 << 10), ..entry(index) }];
        let prev = if index == 1 { LogId::ZERO } else { entry(index - 1).id() };
        let (commit, timing) = (Index(index), Timing::default());
        let message = Message::Append { session: SESSION, prev, commit, entries, timing };
        Envelope { group: GROUP, from: replica(2), to: replica(1), term: TERM, message }
    };
    node.engine.deliver((1..=6).map(append).collect());
    wait("the first ones are checkpointed", || shard.reader.header().applied().index >= Index(2));
    assert_eq!(shard.reader.applied(), Index(2), "the log holds 64 KiB");
    wait("it takes the others in time", || {
        node.engine.deliver((3..=6).map(append).collect());
        shard.reader.applied() == Index(6)
    });
    node.engine.stop();
}
