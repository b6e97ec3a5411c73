//! The state machine of one group: applies a committed entry and returns its response.

use std::sync::Arc;

use bytes::Bytes;
use quorate_proto::{
    raft::v1::{Command, Tick, Write, command::Action},
    v1::ClusterMap,
    version::{
        AUTH_LEVEL, CRDT_LEVEL, EXPIRE_LEVEL, REVISION_LIST_LEVEL, SHAPE_LEVEL, STEPS_LEVEL,
        TXN_LEVEL,
    },
};
use quorate_raft::{Entry, EntryKind, GroupId, LogId, Membership};
use quorate_storage::{RowKey, RowKind, ShardStore, StorageError};

use super::{
    cached_response::CachedOutcome,
    change::{Derived, EntryPosition},
    command::{self, PrincipalTag},
    error::{ApplyError, DecodeError},
    execute,
    idempotency::IdempotencyUsage,
    leases::LeaseHints,
    log_time::LogTime,
    map_state::MapState,
    ownership::Ownership,
    response::{CommandResponse, Rejection},
    row_kind::{ShardState, meta::Seal, rows_to_load},
    rows::RowTransaction,
    sessions::{SessionLimits, SessionTable},
    shard_command::{CommandError, ShardCommand},
    watermark::Watermark,
};

/// The result of applying an entry.
#[derive(Debug)]
pub enum AppliedEntry {
    /// An empty entry of a new leader.
    Noop,
    /// A membership change, which the caller stores with the transaction.
    Membership(Membership),
    /// A command and its response.
    Command(CommandResponse),
}

/// The in-memory state of a group. After every entry it equals the state loaded from the rows.
///
/// After an [`ApplyError`], drop both the machine and the transaction: the entry may be partly
/// applied.
#[derive(Clone, Debug, PartialEq)]
pub struct StateMachine {
    group: GroupState,
}

#[derive(Clone, Debug, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "all groups but one are shards")]
enum GroupState {
    /// A shard of keys.
    Shard { ownership: Ownership, state: ShardState },
    /// The meta group.
    Meta(MapState),
}

impl StateMachine {
    /// Loads the state machine of a replica. For the new child of a split or merge, pass the
    /// `inherited` rows to avoid reading them again.
    ///
    /// # Errors
    /// A failed read, or a corrupt row.
    pub fn load(
        store: &ShardStore,
        inherited: Option<&[(RowKey, Bytes)]>,
    ) -> Result<Self, ApplyError> {
        let header = store.header();
        if header.group == GroupId::META {
            return Self::load_meta(store.reader().pin_internal().rows(RowKind::Meta));
        }
        let ownership = Ownership {
            shard: header.group.0,
            shard_epoch: header.shard_epoch,
            span: header.span.clone(),
        };
        let rows = rows_to_load(store, inherited);
        Self::load_shard(ownership, SessionLimits::LEVEL_1, rows)
    }

    /// Builds a shard's state machine from the rows that it indexes in memory.
    ///
    /// # Errors
    /// A failed read, or a row that does not decode.
    pub fn load_shard(
        ownership: Ownership,
        limits: SessionLimits,
        rows: impl IntoIterator<Item = Result<(RowKey, Bytes), StorageError>>,
    ) -> Result<Self, ApplyError> {
        let state = ShardState::load(limits, rows)?;
        Ok(Self { group: GroupState::Shard { ownership, state } })
    }

    /// Returns the watermark, given the id and log time of the last applied entry. It allocates
    /// nothing.
    #[must_use]
    pub fn watermark(&self, applied: LogId, log_time: u64) -> Watermark {
        let (index, term) = (applied.index.0, applied.term.0);
        let empty = Watermark { index, term, log_time: LogTime(log_time), ..Watermark::default() };
        let GroupState::Shard { state, .. } = &self.group else { return empty };
        // The children continue from the seal's time, so later entries here close no time.
        let sealed_at = state.seal.map(|seal| seal.log_time);
        Watermark {
            log_time: LogTime(sealed_at.unwrap_or(log_time)),
            sealed: state.seal.is_some(),
            mode: state.mode,
            intents: state.intents.clone(),
            decisions: state.decisions.clone(),
            crdt: state.crdt.clone(),
            history: state.derived.history,
            ..empty
        }
    }

    /// Returns the earliest deadline, in Unix milliseconds, that was set since the last call. A
    /// sweeper that has read the first expiry row can rely on this until that row is due.
    pub fn take_earliest_deadline(&mut self) -> Option<u64> {
        match &mut self.group {
            GroupState::Shard { state, .. } => state.derived.deadline_hint.take(),
            GroupState::Meta(_) => None,
        }
    }

