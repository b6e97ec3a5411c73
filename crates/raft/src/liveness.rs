//! Liveness of nodes, for the groups that rest between them: one exchange per interval and pair of
//! nodes takes the place of the heartbeats of all these groups.
//!
//! The leaders' node says which groups rest, as a number and a sum, and the other answers whether
//! the same ones rest there. While they agree, the node is alive, each of these leaders still
//! leads, and the states are as old as the last round of answers. Where they do not agree for an
//! election timeout, or one is silent, the groups between them are woken.

use std::collections::BTreeMap;

use quorate_bugs::{Bug, Bugs};

use crate::config::Config;
use crate::message::{Message, RestingGroups, Timing};
use crate::progress::Reading;
use crate::raft::Raft;
use crate::types::{GroupId, NodeId, Ticks};

/// What a driver keeps of a replica that rests.
#[derive(Clone, Debug)]
pub struct Resting {
    marks: Marks,
    /// Since when, by the clock of the node.
    from: Ticks,
    /// At a follower: when the leader's node is known to have counted the group, if it is.
    agreed: Option<Ticks>,
}

/// The hash of a group that rests for each other node.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Marks {
    /// Whether they are for the nodes of all members, or for the leader's alone.
    leads: bool,
    by_node: Vec<(NodeId, u64)>,
}

impl Marks {
    fn of(raft: &Raft) -> Option<Self> {
        let leader = raft.leader().filter(|_| raft.rests())?;
        let (me, leads) = (raft.me(), raft.is_leader());
        let mark = |follower: u64| {
            let parts = [raft.group().0, raft.term().0, raft.commit().0, leader.id.0, follower];
            parts.into_iter().fold(0, |hash: u64, part| {
                let mixed = (hash ^ part).wrapping_mul(0x9e37_79b9_7f4a_7c15);
                mixed ^ (mixed >> 29)
            })
        };
        let by_node = match leads {
            true => {
                let others = raft.membership().replicas().filter(|replica| *replica != me);
                others.map(|other| (other.node, mark(other.id.0))).collect()
            }
            false => vec![(leader.node, mark(me.id.0))],
        };
        Some(Self { leads, by_node })
    }
}

/// Groups to be woken with [`Raft::wake`]: those that rest here, with this node, in this role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Overdue {
    /// The other node.
    pub node: NodeId,
    /// Whether the groups are led here, and not there.
    pub led_here: bool,
}

impl Overdue {
    /// Whether this replica is one of them.
    #[must_use]
    pub fn concerns(&self, resting: &Resting) -> bool {
        let Marks { leads, by_node } = &resting.marks;
        *leads == self.led_here && by_node.iter().any(|(node, _)| *node == self.node)
    }
}

/// One other node.
#[derive(Clone, Debug, Default)]
struct Peer {
    /// Groups that rest with a leader here, and with a leader there.
    led: RestingGroups,
    followed: RestingGroups,
    /// When the newest message left that it answered with the same groups, and the round of that.
    confirmed: Ticks,
    round: u64,
    /// Its clock's reading in that answer, the same at the start of the running round, and the one
    /// that a finished round has confirmed.
    reading: Reading,
    reading_in_round: Reading,
    echo: Reading,
    /// Its wall clock as last reported, and when that arrived; 0 = not yet.
    clock: u64,
    clock_at: Ticks,
    /// When its last message arrived that had the same groups.
    heard: Ticks,
    /// Since when, by our clock, all groups that are led there are known to rest.
    since: Ticks,
}

/// The liveness of all nodes with which groups of this node rest. Like [`Raft`] it has no clock and
/// sends nothing itself.
#[derive(Clone, Debug)]
pub struct Liveness {
    interval: Ticks,
    /// How long a leader and a follower rest without an agreement.
    leader_patience: Ticks,
    follower_patience: Ticks,
    /// Differs from start to start.
    boot: u64,
    bugs: Bugs,
    peers: BTreeMap<NodeId, Peer>,
    next: Ticks,
    /// The running round, when it began, and when the one before it did, which all have answered.
    round: u64,
    begun: Ticks,
    since: Ticks,
}

impl Liveness {
    /// The group in the envelopes of [`Message::Pulse`] and its answer, which concern no group.
    pub const GROUP: GroupId = GroupId(u64::MAX);

    /// Nothing rests yet. The times are those of the groups; `boot` differs from start to start.
    #[must_use]
    pub fn new(config: &Config, boot: u64) -> Self {
        // States of resting groups may be a little older, and the exchange is all that a node at
        // rest does; three of them fit into the time after which silence wakes the groups.
        let interval = (2 * config.heartbeat.0).min(config.election_min.0 / 3);
        Self {
            interval: Ticks(interval.max(config.heartbeat.0)),
            leader_patience: config.election_max,
            follower_patience: config.election_min,
            boot,
            bugs: config.bugs,
            peers: BTreeMap::new(),
            next: Ticks(0),
            round: 0,
            begun: Ticks(0),
            since: Ticks(0),
        }
    }

    /// Records whether a replica rests. The driver calls it after each turn of the replica, always
    /// with the same `known`, which begins as `None`.
    pub fn note(&mut self, now: Ticks, known: &mut Option<Resting>, raft: &Raft) {
        if known.is_none() && !raft.rests() {
            return;
        }
        let marks = Marks::of(raft);
        if known.as_ref().map(|known| &known.marks) == marks.as_ref() {
            return;
        }
        if let Some(Resting { marks: Marks { leads, by_node }, .. }) = known.take() {
            for (node, mark) in by_node {
                let peer = self.peers.entry(node).or_default();
                if leads { peer.led.remove(mark) } else { peer.followed.remove(mark) }
            }
        }
        if let Some(marks) = marks {
            for &(node, mark) in &marks.by_node {
                let peer = self.peers.entry(node).or_default();
                let (groups, agreed) = match marks.leads {
                    true => (&mut peer.led, &mut peer.confirmed),
                    false => (&mut peer.followed, &mut peer.heard),
                };
                if groups.count == 0 {
                    *agreed = now;
                }
                groups.add(mark);
            }
            *known = Some(Resting { marks, from: now, agreed: None });
        }
    }

