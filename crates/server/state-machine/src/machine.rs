//! The state machine of one group: applies a committed entry and returns its response.

use std::sync::Arc;

use bytes::Bytes;
use quorate_bugs::{Bug, Bugs};
use quorate_proto::{
    content::CONTENT_DIGEST_BYTES,
    hash::key_hash,
    raft::v1::{Command, CommandSession, Write, command::Action},
    v1::ClusterMap,
    version::{AUTH_LEVEL, SHAPE_LEVEL},
};
use quorate_raft::{Entry, EntryKind, GroupId, Membership};
use quorate_storage::{RowKey, RowKind, ShardSpan, ShardStore, StorageError};

use super::{
    cached_response::{CachedOutcome, Fingerprint},
    command::{self, DIGEST_LEVEL, PrincipalTag},
    error::{ApplyError, DecodeError},
    execute::{self, EntryPosition},
    log_time::LogTime,
    map_state::MapState,
    operation::append,
    response::{CommandResponse, Rejection, WriteResult},
    row_kind::{ShardState, meta::Seal, rows_to_load},
    rows::RowTransaction,
    sessions::{SessionCheck, SessionLimits, SessionRequest, SessionTable},
};
use crate::{session_id::SessionId, session_key::ClientTag};

/// The keys that a shard owns according to its own state, which overrides the cluster map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ownership {
    /// The shard, which is also the group.
    pub shard: u64,
    /// The epoch of the shard.
    pub shard_epoch: u64,
    /// The keys that it owns.
    pub span: ShardSpan,
}

impl Ownership {
    fn sealed(&self) -> CommandResponse {
        CommandResponse::Rejected(self.wrong_shard("the shard is sealed for a split or merge"))
    }

    fn wrong_shard(&self, what: &str) -> Rejection {
        let Ownership { shard, shard_epoch, span } = self;
        Rejection::WrongShard {
            detail: format!("{what}; this is shard {shard} in epoch {shard_epoch}, with {span}"),
        }
    }
}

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
    bugs: Bugs,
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
        let (header, bugs) = (store.header(), store.bugs());
        if header.group == GroupId(0) {
            return Self::load_meta(store.rows(RowKind::Meta)?);
        }
        let ownership = Ownership {
            shard: header.group.0,
            shard_epoch: header.shard_epoch,
            span: header.span.clone(),
        };
        let rows = rows_to_load(store, inherited).filter(|row| {
            let is = |kind| row.as_ref().is_ok_and(|(key, _)| key.kind() == kind);
            !bugs.when(Bug::ForgetsSessions, || is(RowKind::Session))
                && !bugs.when(Bug::ForgetsSeal, || is(RowKind::Meta))
        });
        Ok(Self { bugs, ..Self::load_shard(ownership, SessionLimits::LEVEL_1, rows)? })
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
        Ok(Self { group: GroupState::Shard { ownership, state }, bugs: Bugs::default() })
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
        Ok(Self { group: GroupState::Meta(MapState::load(meta_rows)?), bugs: Bugs::default() })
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
        let position = EntryPosition { index: entry.index.0, log_time: LogTime(entry.stamp) };
        if let GroupState::Shard { state, .. } = &mut self.group
            && state.seal.is_none()
        {
            state.sessions.expire(position.log_time, rows, self.bugs)?;
        }
        match entry.kind {
            EntryKind::Noop => Ok(AppliedEntry::Noop),
            EntryKind::Membership => {
                let membership = Membership::decode(&entry.payload)
                    .map_err(|error| DecodeError::new("a membership entry", error.to_string()))?;
                Ok(AppliedEntry::Membership(membership))
            }
            EntryKind::Command => {
                let command = command::decode(position.index, entry.payload.clone())?;
                if let Some(Action::Seal(_)) = command.action
                    && let GroupState::Shard { ownership, state } = &mut self.group
                    && ownership.shard == command.shard
                    && state.seal.is_none()
                {
                    let seal = state.seal.insert(Seal { at: entry.id(), log_time: entry.stamp });
                    rows.put(&Seal::key(), seal.encode())?;
                }
                Ok(AppliedEntry::Command(self.apply_command(command, position, rows)?))
            }
        }
    }

    fn apply_command(
        &mut self,
        command: Command,
        position: EntryPosition,
        rows: &mut impl RowTransaction,
    ) -> Result<CommandResponse, ApplyError> {
        let Command { shard, shard_epoch, session, action, feature_level: level, .. } = command;
        let bugs = self.bugs;
        let Some(action) = action else {
            return Err(ApplyError::unknown(position.index, "its action is unknown"));
        };
        if let Action::ChangeMap(change) = &action
            && change
                .changes
                .iter()
                .any(|part| level < command::level_of(part) || part.change.is_none())
        {
            return Err(ApplyError::unknown(
                position.index,
                "its feature level does not support these incremental map changes",
            ));
        }
        if matches!(action, Action::Seal(_)) && level < SHAPE_LEVEL {
            return Err(ApplyError::unknown(
                position.index,
                "its feature level does not support seals",
            ));
        }
        let principal = PrincipalTag::try_from(&command.principal[..]).ok();
        if !command.principal.is_empty() && (level < AUTH_LEVEL || principal.is_none()) {
            let detail = format!("its principal is invalid at feature level {level}");
            return Ok(CommandResponse::Rejected(Rejection::Malformed { detail }));
        }
        let (ownership, state) = match &mut self.group {
            GroupState::Shard { ownership, state } => (&*ownership, state),
            GroupState::Meta(map) => {
                return match action {
                    Action::ChangeMap(change) => map.change(change, rows),
                    Action::Write(write)
                        if level >= AUTH_LEVEL && shard == 0 && session.is_none() =>
                    {
                        Ok(match execute::check_write(&write, position.index)? {
                            Ok(()) => {
                                response_of(execute::execute(&write, position, rows, bugs)?.into())
                            }
                            Err(rejection) => CommandResponse::Rejected(rejection),
                        })
                    }
                    Action::Write(_) | Action::Cancel(_) | Action::Seal(_) => {
                        let detail = "this is the meta group, which owns no client keys".to_owned();
                        Ok(CommandResponse::Rejected(Rejection::WrongShard { detail }))
                    }
                };
            }
        };
        let wrong_shard =
            |reason: &str| Ok(CommandResponse::Rejected(ownership.wrong_shard(reason)));
        let sessions = &mut state.sessions;
        let command = ShardCommand {
            ownership,
            sessions,
            shard_epoch,
            level,
            principal,
            position,
            rows,
            bugs,
        };
        match action {
            Action::ChangeMap(_) => wrong_shard("only the meta group stores the map"),
            _ if shard != ownership.shard => {
                wrong_shard(&format!("the command is for shard {shard}"))
            }
            Action::Seal(_) => Ok(ownership.sealed()),
            _ if state.seal.is_some() && !bugs.is(Bug::SealedTakesWrites) => Ok(ownership.sealed()),
            Action::Write(write) => command.write(&write, session.as_ref()),
            Action::Cancel(_) => command.cancel(session.as_ref()),
        }
    }
}