    /// Returns what has happened to leases since the last call.
    pub fn take_lease_hints(&mut self) -> LeaseHints {
        match &mut self.group {
            GroupState::Shard { state, .. } => std::mem::take(&mut state.derived.lease_hints),
            GroupState::Meta(_) => LeaseHints::default(),
        }
    }

    /// Returns the seal, if the shard has been sealed.
    #[must_use]
    pub fn seal(&self) -> Option<Seal> {
        match &self.group {
            GroupState::Shard { state, .. } => state.seal,
            GroupState::Meta(_) => None,
        }
    }

    /// Builds the meta group's state machine from all its [`RowKind::Meta`] rows.
    ///
    /// # Errors
    /// A failed read, or rows that are not a valid map.
    pub fn load_meta(
        meta_rows: impl IntoIterator<Item = Result<(RowKey, Bytes), StorageError>>,
    ) -> Result<Self, ApplyError> {
        Ok(Self { group: GroupState::Meta(MapState::load(meta_rows)?) })
    }

    /// Returns the cluster map; `None` for a shard, and before the first map was committed.
    #[must_use]
    pub fn map(&self) -> Option<&Arc<ClusterMap>> {
        match &self.group {
            GroupState::Meta(state) => state.map(),
            GroupState::Shard { .. } => None,
        }
    }

    /// Returns the session table of a shard; `None` for group 0.
    #[must_use]
    pub fn sessions(&self) -> Option<&SessionTable> {
        match &self.group {
            GroupState::Shard { state, .. } => Some(&state.sessions),
            GroupState::Meta(_) => None,
        }
    }

    /// Returns what the table of idempotency keys holds.
    #[must_use]
    pub fn idempotency_usage(&self) -> IdempotencyUsage {
        match &self.group {
            GroupState::Shard { state, .. } => state.idempotency.usage(),
            GroupState::Meta(_) => IdempotencyUsage::default(),
        }
    }

    /// Returns the ownership of a shard; `None` for group 0.
    #[must_use]
    pub fn ownership(&self) -> Option<&Ownership> {
        match &self.group {
            GroupState::Shard { ownership, .. } => Some(ownership),
            GroupState::Meta(_) => None,
        }
    }

    /// Applies a committed entry. Entries must be applied in order, each once; `rows` is the state
    /// after the previous entry.
    ///
    /// # Errors
    /// Any [`ApplyError`], which stops the replica.
    pub fn apply_entry(
        &mut self,
        entry: &Entry,
        rows: &mut impl RowTransaction,
    ) -> Result<AppliedEntry, ApplyError> {
        let (index, term, log_time) = (entry.index.0, entry.term.0, LogTime(entry.stamp));
        if let GroupState::Shard { state, .. } = &mut self.group
            && state.seal.is_none()
        {
            state.sessions.expire(log_time, rows)?;
            state.idempotency.expire(log_time, rows)?;
        }
        match entry.kind {
            EntryKind::Noop => Ok(AppliedEntry::Noop),
            EntryKind::Membership => {
                let membership = Membership::decode(&entry.payload)
                    .map_err(|error| DecodeError::new("a membership entry", error.to_string()))?;
                Ok(AppliedEntry::Membership(membership))
            }
            EntryKind::Command => {
                let command = command::decode(index, entry.payload.clone())?;
                let (clock_ms, level) = (command.clock_ms, command.feature_level);
                let revision = match &self.group {
                    GroupState::Shard { state, .. } => state.derived.history.next_revision(index),
                    GroupState::Meta(_) => index,
                };
                let position = EntryPosition { index, revision, term, log_time, clock_ms, level };
                if let Some(Action::Seal(_)) = command.action
                    && let GroupState::Shard { ownership, state } = &mut self.group
                    && ownership.shard == command.shard
                    && state.seal.is_none()
                {
                    let seal = state.seal.insert(Seal { at: entry.id(), log_time: entry.stamp });
                    rows.put(&Seal::key(), seal.encode())?;
                }
                Ok(AppliedEntry::Command(match self.apply_command(command, position, rows) {
                    Ok(response) => response,
                    Err(CommandError::Rejected(rejection)) => CommandResponse::Rejected(rejection),
                    Err(CommandError::Failed(error)) => return Err(error),
                }))
            }
        }
    }

