//! The fixed parameters of a simulated cluster.

use quorate_raft::{Config, Membership, NodeId, Replica, ReplicaId, Ticks};

use super::rng::Rng;

/// How far apart the ids of two replicas are that lived on one node, one after the other.
const GENERATION: u64 = 16;

/// The replica with which a node starts, or the one that it gets after as many others.
pub fn replica(node: usize, generation: u64) -> Replica {
    let node = node as u64 + 1;
    Replica::new(ReplicaId(generation * GENERATION + node), NodeId(node))
}

/// The node of a replica.
pub fn node_of(replica: ReplicaId) -> usize {
    (replica.0 % GENERATION) as usize - 1
}

/// A cluster before its start.
#[derive(Clone, Debug)]
pub struct World {
    pub config: Config,
    pub voters: u64,
    pub learners: u64,
    /// Whether the members are in the middle of a change: the last voter leaves.
    pub joint: bool,
    /// Replicas that are no members at first, where the members change; `None` = they never do.
    pub spares: Option<u64>,
    /// Whether every replica uses pre-vote, whatever its other settings are.
    pub always_pre_vote: bool,
    /// Whether a control message that waits is replaced by a newer one of its kind.
    pub slots: bool,
    /// Whether every second replica has the default limits.
    pub mixed: bool,
    /// How often a driver's turn ends after one input, of 1,000; otherwise it takes all inputs that
    /// have arrived.
    pub short_turns: u64,
    /// How often a driver lets its leader omit heartbeats, of 1,000.
    pub sparse_heartbeats: u64,
}

impl World {
    pub fn of_voters(voters: u64, config: Config) -> Self {
        let (learners, joint, spares) = (0, false, None);
        let (slots, mixed, short_turns, sparse_heartbeats) = (false, false, 500, 0);
        Self {
            config,
            voters,
            learners,
            joint,
            always_pre_vote: false,
            spares,
            slots,
            mixed,
            short_turns,
            sparse_heartbeats,
        }
    }

    /// The members at the start.
    pub fn members(&self) -> Membership {
        let joint = self.joint && self.voters > 1;
        let role = |place| match place {
            place if place >= self.voters => 4,
            place if joint && place + 1 == self.voters => 2,
            _ if joint => 3,
            _ => 1,
        };
        let places = 0..self.voters + self.learners;
        let members = places.map(|place| (replica(place as usize, 0), role(place)));
        // Where the members never change, they stay in the middle of it.
        let leaves = joint && self.spares.is_some();
        Membership::from_parts(members, leaves).expect("sound roles")
    }

    /// How many nodes there are.
    pub fn size(&self) -> usize {
        (self.voters + self.learners + self.spares.unwrap_or(0)) as usize
    }
}

/// A setting of a plan: its name, how it is drawn (`None` = it keeps its default), and what it
/// does.
pub struct Setting {
    pub name: &'static str,
    pub draw: fn(&mut Rng) -> Option<u64>,
    pub set: fn(&mut World, u64),
}

/// Every option is on in some runs and off in others: what one hides, another run shows.
pub const SETTINGS: &[Setting] = &[
    Setting {
        name: "voters",
        draw: |rng| Some([1, 2, 3, 3, 3, 3, 3, 3, 3, 4, 5, 5, 5, 6, 7][rng.below(15) as usize]),
        set: |world, voters| world.voters = voters,
    },
    Setting {
        name: "learners",
        draw: |rng| rng.often(150, 1, 2),
        set: |world, learners| world.learners = learners,
    },
    Setting { name: "joint", draw: |rng| rng.often(100, 1, 1), set: |world, _| world.joint = true },
    Setting {
        name: "spares",
        draw: |rng| rng.often(400, 0, 2),
        set: |world, spares| {
            world.spares = Some(spares);
            // A removed replica that does not know it must not raise terms forever.
            world.config.pre_vote = true;
        },
    },
    // Short timeouts: more elections in the same time, many of them contested. The range is wide,
    // because equal timeouts could split the votes forever.
    Setting {
        name: "timeout",
        draw: |rng| rng.often(500, 10, 20),
        set: |world, ticks| {
            world.config.heartbeat = Ticks(ticks / 4);
            world.config.election_min = Ticks(ticks);
            world.config.election_max = Ticks(2 * ticks + 10);
        },
    },
    Setting {
        name: "no-pre-vote",
        draw: |rng| rng.often(250, 1, 1),
        set: |world, _| world.config.pre_vote = world.spares.is_some(),
    },
    Setting {
        name: "no-check-quorum",
        draw: |rng| rng.often(250, 1, 1),
        set: |world, _| world.config.check_quorum = false,
    },
    Setting {
        name: "lease-drift",
        draw: |rng| rng.chance(300).then(|| [0, 50, 400][rng.below(3) as usize]),
        set: |world, drift| {
            // With long timeouts: a lease has to outlast an election to be wrong.
            let Config { heartbeat, election_min, election_max, .. } = Config::default();
            let times = Config { heartbeat, election_min, election_max, ..world.config.clone() };
            world.config =
                Config { lease_drift: Some(drift), promised_before: election_min, ..times };
        },
    },
    Setting {
        name: "rest-after",
        draw: |rng| rng.often(400, 5, 60),
        set: |world, ticks| world.config.rest_after = Some(Ticks(ticks)),
    },
    // Small limits, so that each of them is reached.
    Setting {
        name: "append-bytes",
        draw: |rng| rng.often(300, 1, 400),
        set: |world, bytes| world.config.max_append_bytes = bytes,
    },
    Setting {
        name: "inflight-messages",
        draw: |rng| rng.often(300, 1, 4),
        set: |world, messages| world.config.max_inflight_messages = messages as usize,
    },
    Setting {
        name: "inflight-bytes",
        draw: |rng| rng.often(300, 1, 1_000),
        set: |world, bytes| world.config.max_inflight_bytes = bytes,
    },
    Setting {
        name: "persist-bytes",
        draw: |rng| rng.often(300, 1, 1_000),
        set: |world, bytes| world.config.max_persist_bytes = bytes,
    },
    Setting {
        name: "uncommitted-bytes",
        draw: |rng| rng.often(300, 200, 2_000),
        set: |world, bytes| world.config.max_uncommitted_bytes = bytes,
    },
    Setting {
        name: "committed-bytes",
        draw: |rng| rng.often(300, 1, 500),
        set: |world, bytes| world.config.max_committed_bytes = bytes,
    },
    Setting {
        name: "pending-reads",
        draw: |rng| rng.often(150, 1, 3),
        set: |world, reads| world.config.max_pending_reads = reads as usize,
    },
    Setting {
        name: "retained-entries",
        draw: |rng| rng.often(500, 0, 9),
        set: |world, entries| {
            world.config.retain_entries = entries;
            world.config.receiver_retain_entries = 2 * entries;
        },
    },
    Setting { name: "slots", draw: |rng| rng.often(500, 1, 1), set: |world, _| world.slots = true },
    Setting { name: "mixed", draw: |rng| rng.often(250, 1, 1), set: |world, _| world.mixed = true },
    Setting {
        name: "short-turns",
        draw: |rng| Some([0, 500, 900][rng.below(3) as usize]),
        set: |world, per_mille| world.short_turns = per_mille,
    },
    Setting {
        name: "sparse-heartbeats",
        // It has a generator of its own, so that seeds keep their faults.
        draw: |rng| Rng::new(rng.clone().next()).often(300, 500, 1_000),
        set: |world, per_mille| world.sparse_heartbeats = per_mille,
    },
];
