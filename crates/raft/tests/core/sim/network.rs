//! The simulated network, which drops, duplicates, delays and corrupts messages. On the control
//! connection, a message replaces a queued one of the same kind.

use quorate_raft::invariants::Mark;
use quorate_raft::{
    Entry, Envelope, GroupId, Liveness, Message, NodeId, Raft, Replica, ReplicaId, RoleKind, Term,
};

use super::cluster::Cluster;
use super::driver::Event;
use super::situations::Situation;
use super::weather::{Bug, QUEUE_TICKS, STRAY};

impl Cluster {
    pub(super) fn send(&mut self, node: usize, envelope: &Envelope) {
        self.oracle.sent(&self.disks[node], envelope);
        self.traffic.messages += 1;
        let entries = match &envelope.message {
            Message::Append { entries, .. } => entries.as_slice(),
            _ => &[],
        };
        if let Message::Append { session, .. } | Message::Heartbeat { session, .. } =
            envelope.message
        {
            self.sessions.insert((node, envelope.to.id), session);
        }
        if let Message::VoteReply { asked, granted: true } = envelope.message {
            let again = self.nodes[node].restarted_in == Some(asked);
            self.tally.note(Situation::VoteAfterRestart, again);
        }
        let to = envelope.to.node.0 as usize - 1;
        if self.blocked[node][to] || self.rng.chance(self.weather.loss) {
            // The transport detects some losses.
            if envelope.message.is_bulk() && self.rng.chance(300) {
                self.report_loss(node, envelope.to.id);
            }
            return;
        }
        let bytes = entries.iter().map(Entry::bytes).sum();
        if (1..bytes).contains(&self.weather.largest) {
            return;
        }
        let Some(sent) = self.queue(node, to, envelope, bytes) else {
            return self.report_loss(node, envelope.to.id);
        };
        self.traffic.payload_bytes += entries.iter().map(|it| it.payload.len() as u64).sum::<u64>();
        if self.rng.chance(self.weather.damaged) {
            let at = self.now + self.rng.below(self.weather.delay + 1);
            let damaged = self.damage(envelope.clone());
            self.later(to, at, Event::Deliver(damaged));
        }
        let copies = 1 + u64::from(self.rng.chance(self.weather.doubled));
        for _ in 0..copies {
            let mut at = sent + self.rng.below(self.weather.delay + 1);
            if self.rng.chance(self.weather.stray) {
                at += self.rng.below(STRAY);
            }
            if self.bug == Some(Bug::AcknowledgementsWaitForTheNextHeartbeat)
                && matches!(envelope.message, Message::AppendReply { .. })
            {
                at = at.next_multiple_of(self.world.config.heartbeat.0);
            }
            let newest = self.arrivals.entry((node, to, envelope.message.is_bulk())).or_default();
            if !self.weather.overtaking {
                at = at.max(*newest);
            }
            *newest = at;
            let event = self.later(to, at, Event::Deliver(envelope.clone()));
            if self.world.slots && !envelope.message.is_bulk() {
                let slot = (node, to, envelope.message.kind());
                if let Some(older) = self.slots.insert(slot, event) {
                    self.events.remove(&older);
                }
            }
        }
    }

    /// Returns when the link has sent the message, or `None` if its queue is full.
    fn queue(&mut self, node: usize, to: usize, envelope: &Envelope, bytes: u64) -> Option<u64> {
        if self.weather.bandwidth == 0 || !envelope.message.is_bulk() {
            return Some(self.now);
        }
        let busy_until = self.busy_until.entry((node, to)).or_default();
        if bytes > 0 && *busy_until > self.now + QUEUE_TICKS {
            return None;
        }
        *busy_until = self.now.max(*busy_until) + bytes.div_ceil(self.weather.bandwidth);
        Some(*busy_until)
    }

    fn report_loss(&mut self, node: usize, peer: ReplicaId) {
        let now = self.reading(node);
        if let Some(raft) = &mut self.rafts[node] {
            raft.unreachable(now, peer);
        }
    }

