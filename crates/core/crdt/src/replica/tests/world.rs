//! Everything in one run: hosts, the log, the network, and the record of what really happened.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use quorate_proto::ids::Incarnation;
use quorate_proto::v1::{CrdtType, Threshold};
use rand::SeedableRng;
use rand::rngs::SmallRng;

use crate::oracle::{Content, Ids, Oracle};
use crate::replica::{Ack, Identity, Pinned, Position, Push, Replica, Round};
use crate::{Command, Dot, Ledger, MemoryRows, Schema, Update};

/// The invariants of docs/internals/crdt.md, and the promises to clients that rest on them.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Property {
    A1,
    A2,
    A3,
    A4,
    A5,
    A6,
    Bound,
    Copies,
    Exact,
    Final,
    Metadata,
    Progress,
    Session,
}

/// What is true of one update. Its id is the oracle's.
pub struct Fact {
    pub update: Arc<Update>,
    /// What its writer had when it made it.
    pub past: Ids,
    /// The writers whose journals have ever synced it.
    pub holders: BTreeSet<u64>,
}

/// The state after one log entry.
#[derive(Clone, Default)]
pub struct Settled {
    pub ledger: Arc<Ledger>,
    pub rows: MemoryRows,
    pub ids: Ids,
    /// The settled updates that were erased, or arrived after a seal.
    pub hidden: Ids,
    pub sealed: BTreeSet<Bytes>,
    /// How often each key was erased.
    pub lives: BTreeMap<Bytes, u32>,
}

#[derive(Clone, Default)]
pub struct Disk {
    pub records: Vec<usize>,
    /// How many of the records are collected. A crash can bring them back.
    pub collected: usize,
    pub applied: usize,
    pub is_removed: bool,
    pub is_damaged: bool,
}

impl Disk {
    pub fn journal(&self) -> &[usize] {
        &self.records[self.collected..]
    }
}

/// What a crash destroys.
pub struct Process {
    pub nonce: u64,
    pub replica: Rc<Replica>,
    pub unsynced: VecDeque<(Vec<usize>, Position)>,
    /// Received pushes that wait for the disk, with the nonces of their senders.
    pub receiving: Vec<(Position, Push, u64)>,
    pub leader_round: Option<Round>,
    /// With the updates that were acknowledged when it began.
    pub exact_read: Option<(Round, Ids)>,
    /// The oracle's content of every key, until the disk changes.
    pub expected: OnceCell<BTreeMap<Bytes, Content>>,
}

impl Process {
    pub fn start(writer: u64, nonce: u64, records: Vec<Update>) -> Self {
        let identity = Identity { writer, node: writer, incarnation: Incarnation(1), nonce };
        Self {
            nonce,
            replica: Rc::new(Replica::recover(identity, records, 0)),
            unsynced: VecDeque::new(),
            receiving: Vec::new(),
            leader_round: None,
            exact_read: None,
            expected: OnceCell::new(),
        }
    }
}

pub struct Host {
    pub disk: Disk,
    pub backup: Option<Disk>,
    pub process: Process,
    /// Hosts on the same side of the partition can reach each other.
    pub side: u8,
    pub skew_ms: i64,
}

/// A message in flight. `nonce` identifies the process that began the exchange.
#[derive(Clone)]
pub enum Message {
    Push { to: u64, nonce: u64, push: Push },
    Ack { from: u64, nonce: u64, push: Push, ack: Ack },
    Proposal(Command),
}

/// A threshold that a client was told is reached for good.
pub struct Promise {
    pub key: Bytes,
    pub life: Option<u32>,
    pub threshold: Threshold,
    pub basis: Ids,
}

pub struct World {
    pub rng: SmallRng,
    pub schema: Schema,
    pub now_ms: u64,
    /// By writer id.
    pub hosts: BTreeMap<u64, Host>,
    pub last_writer: u64,
    pub leader: Option<u64>,
    /// By index.
    pub log: Vec<Rc<Settled>>,
    pub network: Vec<Message>,

