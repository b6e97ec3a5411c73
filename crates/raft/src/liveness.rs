//! Node-level liveness for quiesced groups.
//!
//! One *pulse* per interval and pair of nodes replaces the heartbeats of all their quiesced groups.
//! The leaders' node sends a count and a checksum of those groups, and the peer responds whether
//! its own match. A match shows that the node is alive, that the leaders are unchanged, and that
//! the replicas were current as of the last round. After an election timeout without a match, the
//! groups are woken.

use std::collections::BTreeMap;

use crate::config::Config;
use crate::message::{Message, QuiescedGroups, Timing};
use crate::progress::ClockReading;
use crate::raft::Raft;
use crate::types::{GroupId, NodeId, Ticks};

/// The driver's record of a quiesced replica.
#[derive(Clone, Debug)]
pub struct Quiesced {
    fingerprints: Fingerprints,
    /// When it quiesced, in local time.
    from: Ticks,
    /// On a follower, when the leader's node was first seen to include this group in its pulses.
    agreed: Option<Ticks>,
}

/// A quiesced group's hash for each peer node.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Fingerprints {
    /// A leader has a hash for every quiesced follower, a follower only for the leader.
    leads: bool,
    by_node: Vec<(NodeId, u64)>,
}

impl Fingerprints {
    fn of(raft: &Raft) -> Option<Self> {
        let leader = raft.leader().filter(|_| raft.is_quiesced())?;
        let (me, leads) = (raft.me(), raft.is_leader());
        let fingerprint = |follower: u64| {
            let parts = [raft.group().0, raft.term().0, raft.commit().0, leader.id.0, follower];
            parts.into_iter().fold(0, |hash: u64, part| {
                let mixed = (hash ^ part).wrapping_mul(0x9e37_79b9_7f4a_7c15);
                mixed ^ (mixed >> 29)
            })
        };
        let by_node = match leads {
            true => {
                let others = raft.membership().replicas().filter(|replica| *replica != me);
                let others = others.filter(|other| !raft.quiesced_without(other.id));
                others.map(|other| (other.node, fingerprint(other.id.0))).collect()
            }
            false => vec![(leader.node, fingerprint(me.id.0))],
        };
        Some(Self { leads, by_node })
    }
}

/// Selects the quiesced groups that must be woken with [`Raft::wake`], by peer and role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Overdue {
    /// The peer node.
    pub node: NodeId,
    /// Whether this node leads the groups, rather than the peer.
    pub led_here: bool,
}

impl Overdue {
    /// Returns whether the replica is selected.
    #[must_use]
    pub fn concerns(&self, resting: &Quiesced) -> bool {
        let Fingerprints { leads, by_node } = &resting.fingerprints;
        *leads == self.led_here && by_node.iter().any(|(node, _)| *node == self.node)
    }
}

/// Liveness state for one peer node.
#[derive(Clone, Debug, Default)]
struct PeerLiveness {
    /// Quiesced groups led by this node and by the peer, respectively.
    led: QuiescedGroups,
    followed: QuiescedGroups,
    /// Send time and round of the latest pulse that the peer confirmed.
    confirmed: Ticks,
    round: u64,
    /// The peer's clock reading: the latest, as of the start of this round, and as confirmed by a
    /// completed round.
    reading: ClockReading,
    reading_in_round: ClockReading,
    echo: ClockReading,
    /// The peer's last reported wall clock, or 0, and its arrival time.
    clock: u64,
    clock_at: Ticks,
    /// When the peer's last matching pulse arrived.
    heard: Ticks,
    /// The latest local time at which the groups led by the peer are known to have been current.
    since: Ticks,
}

/// Tracks the liveness of every node that shares a quiesced group with this one. Like [`Raft`], it
/// reads no clock and does no I/O.
#[derive(Clone, Debug)]
pub struct Liveness {
    interval: Ticks,
    /// How long a leader and a follower stay quiesced without a matching pulse.
    leader_timeout: Ticks,
    follower_timeout: Ticks,
    /// The boot id, which changes on every restart.
    boot: u64,
    peers: BTreeMap<NodeId, PeerLiveness>,
    next: Ticks,
    /// The current round, its start time, and the start time of the last completed round.
    round: u64,
    begun: Ticks,
    since: Ticks,
}

impl Liveness {
    /// The placeholder group id in the envelopes of [`Message::Pulse`] and its response.
    pub const GROUP: GroupId = GroupId(u64::MAX);

