//! Inspects the log and state of one Raft group.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::mem::take;
use std::sync::Arc;

use prost::Message;
use quorate_crdt::Ledger;
use quorate_multiraft::panic_guard::guarded;
use quorate_multiraft::restored;
use quorate_proto::raft::v1::{Command, ModeSettings, TxnAttempt, command::Action};
use quorate_raft::{Entry, EntryKind, GroupId, Index, LogId, Membership, ReplicaId, Restored};
use quorate_state_machine::{CommandSummary, LogTime, SessionId, StateMachine, Watermark};
use quorate_storage::{RecoveredGroup, ShardHeader, ShardReader, ShardStore, StorageError};

use super::journals::replay;
use super::report::{Checkpoint, Group, GroupLog, Health, Problem, ProblemKind, Voter};
use super::transactions::{PendingRows, prepared_by};

/// Runs `read` on possibly damaged data and classifies any error or panic.
pub(super) fn attempt<T, E: Display>(
    read: impl FnOnce() -> Result<T, E>,
) -> Result<T, (ProblemKind, String)>
where
    ProblemKind: for<'e> From<&'e E>,
{
    let result = guarded(read).map_err(|panic| (ProblemKind::Damaged, panic.to_string()))?;
    result.map_err(|error| (ProblemKind::from(&error), error.to_string()))
}

/// The result of inspecting a group.
pub(super) struct InspectedGroup {
    pub(super) group: Group,
    /// The entries that local durable state proves to be committed.
    pub(super) committed: Vec<Entry>,
    pub(super) state: Option<ShardReader>,
    pub(super) problems: Vec<Problem>,
    pub(super) tip: Option<LogTip>,
    /// The last entry in the log or the checkpoint.
    pub(super) end: Option<LogId>,
    /// Sessions at the checkpoint. They are later moved into `tip`.
    sessions: BTreeMap<SessionId, u64>,
    /// Likewise, the attempts with intents at the checkpoint.
    attempts: Vec<TxnAttempt>,
    /// The mode at the checkpoint.
    mode: ModeSettings,
    pub(super) pending: Option<PendingRows>,
    /// For the meta group, the epoch of the map in its state.
    pub(super) map_epoch: Option<u64>,
}

/// The state of a replica at the end of its log.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogTip {
    pub last: LogId,
    /// Log time of the last entry.
    pub stamp: u64,
    /// Membership as of the last entry.
    pub members: Membership,
    /// Highest sequence of each session in the checkpoint or in later entries.
    pub sessions: BTreeMap<SessionId, u64>,
    /// The transaction attempts that may hold intents.
    pub attempts: Vec<TxnAttempt>,
    /// The settled state of a CRDT shard.
    pub ledger: Option<Arc<Ledger>>,
    /// The mode that the shard enforces.
    pub mode: ModeSettings,
}

fn mode_set_by(entry: &Entry) -> Option<ModeSettings> {
    match Command::decode(entry.payload.clone()).ok()?.action? {
        Action::Tick(tick) => tick.mode,
        _ => None,
    }
}

impl LogTip {
    fn of(
        Restored { entries, applied, stamp, membership, .. }: Restored,
        mut sessions: BTreeMap<SessionId, u64>,
        mut attempts: Vec<TxnAttempt>,
        ledger: Option<Arc<Ledger>>,
        mode: ModeSettings,
    ) -> Option<Self> {
        let (last, stamp) = entries.last().map_or((applied, stamp), |last| (last.id(), last.stamp));
        let change = entries.iter().rfind(|entry| entry.kind == EntryKind::Membership);
        let members = change.map_or(Ok(membership), |entry| Membership::decode(&entry.payload));
        let commands =
            entries.iter().filter(|it| it.kind == EntryKind::Command && it.index > applied.index);
        attempts.extend(commands.clone().flat_map(prepared_by));
        let modes = commands.clone().filter_map(mode_set_by).chain([mode]);
        let mode = modes.max_by_key(|it| it.mode_epoch)?;
        let session =
            |it: &Entry| CommandSummary::read(it.index.0, it.payload.clone()).ok()?.session;
        for (id, sequence) in commands.filter_map(session) {
            let highest = sessions.entry(id).or_default();
            *highest = sequence.max(*highest);
        }
        Some(Self { last, stamp, members: members.ok()?, sessions, attempts, ledger, mode })
    }
}

/// The stored parts of a group, before inspection.
pub(super) struct RawGroup {
    pub(super) id: GroupId,
    /// The result of opening its state, or `None` if it has none.
    pub(super) store: Option<Result<ShardStore, StorageError>>,
    /// Its part of the log.
    pub(super) recovered: Option<(ReplicaId, RecoveredGroup)>,
    /// Whether the node's log was read without problems.
    pub(super) log_is_intact: bool,
}