    /// What no sound replica sends: for another group or replica, or with entries that cannot
    /// follow each other.
    fn damage(&mut self, mut envelope: Envelope) -> Envelope {
        let draw = self.rng.below(4);
        match &mut envelope.message {
            Message::Append { entries, .. } if entries.len() > 2 && draw < 2 => {
                self.damages = true;
                let inner = self.rng.between(1, entries.len() as u64 - 2);
                entries.remove(inner as usize);
            }
            Message::Append { entries, .. } if !entries.is_empty() && draw < 3 => {
                self.damages = true;
                entries[0].term = envelope.term.next();
            }
            _ if draw.is_multiple_of(2) => envelope.group = GroupId(envelope.group.0 ^ 1),
            _ => envelope.to.id.0 += 1_600,
        }
        envelope
    }

    /// Sends a message that is for a node, and for no group.
    pub(super) fn send_pulse(&mut self, node: usize, to: NodeId, message: Message) {
        let (from, to) = (self.nodes[node].replica, Replica { id: ReplicaId(0), node: to });
        self.send(node, &Envelope { group: Liveness::GROUP, from, to, term: Term(0), message });
    }

    pub(super) fn deliver(&mut self, node: usize, envelope: Envelope) {
        let Some(raft) = &self.rafts[node] else { return };
        if envelope.group == Liveness::GROUP {
            let (now, from) = (self.reading(node), envelope.from.node);
            let answer = self.nodes[node].liveness.step(now, from, &envelope.message, 0);
            return answer.into_iter().for_each(|answer| self.send_pulse(node, from, answer));
        }
        let (now, state) = (self.reading(node), &self.nodes[node]);
        let (before, settings) = (Mark::of(raft), self.settings(node));
        let hears = raft.leader().is_some() && before.role == RoleKind::Follower;
        let hears = hears && state.heard.is_some_and(|at| now.since(at) < settings.election_min);
        let for_me = envelope.to.id == before.me.id && envelope.group == raft.group();
        let (from, term, kind) = (envelope.from, envelope.term, envelope.message.kind());
        // Neither a question about a vote, nor a request for one while a leader is heard, changes
        // anything.
        let ignored = match &envelope.message {
            Message::PreVote { .. } => true,
            Message::Vote { transfer, .. } => !transfer && hears && settings.check_quorum,
            _ => !for_me,
        };
        let is_leaders = matches!(
            envelope.message,
            Message::Append { .. } | Message::Heartbeat { .. } | Message::InstallSnapshot { .. }
        );
        if for_me && term == before.term && raft.is_leader() && !raft.is_quiesced() {
            self.check_session(node, raft, &envelope);
        }
        self.meet(&before, &envelope);
        self.input(node, |raft, now| {
            raft.step(now, envelope);
            let after = Mark::of(raft);
            let unchanged = (after.term, after.vote) == (before.term, before.vote);
            // A leader notices at any input that it has lost its quorum.
            assert!(!ignored || unchanged, "{}: message {kind} changed term or vote", before.me);
        });
        let follows = |raft: &Raft| raft.term() == term && raft.leader() == Some(from);
        if for_me && is_leaders && self.rafts[node].as_ref().is_some_and(follows) {
            self.nodes[node].heard = Some(now);
        }
    }

    /// An answer of an earlier replication session does to a leader what a message for another
    /// group does: it lets time pass.
    fn check_session(&self, node: usize, leader: &Raft, envelope: &Envelope) {
        let (Message::AppendReply { session, .. } | Message::HeartbeatReply { session, .. }) =
            &envelope.message
        else {
            return;
        };
        if self.sessions.get(&(node, envelope.from.id)).is_none_or(|newest| newest <= session) {
            return;
        }
        let after = |group| {
            let mut leader = leader.clone();
            leader.step(self.reading(node), Envelope { group, ..envelope.clone() });
            leader.status()
        };
        let ignored = after(envelope.group) == after(GroupId(envelope.group.0 ^ 1));
        assert!(ignored, "{}: an answer of an earlier session counts", leader.me());
    }

    /// Counts the situations that an arriving message shows.
    fn meet(&mut self, at: &Mark, envelope: &Envelope) {
        let tally = &mut self.tally;
        tally.note(Situation::ForAnother, envelope.to.id != at.me.id);
        match &envelope.message {
            Message::VoteReply { asked, .. } => {
                let late = *asked < at.term || at.role != RoleKind::Candidate;
                tally.note(Situation::LateVote, late);
            }
            Message::AppendReply { session, .. } => {
                tally.note(Situation::LateAnswer, session.term < at.term);
            }
            Message::InstallSnapshot { meta, .. } => {
                tally.note(Situation::SnapshotNotNeeded, meta.last.index <= at.commit.index);
            }
            _ => {}
        }
    }
}