/// The context in which a write or cancel is applied to a shard.
struct ShardCommand<'a, R> {
    ownership: &'a Ownership,
    sessions: &'a mut SessionTable,
    shard_epoch: u64,
    /// The command's feature level. It selects the rules, so that all versions agree on the result.
    level: u32,
    principal: Option<PrincipalTag>,
    position: EntryPosition,
    rows: &'a mut R,
    bugs: Bugs,
}

impl<R: RowTransaction> ShardCommand<'_, R> {
    fn write(
        mut self,
        write: &Write,
        session: Option<&CommandSession>,
    ) -> Result<CommandResponse, ApplyError> {
        if let Err(rejection) = execute::check_write(write, self.position.index)? {
            return Ok(CommandResponse::Rejected(rejection));
        }
        let session = session
            .map(|session| session_request(self.level, self.principal, session, Some(write)));
        let session = match session.transpose() {
            Ok(session) => session,
            Err(rejection) => return Ok(CommandResponse::Rejected(rejection)),
        };
        let Some(session) = session else {
            return match self.check_ownership(write) {
                Err(rejection) => Ok(CommandResponse::Rejected(rejection)),
                Ok(()) => Ok(response_of(self.execute(write)?)),
            };
        };
        // Look up the cached response before checking ownership. Otherwise the retry of an applied
        // write could be reported as not applied.
        let admission = self.sessions.admit(&session, self.position.log_time);
        if admission == SessionCheck::Duplicate {
            if self.bugs.is(Bug::AppliesRetryAgain) {
                return Ok(response_of(self.execute(write)?));
            }
            return Ok(response_of(self.sessions.replay(&session, self.rows)?));
        }
        if let Err(rejection) = self.check_ownership(write) {
            return Ok(CommandResponse::Rejected(rejection));
        }
        if let SessionCheck::Rejected(rejection) = admission {
            return Ok(CommandResponse::Rejected(rejection));
        }
        let outcome = self.execute(write)?;
        self.sessions.record(&session, &outcome, self.rows)?;
        Ok(response_of(outcome))
    }

    fn execute(&mut self, write: &Write) -> Result<CachedOutcome, ApplyError> {
        Ok(execute::execute(write, self.position, self.rows, self.bugs)?.into())
    }

    fn cancel(self, session: Option<&CommandSession>) -> Result<CommandResponse, ApplyError> {
        let session = match session
            .map(|session| session_request(self.level, self.principal, session, None))
        {
            Some(Ok(session)) => session,
            Some(Err(rejection)) => return Ok(CommandResponse::Rejected(rejection)),
            None => {
                let detail = "a Cancel names no session".to_owned();
                return Ok(CommandResponse::Rejected(Rejection::Malformed { detail }));
            }
        };
        let admission = self.sessions.admit(&session, self.position.log_time);
        if admission == SessionCheck::Duplicate {
            let outcome = self.sessions.replay(&session, self.rows)?;
            let just_now = |result: &WriteResult| {
                self.position.log_time.millis() < result.log_time.millis() + 1_000
            };
            if let CachedOutcome::Completed(result) = &outcome
                && just_now(result)
                && self.bugs.is(Bug::CancelOverlooksWrite)
            {
                return Ok(CommandResponse::Cancelled);
            }
            return Ok(response_of(outcome));
        }
        if let Err(rejection) = self.check_epoch() {
            return Ok(CommandResponse::Rejected(rejection));
        }
        if let SessionCheck::Rejected(rejection) = admission {
            return Ok(CommandResponse::Rejected(rejection));
        }
        if !self.bugs.is(Bug::CancelBarsNothing) {
            self.sessions.record(&session, &CachedOutcome::Cancelled, self.rows)?;
        }
        Ok(CommandResponse::Cancelled)
    }

    fn check_epoch(&self) -> Result<(), Rejection> {
        if self.shard_epoch == self.ownership.shard_epoch {
            Ok(())
        } else {
            Err(self
                .ownership
                .wrong_shard(&format!("the command is for epoch {}", self.shard_epoch)))
        }
    }

    fn check_ownership(&self, write: &Write) -> Result<(), Rejection> {
        self.check_epoch()?;
        let span = &self.ownership.span;
        let wrong_shard = |what: &str| Err(self.ownership.wrong_shard(what));
        for (at, operation) in write.operations.iter().enumerate() {
            let keyspace = operation.keyspace;
            if keyspace != span.keyspace() {
                return wrong_shard(&format!("operation {at} is for keyspace {keyspace}"));
            }
            if !span.contains(&operation.key) {
                let hash = key_hash(&operation.key);
                return wrong_shard(&format!("the key of operation {at} hashes to {hash:#018x}"));
            }
            let created = append::created_key(operation, self.position.index);
            if created.is_some_and(|key| !span.contains(&key)) {
                return wrong_shard("the appended key would precede the shard's keys");
            }
        }
        Ok(())
    }
}