    fn apply_command(
        &mut self,
        command: Command,
        position: EntryPosition,
        rows: &mut impl RowTransaction,
    ) -> Result<CommandResponse, CommandError> {
        let Command { shard, shard_epoch, session, action, feature_level: level, .. } = command;
        let Some(action) = action else {
            return Err(ApplyError::unknown(position.index, "its action is unknown").into());
        };
        check_level(&action, level, position.index)?;
        let principal = PrincipalTag::try_from(&command.principal[..]).ok();
        if !command.principal.is_empty() && (level < AUTH_LEVEL || principal.is_none()) {
            let detail = format!("its principal is invalid at format level {level}");
            return Err(Rejection::Malformed { detail }.into());
        }
        let (ownership, state) = match &mut self.group {
            GroupState::Shard { ownership, state } => (&*ownership, state),
            GroupState::Meta(map) => {
                let takes_writes = level >= AUTH_LEVEL && shard == 0 && session.is_none();
                return match action {
                    Action::ChangeMap(change) => Ok(map.change(change, rows)?),
                    Action::Write(write) if takes_writes => write_meta(&write, position, rows),
                    _ => {
                        let detail = "this is the meta group, which owns no client keys".to_owned();
                        Err(Rejection::WrongShard { detail }.into())
                    }
                };
            }
        };
        let wrong_shard = |reason: &str| Err(ownership.wrong_shard(reason).into());
        let (is_sealed, session) = (state.seal.is_some(), session.as_ref());
        let mut command =
            ShardCommand { ownership, state, shard_epoch, session, principal, position, rows };
        match action {
            Action::ChangeMap(_) => wrong_shard("only the meta group stores the map"),
            _ if shard != ownership.shard => {
                wrong_shard(&format!("the command is for shard {shard}"))
            }
            Action::Seal(_) => Ok(ownership.sealed()),
            _ if is_sealed => Ok(ownership.sealed()),
            Action::Crdt(crdt) => command.crdt(crdt),
            Action::Import(batch) => command.import(&batch),
            Action::Tick(tick) if tick == (Tick { mode: tick.mode, ..Tick::default() }) => {
                command.tick(&tick)
            }
            // Cells and plain values would each look corrupt to the other's commands.
            _ if command.state.crdt.is_some() => {
                Err(Rejection::malformed("the shard belongs to a CRDT keyspace").into())
            }
            Action::Write(write) => command.write(&write),
            Action::Cancel(_) => command.cancel(),
            Action::Txn(txn) => command.txn(&txn),
            Action::Prepare(prepare) => command.prepare(&prepare),
            Action::Decide(decide) => command.decide(&decide),
            Action::Resolve(resolve) => command.resolve(&resolve),
            Action::Steps(steps) => command.steps(&steps),
            Action::PrepareAndDecide(commit) => command.prepare_and_decide(&commit),
            Action::Lease(change) => command.lease(&change),
            Action::Tick(tick) => command.tick(&tick),
            Action::Etcd(etcd) => command.etcd(&etcd),
        }
    }
}

/// Stops the replica on an action above the command's feature level, as older versions do.
fn check_level(action: &Action, level: u32, index: u64) -> Result<(), ApplyError> {
    let (is_supported, what) = match action {
        _ if command::lists_revisions(action) => {
            (level >= REVISION_LIST_LEVEL, "conditions with a list of revisions")
        }
        Action::Write(write) if write.operations.iter().any(|it| it.needs_expire()) => {
            (level >= EXPIRE_LEVEL, "expire and keep_ttl")
        }
        Action::Write(_) | Action::Cancel(_) => return Ok(()),
        Action::Txn(txn) if txn.program.as_ref().is_some_and(|it| it.needs_expire()) => {
            (level >= EXPIRE_LEVEL, "expire and keep_ttl")
        }
        Action::ChangeMap(change) => (
            change.changes.iter().all(|it| it.change.is_some() && level >= command::level_of(it)),
            "these incremental map changes",
        ),
        Action::Seal(_) => (level >= SHAPE_LEVEL, "seals"),
        Action::Txn(_) | Action::Prepare(_) | Action::Decide(_) | Action::Resolve(_) => {
            (level >= TXN_LEVEL, "transactions")
        }
        Action::Steps(_) | Action::PrepareAndDecide(_) => (level >= STEPS_LEVEL, "combined steps"),
        Action::Lease(change) => (level >= command::level_of_lease(change), "leases"),
        Action::Tick(tick) => (level >= command::level_of_tick(tick), "this tick"),
        Action::Import(batch) => (level >= batch.feature_level(), "this import"),
        Action::Etcd(etcd) => {
            (level >= command::level_of_etcd(etcd) && etcd.action.is_some(), "this etcd command")
        }
        Action::Crdt(crdt) => (level >= CRDT_LEVEL && crdt.action.is_some(), "this CRDT command"),
    };
    if is_supported {
        return Ok(());
    }
    Err(ApplyError::unknown(index, format!("its format level does not support {what}")))
}

/// Applies a write to the keys of the meta group.
fn write_meta(
    write: &Write,
    position: EntryPosition,
    rows: &mut impl RowTransaction,
) -> Result<CommandResponse, CommandError> {
    execute::check_write(write, position.index)??;
    if execute::has_ttl(write) {
        return Err(Rejection::malformed("the keys of the meta group do not expire").into());
    }
    let result = execute::execute(write, position, rows, &mut Derived::default())?;
    Ok(CachedOutcome::from(result).into())
}
