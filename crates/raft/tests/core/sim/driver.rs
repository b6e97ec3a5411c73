//! Executes the simulated replicas' outputs, with any delay and reordering that the contract
//! allows.

use std::hash::Hash;

use quorate_raft::invariants::Mark;
use quorate_raft::{
    Entry, EntryKind, Envelope, Event as Noted, Install, LogId, Membership, Message, Output,
    PersistToken, Raft, ReadOutcome, ReplicaId, RoleKind, SnapshotSend, Ticks, TransferEnd,
};

use super::GROUP;
use super::cluster::Cluster;
use super::oracle::quorum;
use super::situations::{Situation, Tally};
use super::weather::Bug;
use crate::disk::Write;

/// A scheduled event at a node. An event of a process carries its boot number, and is dropped when
/// the process dies.
pub(super) enum Event {
    Deliver(Envelope),
    /// A disk barrier is done, and with it this many writes.
    Durable {
        boot: u64,
        writes: usize,
    },
    Persisted {
        boot: u64,
        token: PersistToken,
    },
    Apply {
        boot: u64,
        count: usize,
    },
    SnapshotEnd {
        boot: u64,
        send: SnapshotSend,
        ok: bool,
    },
    InstallEnd {
        boot: u64,
        install: Install,
        ok: bool,
    },
}

/// Counts the situations that show between two states of a replica. `holds` = whether an entry is
/// on the disk of a replica.
pub(super) fn notice(
    tally: &mut Tally,
    before: &Mark,
    raft: &Raft,
    holds: &dyn Fn(ReplicaId, LogId) -> bool,
) {
    let after = Mark::of(raft);
    let leads = after.role == RoleKind::Leader;
    if after.last != before.last && after.base == before.base {
        let replaced = raft.entry_id(before.last.index) != Some(before.last);
        tally.note(Situation::Truncated, replaced);
        tally
            .note(Situation::TruncatedWhileWritten, replaced && before.durable < before.last.index);
        let majority = || quorum(raft.membership(), |voter| holds(voter, before.last));
        tally.note(Situation::MajorityReplaced, replaced && majority());
        tally.note(Situation::ChangeTruncated, replaced && after.members < before.members);
    }
    if leads && before.role != RoleKind::Leader {
        let members = raft.membership();
        tally.add(Situation::Elected, 1);
        tally.note(Situation::ElectedInChange, members.is_joint());
        tally.note(Situation::ElectedWhileRemoved, !members.is_voter(after.me.id));
    }
    if before.role == RoleKind::Candidate && after.role == before.role {
        tally.note(Situation::ElectionRepeated, after.term > before.term);
    }
    if after.commit.index > before.commit.index {
        let first = raft.entry_id(before.commit.index.next()).map(|id| id.term);
        let inherited = first.is_some_and(|term| term < after.term);
        let written = after.durable >= after.commit.index;
        tally.note(Situation::InheritedCommitted, leads && inherited);
        tally.note(Situation::CommittedBeforeOwnWrite, leads && !written);
        tally.note(Situation::FollowerBehindCommit, !leads && !written);
    }
}

impl Cluster {
    pub(super) fn later(&mut self, node: usize, at: u64, event: Event) -> (u64, u64) {
        self.sequence += 1;
        self.events.insert((at, self.sequence), (node, event));
        (at, self.sequence)
    }

    pub(super) fn drain(&mut self, node: usize) {
        self.nodes[node].touched = false;
        for turn in 0.. {
            let Some(raft) = &mut self.rafts[node] else { return };
            if !raft.has_output() {
                let (now, state) = (self.nodes[node].clock.at(self.now), &mut self.nodes[node]);
                return state.liveness.note(now, &mut state.resting, raft);
            }
            let before = Mark::of(raft);
            // A turn may write or apply no more than one entry.
            let entries = before.last.index.0 - before.base.index.0;
            assert!(turn < 100 + 2 * entries, "{} never runs out of output", raft.me());
            let output = raft.take_output();
            if let Some(persist) = &output.persist {
                self.oracle.written(raft, &persist.entries);
            }
            (self.now, Mark::of(raft), output.send.len()).hash(&mut self.trace);
            self.check(node, &before);
            self.carry_out(node, output);
        }
    }

