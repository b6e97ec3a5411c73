//! Test support: an engine in a temporary directory, with fake peers that accept every request.

#![allow(clippy::unwrap_used, reason = "a helper that fails fails its test")]

use std::path::Path;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_proto::version::FEATURE_LEVEL;
use quorate_raft::{
    AppendResult, Config, Envelope, GroupId, Index, LogId, Membership, Message, NodeId, Replica,
    ReplicaId, Term, Timing,
};
use quorate_state_machine::command::{self, CommandOperation, Kind};
use quorate_storage::{
    Database, DatabaseOptions, DeltaBudget, LogBackend, RecordLog, RecoveredGroup, ShardInit,
    ShardSpan, ShardStore, SnapshotSource,
};
use tokio::sync::{mpsc, oneshot};

use crate::apply::map_cell::MapCell;
use crate::engine::watchdog::SYNC_TIMEOUT;
use crate::fatal::FatalHook;
use crate::limits::EngineLimits;
use crate::metrics::EngineMetrics;
use crate::{
    AckPolicy, CancelFlag, Engine, EngineOptions, Outbox, Proposal, ProposalOutcome, ReplicaHandle,
};

/// The group of a test that needs only one.
pub const GROUP: GroupId = GroupId(1);

/// The engine's share of 128 MiB.
pub const TEST_LIMITS: EngineLimits =
    EngineLimits { log_node: 32 << 20, log_group: 16 << 20, request_queue: 8 << 20 };

/// Returns the replica whose id and node id are both `number`.
#[must_use]
pub fn replica(number: u64) -> Replica {
    Replica { id: ReplicaId(number), node: NodeId(number) }
}

/// The database of a node in this directory.
#[must_use]
pub fn sled(dir: &Path) -> Database {
    Database::open(&dir.join("sled"), DatabaseOptions::default()).unwrap()
}

/// Creates the store for node 1's replica in a group of `voters`.
pub fn store(
    sled: &Database,
    budget: &Arc<DeltaBudget>,
    group: GroupId,
    voters: u64,
) -> ShardStore {
    let init = ShardInit {
        group,
        replica: ReplicaId(1),
        membership: Membership::of_voters((1..=voters).map(replica)),
        span: ShardSpan::ALL,
        shard_epoch: 1,
    };
    ShardStore::create(sled, init, budget.clone()).unwrap()
}

/// Returns a positive response from a peer whose wall clock reads `clock`.
#[must_use]
pub fn agree(envelope: Envelope, clock: u64) -> Option<Envelope> {
    let Envelope { group, from, to, term, message } = envelope;
    let echo = |timing: Timing| Timing { echo_time: timing.probe_time, clock, ..timing };
    let message = match message {
        Message::PreVote { .. } => {
            Message::PreVoteReply { proposed: Term(term.0 + 1), granted: true }
        }
        Message::Vote { .. } => Message::VoteReply { asked: term, granted: true },
        Message::Append { session, prev, entries, timing, .. } => {
            let last = Index(prev.index.0 + entries.len() as u64);
            let result = AppendResult::Accepted { last };
            Message::AppendReply { session, result, timing: echo(timing) }
        }
        Message::Heartbeat { session, timing, .. } => {
            Message::HeartbeatReply { session, installing: false, last: None, timing: echo(timing) }
        }
        Message::Pulse { timing, .. } => Message::PulseReply { equal: true, timing: echo(timing) },
        _ => return None,
    };
    Some(Envelope { group, from: to, to: from, term, message })
}

/// Fake peers that respond immediately.
#[derive(Default)]
pub struct Peers {
    engine: OnceLock<Weak<Engine>>,
    got: Mutex<Vec<Envelope>>,
    /// Selects the messages to leave out of `got`.
    unrecorded: OnceLock<fn(&Message) -> bool>,
    /// Overrides the last entry that a replica reports in heartbeat responses.
    ends: Mutex<Option<(ReplicaId, LogId)>>,
    /// A group whose messages get no answer.
    silent: Mutex<Option<GroupId>>,
    /// A replica that answers heartbeats, but acknowledges no entries.
    pub(crate) slow: OnceLock<ReplicaId>,
}

