//! Applies the commands of an unsealed shard.
//!
//! Every command is checked in the same order: its form, whether it is a duplicate, ownership, the
//! session's limits, the mode, and last the shard's intents. All checks precede the first change.

mod combined_steps;
mod crdt;
mod etcd;
mod import;
mod leases;
mod tick;
mod transactions;
mod validate;

use quorate_proto::content::CONTENT_DIGEST_BYTES;
use quorate_proto::raft::v1::{CommandSession, Write};
use quorate_proto::v1::KeyspaceMode;
use quorate_proto::version::IDEMPOTENCY_LEVEL;

use crate::cached_response::{CachedOutcome, Fingerprint};
use crate::change::EntryPosition;
use crate::command::{DIGEST_LEVEL, PrincipalTag};
use crate::conflict;
use crate::error::ApplyError;
use crate::execute;
use crate::idempotency::{self, KeyedWrite};
use crate::ownership::Ownership;
use crate::response::{CommandResponse, Rejection};
use crate::row_kind::ShardState;
use crate::rows::RowTransaction;
use crate::session_id::SessionId;
use crate::session_key::ClientTag;
use crate::sessions::{RequestContent, SessionCheck, SessionRequest};

/// Why a command did not run to its end.
pub(crate) enum CommandError {
    /// It changed nothing, and the replica continues.
    Rejected(Rejection),
    /// The replica stops.
    Failed(ApplyError),
}

impl From<Rejection> for CommandError {
    fn from(rejection: Rejection) -> Self {
        Self::Rejected(rejection)
    }
}

impl From<ApplyError> for CommandError {
    fn from(error: ApplyError) -> Self {
        Self::Failed(error)
    }
}

type CommandResult<T = CommandResponse> = Result<T, CommandError>;

/// What tells a retry from a new command.
enum Identity<'a> {
    Session(SessionRequest<'a>),
    Keyed(KeyedWrite),
}

/// The context in which a command is applied to a shard.
pub(crate) struct ShardCommand<'a, R> {
    pub ownership: &'a Ownership,
    pub state: &'a mut ShardState,
    pub shard_epoch: u64,
    pub session: Option<&'a CommandSession>,
    pub principal: Option<PrincipalTag>,
    pub position: EntryPosition,
    pub rows: &'a mut R,
}