    fn carry_out(&mut self, node: usize, output: Output) {
        let Output { send, persist, committed, reads, snapshots, install, events } = output;
        for event in events {
            self.noted(event);
        }
        let boot = self.nodes[node].boot;
        for envelope in send {
            self.send(node, &envelope);
        }
        if let Some(persist) = persist {
            self.disks[node].writes.push_back(Write { persist, void: false });
            if self.disks[node].writes.len() == 1 {
                self.begin_write(node);
            }
        }
        if !committed.is_empty() {
            let count = committed.len();
            self.nodes[node].queue.extend(committed);
            let at = self.now + self.rng.below(self.weather.apply + 1);
            self.later(node, at, Event::Apply { boot, count });
        }
        for (id, outcome) in reads {
            let (reader, floor) = self.reads.remove(&id).expect("a read is answered once");
            assert_eq!(reader, node);
            if let ReadOutcome::Ready(index) = outcome {
                self.oracle.read(index, floor);
                self.last_read[node] = self.now;
            }
            self.tally.note(Situation::Read, outcome != ReadOutcome::Dropped);
            self.tally.note(Situation::ReadDropped, outcome == ReadOutcome::Dropped);
        }
        let failure = self.weather.snapshot_failure;
        for send in snapshots {
            let (at, ok) = (self.now + self.rng.between(1, 30), !self.rng.chance(failure));
            self.later(node, at, Event::SnapshotEnd { boot, send, ok });
        }
        if let Some(install) = install {
            let (at, ok) = (self.now + self.rng.between(0, 60), !self.rng.chance(failure));
            self.later(node, at, Event::InstallEnd { boot, install, ok });
        }
    }

    /// Some events must not occur here, whatever happens to the cluster.
    fn noted(&mut self, event: Noted) {
        match event {
            Noted::QuorumLost { .. } => self.tally.add(Situation::QuorumLost, 1),
            Noted::Transfer { end, .. } => {
                self.tally.note(Situation::TransferTimedOut, end == TransferEnd::TimedOut);
                self.tally.note(Situation::TransferReplaced, end == TransferEnd::Replaced);
            }
            Noted::Regress { replica, .. } => {
                self.tally.add(Situation::Regressed, 1);
                let went_back = self.nodes[super::world::node_of(replica)].went_back;
                assert!(
                    went_back,
                    "{replica} kept all that it acknowledged, however late that came"
                );
            }
            Noted::Malformed { .. } => {
                self.tally.add(Situation::Malformed, 1);
                assert!(self.damages, "no append was damaged");
            }
            Noted::Stopped { fault } => panic!("a replica stops: {fault}"),
            Noted::NoTermLeft => panic!("the terms are used up"),
            Noted::Role { .. } | Noted::ReplicaGone { .. } | Noted::Membership { .. } => {}
        }
    }

    /// Starts one barrier for all issued writes; later ones wait for the next.
    fn begin_write(&mut self, node: usize) {
        let (boot, writes) = (self.nodes[node].boot, self.disks[node].writes.len());
        let longest = self.weather.disk + self.nodes[node].slow_disk;
        let at = self.now + self.rng.below(longest + 1);
        self.later(node, at, Event::Durable { boot, writes });
    }

    fn happen(&mut self, node: usize, event: Event) {
        let boot = self.nodes[node].boot;
        match event {
            Event::Deliver(envelope) => self.deliver(node, envelope),
            Event::Durable { boot: of, writes } if of == boot => {
                for _ in 0..writes {
                    let persist = self.disks[node].complete_one().expect("writes are issued once");
                    self.could_start(node);
                    for envelope in persist.send_after {
                        self.send(node, &envelope);
                    }
                    let at = self.now + self.rng.below(self.weather.report + 1);
                    self.later(node, at, Event::Persisted { boot, token: persist.token });
                }
                if !self.disks[node].writes.is_empty() {
                    self.begin_write(node);
                }
            }
            Event::Persisted { boot: of, token } if of == boot => {
                self.input(node, |raft, now| raft.on_persisted(now, token));
            }
            Event::Apply { boot: of, count } if of == boot => self.apply(node, count),
            Event::SnapshotEnd { boot: of, send, ok } if of == boot => {
                self.end_snapshot(node, send, ok);
            }
            Event::InstallEnd { boot: of, install, ok } if of == boot => {
                self.end_install(node, install, ok);
            }
            // The process that waited for it has ended.
            _ => {}
        }
    }

    fn apply(&mut self, node: usize, count: usize) {
        if self.bug == Some(Bug::AppliesNothing) {
            return;
        }
        for _ in 0..count {
            let Some(entry) = self.nodes[node].queue.pop_front() else { break };
            self.apply_one(node, &entry);
        }
        let position = self.nodes[node].position;
        self.input(node, |raft, now| raft.on_applied(now, position));
    }