impl Outbox for Peers {
    fn send_all(&self, batch: &mut Vec<(NodeId, Envelope)>) {
        let envelopes: Vec<_> = batch.drain(..).map(|(_, envelope)| envelope).collect();
        let is_kept = |it: &&Envelope| !self.unrecorded.get().is_some_and(|is| is(&it.message));
        self.got.lock().extend(envelopes.iter().filter(is_kept).cloned());
        let clock = crate::clock::Clock.unix_millis();
        let ends = *self.ends.lock();
        let silent = *self.silent.lock();
        let answered = envelopes.into_iter().filter(|envelope| Some(envelope.group) != silent);
        let responses = answered.filter_map(|envelope| {
            let mut reply = agree(envelope, clock)?;
            if let Message::HeartbeatReply { last, .. } = &mut reply.message {
                *last = ends.filter(|ends| ends.0 == reply.from.id).map(|ends| ends.1);
            }
            let is_ack = matches!(reply.message, Message::AppendReply { .. });
            (!is_ack || self.slow.get() != Some(&reply.from.id)).then_some(reply)
        });
        let responses: Vec<_> = responses.collect();
        // Even an empty delivery wakes the engine, which would then never be idle.
        if !responses.is_empty()
            && let Some(engine) = self.engine.get().and_then(Weak::upgrade)
        {
            engine.deliver(responses);
        }
    }
}

/// A node with an engine.
pub struct Node {
    /// The engine.
    pub engine: Arc<Engine>,
    /// The memory that all deltas share.
    pub budget: Arc<DeltaBudget>,
    /// The other nodes.
    pub peers: Arc<Peers>,
    /// Its database.
    pub sled: Database,
    /// The last field, so that it is dropped after the database is closed.
    dir: tempfile::TempDir,
}

impl Node {
    /// A node with [`TEST_LIMITS`].
    #[must_use]
    pub fn start() -> Node {
        Self::with(TEST_LIMITS, 8 << 20)
    }

    /// A node with these limits, and a delta budget of `delta_bytes`.
    #[must_use]
    pub fn with(limits: EngineLimits, delta_bytes: u64) -> Node {
        Self::with_options(limits, delta_bytes, DatabaseOptions::default())
    }

    /// Like [`Self::with`], with custom database options.
    #[must_use]
    pub fn with_options(limits: EngineLimits, delta_bytes: u64, options: DatabaseOptions) -> Node {
        let fatal = FatalHook(|error| panic!("the storage failed: {error}"));
        Self::with_parts(limits, delta_bytes, options, LogBackend::Sled, (fatal, SYNC_TIMEOUT))
    }

    /// Like [`Self::with_options`], with a custom log backend, fatal hook and sync timeout.
    pub fn with_parts(
        limits: EngineLimits,
        delta_bytes: u64,
        options: DatabaseOptions,
        backend: LogBackend,
        (fatal, sync_timeout): (FatalHook, Duration),
    ) -> Node {
        let dir = tempfile::tempdir().unwrap();
        let sled = Database::open(&dir.path().join("sled"), options).unwrap();
        let (log, _) = RecordLog::open(backend, &sled, dir.path()).unwrap();
        let budget = Arc::new(DeltaBudget::with_cache(delta_bytes, 8 << 20));
        let peers = Arc::<Peers>::default();
        let engine = Engine::start(EngineOptions {
            node: NodeId(1),
            seed: 1,
            raft: Config { rest_after: Some(quorate_raft::Ticks(20)), ..Config::default() },
            limits,
            log,
            budget: budget.clone(),
            outbox: peers.clone(),
            map: MapCell::default(),
            snapshots: mpsc::channel(1).0,
            metrics: Arc::new(EngineMetrics::unregistered()),
            fatal,
            sync_timeout,
        });
        let engine = engine.unwrap();
        peers.engine.set(Arc::downgrade(&engine)).unwrap();
        Node { engine, budget, peers, sled, dir }
    }

    /// The data directory.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Pins a replica's checkpoint as a snapshot.
    pub fn pin_snapshot(&self, group: GroupId) -> SnapshotSource {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(self.engine.pin_snapshot(group)).unwrap()
    }

    /// Adds a replica of a group of `voters`, optionally awaiting a scrub.
    pub fn add(
        &self,
        group: GroupId,
        voters: u64,
        recovered: Option<RecoveredGroup>,
        scrub: bool,
    ) -> Arc<ReplicaHandle> {
        let store = store(&self.sled, &self.budget, group, voters);
        self.engine.add(store, recovered, scrub).unwrap()
    }