impl<R: RowTransaction> ShardCommand<'_, R> {
    pub fn write(&mut self, write: &Write) -> CommandResult {
        let position = self.position;
        execute::check_write(write, position.index)??;
        if execute::has_ttl(write) {
            validate::ttl(self.position.level, position.clock_ms)?;
        }
        let content = RequestContent::Write(&write.operations);
        let session = self.session_request(content, write.content_hash, &write.content_digest)?;
        let owned = self.ownership.check_write(write, position.index);
        self.run_once(session.as_ref(), owned, |this| {
            this.check_mode(|| execute::may_write(write))?;
            let ShardState { intents, derived, .. } = &mut *this.state;
            if let Some(conflict) = conflict::of_write(intents, write, position.index) {
                return Err(Rejection::KeyLocked(conflict).into());
            }
            Ok(execute::execute(write, position, this.rows, derived)?.into())
        })
    }

    pub fn cancel(&mut self) -> CommandResult {
        let no_digest = [0; CONTENT_DIGEST_BYTES];
        let session = self.session_request(RequestContent::Cancel, 0, &no_digest)?;
        let Some(Identity::Session(session)) = session else {
            return Err(Rejection::malformed("a Cancel names no session").into());
        };
        let admission = self.state.sessions.admit(&session, self.position.log_time);
        if admission == SessionCheck::Duplicate {
            return Ok(self.state.sessions.replay(&session, self.rows)?.into());
        }
        self.check_epoch()?;
        if let SessionCheck::Rejected(rejection) = admission {
            return Err(rejection.into());
        }
        self.state.sessions.record(&session, &CachedOutcome::Cancelled, self.rows)?;
        Ok(CommandResponse::Cancelled)
    }

    /// Calls `run` unless the command is a duplicate, and caches its outcome but not a rejection.
    /// `owned` is the result of checking the keys.
    fn run_once(
        &mut self,
        session: Option<&Identity<'_>>,
        owned: Result<(), Rejection>,
        run: impl FnOnce(&mut Self) -> CommandResult<CachedOutcome>,
    ) -> CommandResult {
        let owned = self.check_epoch().and(owned);
        let Some(session) = session else {
            owned?;
            return Ok(run(self)?.into());
        };
        // Look up the cached response before reporting a wrong shard. Otherwise the retry of an
        // applied write could be reported as not applied.
        let admission = self.admit(session);
        if admission == SessionCheck::Duplicate {
            let cached = match session {
                Identity::Session(it) => self.state.sessions.replay(it, self.rows)?,
                Identity::Keyed(it) => idempotency::replay(it, self.rows)?,
            };
            return Ok(cached.into());
        }
        owned?;
        if let SessionCheck::Rejected(rejection) = admission {
            return Err(rejection.into());
        }
        let outcome = run(self)?;
        let (now, stored) = (self.position.log_time, outcome.trimmed(self.position.level));
        match session {
            Identity::Session(it) => self.state.sessions.record(it, &stored, self.rows)?,
            Identity::Keyed(it) => self.state.idempotency.record(it, &stored, now, self.rows)?,
        }
        drop(stored);
        Ok(outcome.into())
    }

    fn admit(&self, identity: &Identity<'_>) -> SessionCheck {
        match identity {
            Identity::Session(it) => self.state.sessions.admit(it, self.position.log_time),
            Identity::Keyed(it) => {
                self.state.idempotency.admit(it, self.position.log_time, self.position.level)
            }
        }
    }

    /// Checks that the mode allows a client's command, which reads or else `writes`.
    fn check_mode(&self, writes: impl FnOnce() -> bool) -> Result<(), Rejection> {
        match self.state.mode.mode {
            KeyspaceMode::Active => Ok(()),
            mode if mode == KeyspaceMode::Restoring || writes() => Err(Rejection::WrongMode(mode)),
            _ => Ok(()),
        }
    }

    fn check_epoch(&self) -> Result<(), Rejection> {
        self.ownership.check_epoch(self.shard_epoch)
    }

    /// Extracts the session fields. Level 1 identifies the content by `hash`, others by `digest`.
    fn session_request<'c>(
        &self,
        content: RequestContent<'c>,
        hash: u64,
        digest: &[u8],
    ) -> Result<Option<Identity<'c>>, Rejection> {
        let Some(session) = self.session else { return Ok(None) };
        let CommandSession { ref id, ref client, sequence, answered_below, last, keyed } = *session;
        if keyed && self.position.level >= IDEMPOTENCY_LEVEL {
            let write = KeyedWrite::new(id, digest, self.principal)
                .ok_or_else(|| Rejection::malformed("its key or content digest is invalid"))?;
            return Ok(Some(Identity::Keyed(write)));
        }
        let bad = |what: &str, bytes: &[u8]| {
            Rejection::malformed(format!("its {what} is {} bytes long", bytes.len()))
        };
        let id = SessionId::from_slice(id).ok_or_else(|| bad("session id", id))?;
        let fingerprint = if self.position.level < DIGEST_LEVEL {
            Fingerprint::Xxh3 { content: hash }
        } else {
            Fingerprint::Sha256 {
                client: ClientTag::from_slice(client).ok_or_else(|| bad("client tag", client))?,
                content: digest.try_into().map_err(|_| bad("content digest", digest))?,
                principal: self.principal,
            }
        };
        let request = SessionRequest { id, sequence, answered_below, last, fingerprint, content };
        Ok(Some(Identity::Session(request)))
    }
}