impl RawGroup {
    /// Inspects the group.
    pub(super) fn read(self, is_crdt: bool) -> InspectedGroup {
        let RawGroup { id, store, recovered, log_is_intact } = self;
        let mut parts = InspectedGroup {
            group: empty(id),
            committed: Vec::new(),
            state: None,
            problems: Vec::new(),
            tip: None,
            end: None,
            sessions: BTreeMap::new(),
            attempts: Vec::new(),
            mode: ModeSettings::default(),
            pending: None,
            map_epoch: None,
        };
        let store = match store {
            Some(Ok(store)) => Some(store),
            Some(Err(error)) => {
                parts.add_problem("shards", &error, (&error).into());
                None
            }
            None => {
                if log_is_intact {
                    let what = "the log has entries of this shard, but its state is missing";
                    parts.add_problem("shards", &what, ProblemKind::Damaged);
                }
                None
            }
        };
        let header = store.as_ref().map(|store| store.header().clone());
        if let Some(header) = &header {
            parts.take_header(header);
        }
        if let Some(store) = &store {
            parts.read_state(store);
        }
        let to_replay = store.filter(|_| is_crdt && parts.problems.is_empty());
        parts.take_log(header.as_ref(), to_replay, recovered, log_is_intact);
        parts.group.health = match (parts.problems.is_empty(), log_is_intact) {
            (false, _) => Health::Damaged,
            (true, false) => Health::LogIncomplete,
            (true, true) => Health::Ok,
        };
        parts
    }
}

fn empty(id: GroupId) -> Group {
    Group {
        shard: id.0,
        replica_id: None,
        term: None,
        vote: None,
        commit: None,
        log: GroupLog { first: None, last: None, bytes: 0 },
        checkpoint: None,
        voters: None,
        rows: None,
        keys: None,
        bytes: None,
        sessions: None,
        digest: None,
        digest_computed: None,
        health: Health::Ok,
    }
}

impl InspectedGroup {
    fn add_problem(&mut self, tree: &str, what: &dyn Display, kind: ProblemKind) {
        self.problems.push(Problem {
            kind,
            file: Some("sled".to_owned()),
            tree: Some(tree.to_owned()),
            record: None,
            shard: Some(self.group.shard),
            what: what.to_string(),
        });
    }

    fn take_header(&mut self, header: &ShardHeader) {
        let applied_state = &header.applied_state;
        let log_time = LogTime(applied_state.log_time);
        let group = &mut self.group;
        group.replica_id = Some(header.replica.0);
        group.checkpoint = Some(Checkpoint {
            number: header.number,
            index: applied_state.applied.index.0,
            term: applied_state.applied.term.0,
            log_time_ms: log_time.millis(),
            log_time_logical: log_time.logical(),
        });
        let voters = header.membership.voters();
        let voters = voters.map(|member| Voter { replica_id: member.id.0, node_id: member.node.0 });
        group.voters = Some(voters.collect());
        group.rows = Some(applied_state.counts.rows);
        group.keys = Some(applied_state.counts.keys);
        group.bytes = Some(applied_state.counts.bytes);
        group.digest = Some(format!("{:032x}", applied_state.digest));
    }

    /// Reads every row to verify the digest and load the sessions or the map.
    fn read_state(&mut self, store: &ShardStore) {
        let tree = store.header().tree_name();
        let reader = store.reader();
        match attempt(|| reader.recount(|_| {})) {
            Ok((header, counts, digest)) => {
                self.group.digest_computed = Some(format!("{digest:032x}"));
                if counts != header.applied_state.counts || digest != header.applied_state.digest {
                    let what = format!(
                        "the tree holds {} rows with digest {digest:032x}, but the header of the \
                         shard says {} rows with digest {:032x}",
                        counts.rows, header.applied_state.counts.rows, header.applied_state.digest
                    );
                    self.add_problem(&tree, &what, ProblemKind::Damaged);
                }
            }
            Err((kind, what)) => self.add_problem(&tree, &what, kind),
        }
        // Do not report the same damage twice.
        let is_known = !self.problems.is_empty();
        match attempt(|| StateMachine::load(store, None)) {
            Ok(machine) => {
                self.group.sessions = Some(machine.sessions().map_or(0, |all| all.len() as u64));
                self.sessions
                    .extend(machine.sessions().into_iter().flat_map(|all| all.highest_sequences()));
                let Watermark { intents, mode, .. } =
                    machine.watermark(store.applied(), store.log_time());
                self.mode = ModeSettings { mode: mode.mode.into(), mode_epoch: mode.epoch };
                self.attempts.extend(intents.iter().map(|holder| holder.attempt.clone()));
                self.map_epoch = machine.map().map(|map| map.epoch);
            }
            _ if is_known => {}
            Err((kind, what)) => self.add_problem(&tree, &what, kind),
        }
        // An unreadable row is reported above.
        self.pending = attempt(|| PendingRows::count(store)).ok().flatten();
        self.state = Some(reader);
    }