    /// Creates an empty tracker with the timeouts of `config`. `boot` must change on every restart.
    #[must_use]
    pub fn new(config: &Config, boot: u64) -> Self {
        Self {
            // Pulses are an idle node's only work, so trade some freshness for a longer interval.
            interval: config.heartbeat_gap_max(),
            leader_timeout: config.election_max,
            follower_timeout: config.election_min,
            boot,
            peers: BTreeMap::new(),
            next: Ticks(0),
            round: 0,
            begun: Ticks(0),
            since: Ticks(0),
        }
    }

    /// Records whether a replica is quiesced. Call it after each iteration of the replica, always
    /// with the same `known`, which starts as `None`.
    pub fn note(&mut self, now: Ticks, known: &mut Option<Quiesced>, raft: &Raft) {
        if known.is_none() && !raft.is_quiesced() {
            return;
        }
        let fingerprints = Fingerprints::of(raft);
        if known.as_ref().map(|known| &known.fingerprints) == fingerprints.as_ref() {
            return;
        }
        if let Some(Quiesced { fingerprints: Fingerprints { leads, by_node }, .. }) = known.take() {
            for (node, fingerprint) in by_node {
                let peer = self.peers.entry(node).or_default();
                if leads { peer.led.remove(fingerprint) } else { peer.followed.remove(fingerprint) }
            }
        }
        if let Some(fingerprints) = fingerprints {
            for &(node, fingerprint) in &fingerprints.by_node {
                let peer = self.peers.entry(node).or_default();
                let (groups, agreed) = match fingerprints.leads {
                    true => (&mut peer.led, &mut peer.confirmed),
                    false => (&mut peer.followed, &mut peer.heard),
                };
                if groups.count == 0 {
                    *agreed = now;
                }
                groups.add(fingerprint);
            }
            *known = Some(Quiesced { fingerprints, from: now, agreed: None });
        }
    }

    /// When [`Liveness::beat`] is due.
    #[must_use]
    pub fn next_beat(&self) -> Ticks {
        let quiesced = |peer: &PeerLiveness| peer.led.count + peer.followed.count > 0;
        if self.peers.values().any(quiesced) { self.next } else { Ticks::NEVER }
    }

    /// Returns a pulse for each follower node of a quiesced group, at most once per interval.
    pub fn beat(&mut self, now: Ticks, clock: u64) -> Vec<(NodeId, Message)> {
        if now < self.next {
            return Vec::new();
        }
        self.next = Ticks((now.0 / self.interval.0 + 1) * self.interval.0);
        let round = self.round;
        let led = |peer: &&PeerLiveness| peer.led.count > 0;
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
        let pulse = |peer: &PeerLiveness| {
            let ClockReading { at: echo_time, boot } = peer.echo;
            let round = self.round;
            let timing =
                Timing { probe_time: now, echo_time, boot, round, clock, ..Timing::default() };
            Message::Pulse { groups: peer.led, timing }
        };
        peers.map(|(node, peer)| (*node, pulse(peer))).collect()
    }

    /// Handles a pulse or its response, and returns the response to a [`Message::Pulse`].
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
                    peer.reading = ClockReading { at: timing.probe_time, boot: timing.boot };
                }
                None
            }
            _ => None,
        }
    }

    /// Returns a node's last reported wall clock, or 0, and its arrival time.
    #[must_use]
    pub fn clock(&self, node: NodeId) -> (u64, Ticks) {
        self.peers.get(&node).map_or((0, Ticks(0)), |peer| (peer.clock, peer.clock_at))
    }

    /// Returns the groups that have gone too long without a matching pulse.
    #[must_use]
    pub fn overdue(&self, now: Ticks) -> Vec<Overdue> {
        let mut overdue = Vec::new();
        for (&node, peer) in &self.peers {
            if peer.led.count > 0 && now.since(peer.confirmed) >= self.leader_timeout {
                overdue.push(Overdue { node, led_here: true });
            }
            if peer.followed.count > 0 && now.since(peer.heard) >= self.follower_timeout {
                overdue.push(Overdue { node, led_here: false });
            }
        }
        overdue
    }

    /// Returns when a quiesced follower last heard from its leader's node, or `now` for a leader.
    #[must_use]
    pub fn heard(&self, now: Ticks, resting: &Quiesced) -> Ticks {
        let leader = resting.fingerprints.by_node.first().filter(|_| !resting.fingerprints.leads);
        leader.and_then(|(leader, _)| self.peers.get(leader)).map_or(now, |peer| peer.heard)
    }

    /// Returns the latest local time at which a quiesced replica is known to have been current.
    /// Only rounds that began after the leader's node included the group count, because until then
    /// its members may have woken and elected another leader.
    pub fn since(&self, now: Ticks, resting: &mut Quiesced) -> Option<Ticks> {
        let Fingerprints { leads, by_node } = &resting.fingerprints;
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
