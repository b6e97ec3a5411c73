//! The event loop's part in catch-up: it tracks which members of a group lag,
//! and hands the entries that they need to the catch-up thread.

use std::collections::{BTreeMap, BTreeSet};

use quorate_raft::{
    AppendResult, Entry, Envelope, GroupId, Index, LogId, Message, ProgressStatus, Raft, ReplicaId,
    ReplicationSession, Term,
};

use crate::replica::snapshots::SnapshotRequest;

/// The inputs of the catch-up thread.
#[derive(Debug)]
pub(crate) enum CatchUpInput {
    Compacted(Compacted),
    /// The group no longer needs its backlog.
    Release(GroupId),
    /// The core requests a snapshot for a member that seems to have the log through `position`.
    Behind {
        request: SnapshotRequest,
        position: Index,
    },
    /// Such a member has responded to an append.
    Reply {
        group: GroupId,
        from: ReplicaId,
        session: ReplicationSession,
        result: AppendResult,
    },
    Stop,
}

/// Entries that a leader has dropped from memory, although a member lacks them.
#[derive(Debug)]
pub(crate) struct Compacted {
    pub(crate) group: GroupId,
    /// The leader's term.
    pub(crate) term: Term,
    /// The position before `entries`.
    pub(crate) prev: LogId,
    pub(crate) entries: Vec<Entry>,
    /// The index after which each member needs entries.
    pub(crate) positions: BTreeMap<ReplicaId, Index>,
    /// The size of a snapshot.
    pub(crate) shard_bytes: u64,
}

/// A leader's lagging members.
#[derive(Debug, Default)]
pub(crate) struct Lagging {
    /// The term for which the catch-up thread may hold a backlog.
    backlog_term: Option<Term>,
    /// The members whose request for a snapshot is unanswered.
    behind: BTreeSet<ReplicaId>,
    /// The end of the last snapshot that was sent to each member.
    snapshots: BTreeMap<ReplicaId, Index>,
}

impl Lagging {
    /// The index after which a member needs entries. It is a guess until the member has accepted
    /// an append or a snapshot of this leader.
    fn position(&self, progress: &ProgressStatus) -> Index {
        let known = Some(progress.matched).filter(|matched| *matched > Index(0));
        let snapshot = self.snapshots.get(&progress.replica).copied();
        known.unwrap_or(progress.next.prev()).max(snapshot.unwrap_or(Index(0)))
    }

    /// Compacts the core's log and returns its new base. With `shard_bytes`, the entries that a
    /// member lacks go to the backlog.
    pub(crate) fn compact(
        &mut self,
        raft: &mut Raft,
        through: Index,
        shard_bytes: Option<u64>,
        out: &mut Vec<CatchUpInput>,
    ) -> LogId {
        let Some(shard_bytes) = shard_bytes.filter(|_| raft.is_leader()) else {
            self.release(raft.group(), out);
            return raft.compact(through);
        };
        let status = raft.status();
        self.snapshots.retain(|member, _| raft.membership().contains(*member));
        let needs = |progress: &ProgressStatus| (progress.replica, self.position(progress));
        let positions: BTreeMap<_, _> = status.progress.iter().map(needs).collect();
        let lags = |index: Index| positions.values().any(|position| *position < index);
        let mut entries = Vec::new();
        if lags(through) {
            entries.extend(raft.entries_through(through).cloned());
        }
        let base = raft.compact(through);
        if lags(base.index) {
            entries.retain(|entry| entry.index <= base.index);
            let (group, term, prev) = (raft.group(), status.term, status.base);
            self.backlog_term = Some(term);
            let compacted = Compacted { group, term, prev, entries, positions, shard_bytes };
            out.push(CatchUpInput::Compacted(compacted));
        } else {
            self.release(raft.group(), out);
        }
        base
    }

    /// Releases the backlog if its leadership has ended.
    pub(crate) fn check_leadership(&mut self, raft: &Raft, out: &mut Vec<CatchUpInput>) {
        if self.backlog_term.is_some_and(|term| !raft.is_leader() || raft.term() != term) {
            self.release(raft.group(), out);
        }
    }

    pub(crate) fn release(&mut self, group: GroupId, out: &mut Vec<CatchUpInput>) {
        if self.backlog_term.take().is_some() {
            out.push(CatchUpInput::Release(group));
        }
    }

    /// Passes on the core's request for a snapshot.
    pub(crate) fn request(
        &mut self,
        raft: &Raft,
        request: SnapshotRequest,
        out: &mut Vec<CatchUpInput>,
    ) {
        let (member, status) = (request.send.to.id, raft.status());
        let progress = status.progress.iter().find(|progress| progress.replica == member);
        self.behind.insert(member);
        let position = progress.map_or(Index(0), |progress| self.position(progress));
        out.push(CatchUpInput::Behind { request, position });
    }

    /// Records that a member is being sent a snapshot, and will need the entries after `last`.
    pub(crate) fn snapshot_begins(&mut self, member: ReplicaId, last: Index) {
        self.snapshots.insert(member, last);
    }

    /// Records that a member's request has been answered.
    pub(crate) fn request_ended(&mut self, member: ReplicaId) {
        self.behind.remove(&member);
    }

    /// Copies a message to the catch-up thread if it may be a response to one of its appends.
    pub(crate) fn observe(&self, envelope: &Envelope, out: &mut Vec<CatchUpInput>) {
        let (group, from) = (envelope.group, envelope.from.id);
        if let Message::AppendReply { session, result, .. } = envelope.message
            && self.behind.contains(&from)
        {
            out.push(CatchUpInput::Reply { group, from, session, result });
        }
    }
}