    pub oracle: Oracle,
    pub facts: Vec<Fact>,
    pub ids: BTreeMap<Dot, usize>,
    pub keys: BTreeSet<Bytes>,
    /// The updates that are on some disk, but not settled.
    pub pending: Ids,
    /// The updates that a fault has taken from every disk. A message may still bring one back.
    pub lost: Ids,
    /// A restored directory forgets what it has spent, and which keys are frozen.
    pub has_restored: bool,
    pub promises: Vec<Promise>,
    pub violation: OnceCell<(Property, String)>,
    pub tally: BTreeMap<&'static str, u64>,
}

impl World {
    /// Creates a shard whose writers, numbered from 1, are open. The first one leads.
    pub fn new(crdt_type: CrdtType, writers: u64, seed: u64) -> Self {
        let mut world = Self {
            rng: SmallRng::seed_from_u64(seed),
            schema: Schema { keyspace: 1, crdt_type },
            now_ms: 1_000_000,
            hosts: BTreeMap::new(),
            last_writer: 0,
            leader: Some(1),
            log: vec![Rc::default()],
            network: Vec::new(),
            oracle: Oracle::new(crdt_type),
            facts: Vec::new(),
            ids: BTreeMap::new(),
            keys: BTreeSet::new(),
            pending: Ids::new(),
            lost: Ids::new(),
            has_restored: false,
            promises: Vec::new(),
            violation: OnceCell::new(),
            tally: BTreeMap::new(),
        };
        for _ in 0..writers {
            let writer = world.add_host();
            world.advance_lifecycle(writer);
        }
        world.deliver_all();
        world.quiesce();
        world
    }

    /// Creates three correct writers for a scripted test.
    pub fn of(crdt_type: CrdtType) -> Self {
        Self::new(crdt_type, 3, 0)
    }

    pub fn host(&mut self, writer: u64) -> &mut Host {
        self.hosts.get_mut(&writer).unwrap()
    }

    pub fn writers(&self) -> Vec<u64> {
        self.hosts.keys().copied().collect()
    }

    pub fn replica(&self, writer: u64) -> Rc<Replica> {
        Rc::clone(&self.hosts[&writer].process.replica)
    }

    pub fn latest(&self) -> &Settled {
        self.log.last().unwrap()
    }

    pub fn applied(&self, writer: u64) -> &Settled {
        &self.log[self.hosts[&writer].disk.applied]
    }

    pub fn pin(&self, writer: u64) -> Pinned<MemoryRows> {
        self.pin_at(self.hosts[&writer].disk.applied)
    }

    pub fn pin_at(&self, index: usize) -> Pinned<MemoryRows> {
        let (ledger, rows) = (Arc::clone(&self.log[index].ledger), self.log[index].rows.clone());
        Pinned { schema: self.schema, index: index as u64, ledger, rows }
    }

    pub fn reaches(&self, from: u64, to: u64) -> bool {
        self.hosts.get(&from).zip(self.hosts.get(&to)).is_some_and(|(a, b)| a.side == b.side)
    }

    pub fn reaches_leader(&self, writer: u64) -> bool {
        self.leader.is_some_and(|leader| self.reaches(writer, leader))
    }

    /// Returns the updates in a writer's rows and synced journal.
    pub fn durable(&self, writer: u64) -> Ids {
        let mut ids = self.applied(writer).ids.clone();
        ids.extend(self.hosts[&writer].disk.journal());
        ids
    }

    /// Returns the updates that a read at the writer must reflect.
    pub fn visible(&self, writer: u64) -> Ids {
        let Settled { ids, hidden, sealed, .. } = self.applied(writer);
        let is_late =
            |id: &usize| sealed.contains(&self.facts[*id].update.key) && !ids.contains(id);
        self.durable(writer).difference(hidden).copied().filter(|id| !is_late(id)).collect()
    }

    pub fn count(&mut self, situation: &'static str) {
        *self.tally.entry(situation).or_default() += 1;
    }

    /// Records the first violation.
    pub fn require(&self, property: Property, holds: bool, problem: std::fmt::Arguments<'_>) {
        if !holds {
            self.violation.get_or_init(|| (property, format!("at {}: {problem}", self.now_ms)));
        }
    }
}