    fn apply_one(&mut self, node: usize, entry: &Entry) {
        self.oracle.applied(&self.disks[node], entry, self.nodes[node].position);
        self.nodes[node].position = entry.index;
        if entry.kind == EntryKind::Membership {
            let membership = Membership::decode(&entry.payload);
            self.nodes[node].membership = membership.expect("a leader of this build wrote it");
        }
        self.tally.add(Situation::Applied, 1);
    }

    fn end_snapshot(&mut self, node: usize, send: SnapshotSend, ok: bool) {
        let SnapshotSend { to, term, session, at_least } = send;
        let mut sent = false;
        if ok {
            let meta = self.disks[node].checkpoint.clone();
            assert!(meta.last.index >= at_least, "the log was purged beyond its checkpoint");
            let last = meta.last.index;
            self.input(node, |raft, now| {
                sent = raft.snapshot_begins(now, to.id, session, last);
            });
            if sent {
                self.tally.note(Situation::SnapshotOfJoint, meta.membership.is_joint());
                let message = Message::InstallSnapshot { session, meta };
                let from = self.nodes[node].replica;
                self.send(node, &Envelope { group: GROUP, from, to, term, message });
            }
        }
        self.input(node, |raft, now| raft.snapshot_sent(now, to.id, session, sent));
    }

    fn end_install(&mut self, node: usize, install: Install, ok: bool) {
        if !ok {
            self.tally.add(Situation::InstallFailed, 1);
            return self.input(node, |raft, now| raft.on_install_failed(now));
        }
        let handed_out = self.nodes[node].queue.len();
        self.apply(node, handed_out);
        let meta = install.meta;
        assert!(meta.last.index > self.nodes[node].position, "a snapshot went back");
        self.tally.note(Situation::InstalledWhileWriting, !self.disks[node].writes.is_empty());
        self.disks[node].install(&meta);
        self.could_start(node);
        self.nodes[node].position = meta.last.index;
        self.nodes[node].membership = meta.membership.clone();
        self.tally.add(Situation::Installed, 1);
        if self.rng.chance(self.weather.install_crash) {
            self.tally.add(Situation::CrashedAfterInstall, 1);
            return self.crash(node);
        }
        self.input(node, |raft, now| raft.on_installed(now, meta));
    }

    /// Exchanges what is known of groups that rest, and wakes them where that is too little.
    fn beat(&mut self, node: usize, now: Ticks) {
        if self.nodes[node].liveness.next_beat() > now {
            return;
        }
        for (to, message) in self.nodes[node].liveness.beat(now, 0) {
            self.send_pulse(node, to, message);
        }
        for overdue in self.nodes[node].liveness.overdue(now) {
            if self.nodes[node].resting.as_ref().is_some_and(|resting| overdue.concerns(resting)) {
                self.tally.add(Situation::Woken, 1);
                self.input(node, |raft, now| raft.wake(now));
            }
        }
    }

    /// Runs all events of this tick.
    pub(super) fn settle(&mut self) {
        let mut rounds = 0;
        loop {
            while let Some(entry) = self.events.first_entry() {
                let (at, _) = *entry.key();
                if at > self.now {
                    break;
                }
                let (node, event) = entry.remove();
                let until = self.nodes[node].paused_until;
                if until > self.now && self.rafts[node].is_some() {
                    self.later(node, until, event);
                } else {
                    self.happen(node, event);
                }
            }
            for node in 0..self.size() {
                let stopped = self.nodes[node].paused_until > self.now;
                let now = self.reading(node);
                let due = |raft: &Raft| raft.next_deadline() <= now;
                if !stopped && self.rafts[node].as_ref().is_some_and(due) {
                    let per_mille = self.world.sparse_heartbeats;
                    let is_sparse = per_mille > 0 && self.rng.chance(per_mille);
                    let advance = if is_sparse { Raft::advance_sparingly } else { Raft::advance };
                    self.input(node, advance);
                }
                if !stopped && self.nodes[node].touched {
                    self.drain(node);
                }
                if !stopped && self.rafts[node].is_some() {
                    self.beat(node, now);
                }
            }
            let more = self.events.first_key_value().is_some_and(|(key, _)| key.0 <= self.now);
            if !more {
                return;
            }
            rounds += 1;
            assert!(rounds < 10_000, "the tick {} does not end", self.now);
        }
    }
}