/// Extracts the session fields of a command. `write` is `None` for a cancel.
fn session_request<'a>(
    level: u32,
    principal: Option<PrincipalTag>,
    session: &CommandSession,
    write: Option<&'a Write>,
) -> Result<SessionRequest<'a>, Rejection> {
    let bad = |what: &str, bytes: &[u8]| Rejection::Malformed {
        detail: format!("its {what} is {} bytes long", bytes.len()),
    };
    let id = SessionId::from_slice(&session.id).ok_or_else(|| bad("session id", &session.id))?;
    let fingerprint = if level < DIGEST_LEVEL {
        Fingerprint::Xxh3 { content: write.map_or(0, |write| write.content_hash) }
    } else {
        let client = &session.client;
        let client = ClientTag::from_slice(client).ok_or_else(|| bad("client tag", client))?;
        let content = match write.map(|write| &write.content_digest) {
            Some(digest) => (&digest[..]).try_into().map_err(|_| bad("content digest", digest))?,
            None => [0; CONTENT_DIGEST_BYTES],
        };
        Fingerprint::Sha256 { content, client, principal }
    };
    let CommandSession { sequence, answered_below, last, .. } = *session;
    let operations = write.map(|write| &write.operations[..]);
    Ok(SessionRequest { id, sequence, answered_below, last, fingerprint, operations })
}

fn response_of(stored: CachedOutcome) -> CommandResponse {
    match stored {
        CachedOutcome::Completed(result) => CommandResponse::Completed(result),
        CachedOutcome::NotANumber(reason) => {
            CommandResponse::Rejected(Rejection::NotANumber(reason))
        }
        CachedOutcome::Cancelled => CommandResponse::Cancelled,
    }
}