    fn replay(&mut self, mut store: ShardStore, entries: &[Entry]) -> Option<Arc<Ledger>> {
        attempt(|| replay(&mut store, entries))
            .inspect_err(|(kind, what)| self.add_problem(&store.header().tree_name(), what, *kind))
            .ok()
    }

    fn take_log(
        &mut self,
        header: Option<&ShardHeader>,
        to_replay: Option<ShardStore>,
        recovered: Option<(ReplicaId, RecoveredGroup)>,
        log_is_intact: bool,
    ) {
        let found = recovered.is_some();
        let (replica, mut recovered) = match recovered {
            Some((replica, recovered)) => (Some(replica), recovered),
            None => (None, RecoveredGroup::default()),
        };
        // Drop entries that conflict with the checkpoint even if the log is damaged.
        if let Some(header) = header {
            match restored(header, &mut recovered) {
                Ok(restored) => {
                    let ledger = to_replay.and_then(|store| self.replay(store, &restored.entries));
                    let (sessions, attempts) = (take(&mut self.sessions), take(&mut self.attempts));
                    self.tip = LogTip::of(restored, sessions, attempts, ledger, self.mode);
                }
                Err(error) if log_is_intact => {
                    self.add_problem(&header.tree_name(), &error, (&error).into());
                }
                Err(_) => {}
            }
        }
        let group = &mut self.group;
        group.replica_id = group.replica_id.or(replica.map(|replica| replica.0));
        let applied = header.map_or_else(LogId::default, ShardHeader::applied);
        if found {
            group.term = Some(recovered.hard_state.term.0);
            group.vote = recovered.hard_state.vote.map(|replica| replica.0);
        }
        let entries = recovered.entries;
        self.end = entries.last().map(Entry::id).max(header.map(ShardHeader::applied));
        let alone = header.is_some_and(|header| is_sole_voter(header, &entries));
        let through = committed_through(recovered.hard_state.commit, applied, alone, &entries);
        // Checkpointed entries are committed even if the stored commit index lags.
        let commit = through.max(applied.index);
        group.commit = (found || header.is_some()).then_some(commit.0);
        group.log = GroupLog {
            first: entries.first().map(|entry| entry.index.0),
            last: entries.last().map(|entry| entry.index.0),
            bytes: entries.iter().map(Entry::bytes).sum(),
        };
        self.committed = entries.into_iter().filter(|entry| entry.index <= through).collect();
    }
}

/// Returns the index up to which `entries`, possibly from a damaged log, are certainly committed.
/// This is the highest of the stored commit index, the applied index if that entry is present (Log
/// Matching, Raft paper §5.3), and the last index of a sole voter.
fn committed_through(commit: Index, applied: LogId, alone: bool, entries: &[Entry]) -> Index {
    let last = entries.last().map_or(Index(0), |entry| entry.index);
    if alone {
        return commit.max(last);
    }
    let is_there = entries.iter().any(|entry| entry.id() == applied);
    if is_there { commit.max(applied.index) } else { commit }
}

/// Returns whether the replica is the only voter and has no unapplied membership change.
fn is_sole_voter(header: &ShardHeader, entries: &[Entry]) -> bool {
    let changes =
        |entry: &Entry| entry.kind == EntryKind::Membership && entry.index > header.applied().index;
    header.membership.voters().all(|voter| voter.id == header.replica)
        && header.membership.is_voter(header.replica)
        && !entries.iter().any(changes)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use quorate_raft::Term;

    use super::*;

    #[test]
    fn only_what_is_certainly_committed_counts() {
        let entries: Vec<Entry> = (1..=9)
            .map(|index| Entry {
                index: Index(index),
                term: Term(1),
                kind: EntryKind::Noop,
                stamp: 0,
                payload: Bytes::new(),
            })
            .collect();
        let through = |commit, term, index, alone| {
            let applied = LogId::new(Term(term), Index(index));
            committed_through(Index(commit), applied, alone, &entries).0
        };
        assert_eq!(through(3, 0, 0, false), 3, "as far as the log says");
        assert_eq!(through(3, 1, 7, false), 7, "the state has applied this very entry");
        assert_eq!(through(3, 2, 7, false), 3, "another one was applied there");
        assert_eq!(through(3, 2, 20, false), 3, "and here the log ends before that");
        assert_eq!(through(3, 2, 20, true), 9, "no other replica has replaced any");
    }
}