    /// When [`Liveness::beat`] is due.
    #[must_use]
    pub fn next_beat(&self) -> Ticks {
        let rests = |peer: &Peer| peer.led.count + peer.followed.count > 0;
        if self.peers.values().any(rests) { self.next } else { Ticks::NEVER }
    }

    /// The messages to the nodes with which groups rest that are led here; none, if those of this
    /// interval have left.
    pub fn beat(&mut self, now: Ticks, clock: u64) -> Vec<(NodeId, Message)> {
        if now < self.next {
            return Vec::new();
        }
        self.next = Ticks((now.0 / self.interval.0 + 1) * self.interval.0);
        let round = self.round;
        let led = |peer: &&Peer| peer.led.count > 0;
        if self.peers.values().filter(led).all(|peer| peer.round >= round) {
            self.since = self.begun;
            self.begun = now;
            self.round += 1;
            for peer in self.peers.values_mut() {
                peer.echo = peer.reading_in_round;
                peer.reading_in_round = peer.reading;
            }
        }
        let peers = self.peers.iter().filter(|(_, peer)| peer.led.count > 0);
        let pulse = |peer: &Peer| {
            let Reading { at: echo_time, boot } = peer.echo;
            let round = self.round;
            let timing =
                Timing { probe_time: now, echo_time, boot, round, clock, ..Timing::default() };
            Message::Pulse { groups: peer.led, timing }
        };
        peers.map(|(node, peer)| (*node, pulse(peer))).collect()
    }

    /// Takes the message of another node; returns the answer to a [`Message::Pulse`].
    pub fn step(
        &mut self,
        now: Ticks,
        from: NodeId,
        message: &Message,
        clock: u64,
    ) -> Option<Message> {
        let peer = self.peers.entry(from).or_default();
        if let Message::Pulse { timing, .. } | Message::PulseReply { timing, .. } = message {
            (peer.clock, peer.clock_at) = (timing.clock, now);
        }
        match message {
            Message::Pulse { groups, timing } => {
                let equal = peer.followed == *groups;
                if equal {
                    peer.heard = now;
                    let ours = timing.boot == self.boot && timing.echo_time <= now;
                    peer.since = peer.since.max(if ours { timing.echo_time } else { Ticks(0) });
                }
                let timing = Timing {
                    probe_time: now,
                    echo_time: timing.probe_time,
                    boot: self.boot,
                    round: timing.round,
                    clock,
                    ..Timing::default()
                };
                Some(Message::PulseReply { equal, timing })
            }
            Message::PulseReply { equal: true, timing } => {
                let sent = timing.echo_time.min(now);
                if sent >= peer.confirmed {
                    peer.confirmed = sent;
                    peer.round = peer.round.max(timing.round.min(self.round));
                    peer.reading = Reading { at: timing.probe_time, boot: timing.boot };
                }
                None
            }
            _ => None,
        }
    }

    /// The wall clock that a node last reported, and when that arrived; 0 = not yet.
    #[must_use]
    pub fn clock(&self, node: NodeId) -> (u64, Ticks) {
        self.peers.get(&node).map_or((0, Ticks(0)), |peer| (peer.clock, peer.clock_at))
    }

    /// The groups that have rested for too long without an agreement about them.
    #[must_use]
    pub fn overdue(&self, now: Ticks) -> Vec<Overdue> {
        let mut overdue = Vec::new();
        for (&node, peer) in &self.peers {
            if peer.led.count > 0 && now.since(peer.confirmed) >= self.leader_patience {
                overdue.push(Overdue { node, led_here: true });
            }
            if peer.followed.count > 0
                && now.since(peer.heard) >= self.follower_patience
                && !self.bugs.is(Bug::SleepsThroughLostLeader)
            {
                overdue.push(Overdue { node, led_here: false });
            }
        }
        overdue
    }

    /// When the node of the leader that a replica rests with was last heard, by our clock; now for
    /// a leader.
    #[must_use]
    pub fn heard(&self, now: Ticks, resting: &Resting) -> Ticks {
        let leader = resting.marks.by_node.first().filter(|_| !resting.marks.leads);
        leader.and_then(|(leader, _)| self.peers.get(leader)).map_or(now, |peer| peer.heard)
    }

    /// A time that the state of a replica which rests is no older than, by our clock; `None` until
    /// a round has confirmed one. Only rounds count that began when the leader's node had counted
    /// the group: until then its members may have woken again, and elected another leader.
    pub fn since(&self, now: Ticks, resting: &mut Resting) -> Option<Ticks> {
        let Marks { leads, by_node } = &resting.marks;
        let Some((leader, _)) = by_node.first() else { return Some(now) };
        if *leads {
            return Some(self.since).filter(|since| *since >= resting.from);
        }
        let peer = self.peers.get(leader)?;
        if resting.agreed.is_none() && peer.heard > resting.from {
            resting.agreed = Some(peer.heard);
        }
        Some(peer.since).filter(|since| resting.agreed.is_some_and(|agreed| *since >= agreed))
    }
}
