//! A replica: the real Raft core, a disk that writes at once, and a small state machine.

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use prost::Message as _;
use quorate_proto::v1::{ClusterMap, MapReplica, MapShard};
use quorate_raft::{
    Config, Entry, EntryKind, Envelope, GroupId, HardState, LogId, Membership, Message, NodeId,
    Raft, ReadOutcome, ReplicaId, Restored, SnapshotMeta, SnapshotSend, Ticks,
};

pub const TICKS_PER_SECOND: u64 = 10;

/// The commands of a shard. Those of the meta group are whole maps.
pub const WRITE: Bytes = Bytes::from_static(b"write every key");
pub const SEAL: Bytes = Bytes::from_static(b"seal");

/// There are eight keys, spread evenly over the hashes.
pub fn keys_of(shard: &MapShard) -> impl Iterator<Item = u64> {
    (0..8).filter(|key| (shard.first..=shard.last).contains(&(key << 61)))
}

pub fn address(replica: &MapReplica) -> quorate_raft::Replica {
    quorate_raft::Replica::new(ReplicaId(replica.replica_id), NodeId(replica.node_id))
}

#[derive(Clone, Default)]
pub struct State {
    pub applied: LogId,
    pub members: Membership,
    /// The revision of each key, or 0 if it was never written.
    pub rows: BTreeMap<u64, u64>,
    pub seal: Option<LogId>,
    pub map: Option<Rc<ClusterMap>>,
}

/// A message, with the data of a snapshot.
pub struct Packet(pub Envelope, pub Option<State>);

pub enum Effect {
    Send(Box<Packet>),
    Acknowledge { revision: u64, previous: BTreeMap<u64, u64> },
    Install(Rc<ClusterMap>),
}

pub struct Replica {
    pub raft: Raft,
    pub state: State,
    /// The newest map epoch on which a move has acted.
    pub move_epoch: u64,
    /// The split or merge for which its rows are copied.
    pub copied_for: u64,
    /// Whether a majority has confirmed the last read.
    pub is_confirmed: bool,
    /// The snapshots to send in the next second.
    snapshots: Vec<SnapshotSend>,
}

impl Replica {
    pub fn new(group: u64, me: &MapReplica, state: State, now: Ticks) -> Self {
        let config = Config {
            heartbeat: Ticks(TICKS_PER_SECOND),
            election_min: Ticks(2 * TICKS_PER_SECOND),
            election_max: Ticks(5 * TICKS_PER_SECOND),
            retain_entries: 4,
            ..Config::default()
        };
        let restored = Restored {
            hard_state: HardState::default(),
            base: state.applied,
            applied: state.applied,
            stamp: 0,
            membership: state.members.clone(),
            entries: Vec::new(),
        };
        let seed = now.0 << 32 | me.replica_id;
        let raft = Raft::new(config, GroupId(group), address(me), seed, restored, now).unwrap();
        Self { raft, state, move_epoch: 0, copied_for: 0, is_confirmed: false, snapshots: vec![] }
    }

    pub fn id(&self) -> u64 {
        self.raft.me().id.0
    }

    /// Applies the whole log, whether or not it is committed.
    pub fn into_kept_copy(mut self) -> State {
        let (raft, applied) = (self.raft.clone(), self.state.applied.index);
        for entry in raft.entries_through(raft.status().last.index).filter(|it| it.index > applied)
        {
            self.apply(entry);
        }
        State { members: Membership::default(), ..self.state }
    }

    pub fn tick(&mut self, now: Ticks) -> Vec<Packet> {
        self.raft.advance(now);
        self.raft.compact(self.state.applied.index);
        let (Self { raft, state, snapshots, .. }, mut packets) = (self, Vec::new());
        for SnapshotSend { to, term, session, .. } in snapshots.drain(..) {
            let (last, membership) = (state.applied, state.members.clone());
            let is_needed = raft.snapshot_begins(now, to.id, session, last.index);
            raft.snapshot_sent(now, to.id, session, is_needed);
            let meta = SnapshotMeta { last, stamp: 0, membership };
            let message = Message::InstallSnapshot { session, meta };
            let envelope = Envelope { group: raft.group(), from: raft.me(), to, term, message };
            packets.extend(is_needed.then(|| Packet(envelope, Some(state.clone()))));
        }
        packets
    }

    /// Executes the core's output. `snapshot` is the data of the last message.
    pub fn drain(&mut self, now: Ticks, mut snapshot: Option<State>) -> Vec<Effect> {
        let mut effects = Vec::new();
        while self.raft.has_output() {
            let mut output = self.raft.take_output();
            if let Some(persist) = output.persist {
                output.send.extend(persist.send_after);
                self.raft.on_persisted(now, persist.token);
            }
            effects.extend(output.send.into_iter().map(|it| Effect::Send(Packet(it, None).into())));
            for entry in output.committed {
                effects.extend(self.apply(&entry));
                self.raft.on_applied(now, entry.index);
            }
            if let Some(install) = output.install {
                self.state = snapshot.take().expect("a snapshot has data");
                effects.extend(self.state.map.clone().map(Effect::Install));
                self.raft.on_installed(now, install.meta);
            }
            self.is_confirmed |= output.reads.iter().any(|it| it.1 != ReadOutcome::Dropped);
            self.snapshots.extend(output.snapshots);
        }
        effects
    }

    fn apply(&mut self, entry: &Entry) -> Option<Effect> {
        let state = &mut self.state;
        state.applied = entry.id();
        match entry.kind {
            EntryKind::Membership => state.members = Membership::decode(&entry.payload).unwrap(),
            EntryKind::Command if self.raft.group().0 == 0 => {
                let map = Rc::new(ClusterMap::decode(entry.payload.clone()).unwrap());
                if map.epoch == state.map.as_ref().map_or(1, |old| old.epoch + 1) {
                    return Some(Effect::Install(state.map.insert(map).clone()));
                }
            }
            EntryKind::Command if state.seal.is_some() => {}
            EntryKind::Command if entry.payload == SEAL => state.seal = Some(entry.id()),
            EntryKind::Command => {
                let (revision, previous) = (entry.index.0, state.rows.clone());
                state.rows.values_mut().for_each(|row| *row = revision);
                let is_own = self.raft.is_leader() && self.raft.term() == entry.term;
                return is_own.then_some(Effect::Acknowledge { revision, previous });
            }
            _ => {}
        }
        None
    }
}