    /// Adds a replica and makes it the leader of `voters`.
    pub fn lead(&self, group: GroupId, voters: u64) -> Arc<ReplicaHandle> {
        let shard = self.add(group, voters, None, false);
        self.engine.campaign(group);
        wait("it leads", || shard.leadership().is_leader);
        shard
    }

    /// Proposes a command; the answer comes when it is applied.
    pub fn propose(
        &self,
        group: GroupId,
        payload: impl Into<bytes::Bytes>,
    ) -> oneshot::Receiver<ProposalOutcome> {
        let (reply, answered) = oneshot::channel();
        self.engine
            .propose(Proposal {
                group,
                payload: payload.into(),
                write: None,
                after: Default::default(),
                ack: AckPolicy::Quorum,
                reply,
                cancel: CancelFlag::default(),
            })
            .unwrap();
        answered
    }

    /// Makes a replica report from now on that its log ends at `last`.
    pub fn end_log_of(&self, replica: ReplicaId, last: LogId) {
        *self.peers.ends.lock() = Some((replica, last));
    }

    /// Cuts a group off from its majority.
    pub fn silence(&self, group: GroupId) {
        *self.peers.silent.lock() = Some(group);
    }

    /// Stops recording matching messages, to save memory. May be called only once.
    pub fn do_not_record(&self, unwanted: fn(&Message) -> bool) {
        self.peers.unrecorded.set(unwanted).unwrap();
    }

    /// How many matching messages were sent.
    pub fn sent(&self, wanted: impl Fn(&Envelope) -> bool) -> usize {
        self.peers.got.lock().iter().filter(|envelope| wanted(envelope)).count()
    }

    /// Whether a matching message was sent.
    pub fn has_sent(&self, wanted: impl Fn(&Envelope) -> bool) -> bool {
        self.sent(wanted) > 0
    }

    /// Waits until a matching message was sent.
    pub fn wait_sent(&self, wanted: impl Fn(&Envelope) -> bool) {
        wait("it was sent", || self.has_sent(&wanted));
    }
}

/// Limits under which a 200 KiB write triggers a checkpoint.
pub const SMALL: EngineLimits = EngineLimits { log_group: 64 << 10, ..TEST_LIMITS };

/// Starts a node on which a 200 KiB write triggers a checkpoint.
#[must_use]
pub fn small() -> Node {
    Node::with(SMALL, 256 << 10)
}

/// A command that puts a value of `bytes` bytes.
#[must_use]
pub fn put(group: GroupId, key: &str, bytes: usize) -> bytes::Bytes {
    let operation = CommandOperation {
        key: key.to_owned().into(),
        kind: Some(Kind::Put(vec![7; bytes].into())),
        ..CommandOperation::default()
    };
    let mut command = command::write(vec![operation], None);
    command::upgrade_to(&mut command, FEATURE_LEVEL);
    command::encode(&mut command, group.0, 1)
}

/// Writes the row `key` and waits until a checkpoint holds it.
pub fn checkpoint(node: &Node, shard: &ReplicaHandle) {
    let written = node.propose(shard.group, put(shard.group, "key", 200 << 10));
    let Ok(ProposalOutcome::Applied { at, .. }) = written.blocking_recv() else {
        panic!("not applied")
    };
    wait("a checkpoint holds it", || shard.reader.header().applied() >= at);
}

/// Makes every leaf of a shard's first tree fail its checksum.
pub fn damage(node: &Node, group: GroupId) {
    let tree = node.sled.tree(format!("s{}/1", group.0).as_bytes()).unwrap();
    let entries = tree.range::<&[u8]>(..).map(Result::unwrap);
    let leaves: Vec<_> = entries.filter(|(_, leaf)| !leaf.is_empty()).collect();
    assert!(!leaves.is_empty(), "there is nothing to damage");
    for (key, leaf) in leaves {
        let mut leaf = leaf.to_vec();
        *leaf.last_mut().unwrap() ^= 1;
        tree.overwrite(&key, &leaf).unwrap();
    }
}

/// Polls until `done`. Panics with `what` after 60 s, ten times what a busy machine needs.
pub fn wait(what: &str, done: impl Fn() -> bool) {
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(60) {
        if done() {
            return;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    panic!("not within 60 s: {what}");
}
