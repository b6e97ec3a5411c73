//! Construction, feature levels and encoding of the commands in log entries.
//!
//! A command has the same bytes on the wire, in the log and at apply. Raft and storage treat them
//! as opaque.

use bytes::Bytes;
use prost::Message;
use quorate_proto::content::{content_digest, content_hash};
use quorate_proto::keyspace::DEFAULT_KEYSPACE_ID;
use quorate_proto::limits::PRINCIPAL_TAG_BYTES;
use quorate_proto::raft::v1::{
    CancelWrite, ChangeMap, Command, CommandSession, SealShard, Write, command::Action,
};
use quorate_proto::v1::{ClusterMap, Condition, MapChange, condition::Expect, map_change::Change};
use quorate_proto::version::{AUTH_LEVEL, KEYSPACE_LEVEL, SHAPE_LEVEL, feature_level};

use crate::error::{ApplyError, DecodeError};
use crate::map_rules::keyspaces::requires_keyspace_level;
use crate::operation::dispatch;

pub use quorate_proto::raft::v1::{CommandOperation, command_operation::Kind};

/// The tag of a principal.
pub type PrincipalTag = [u8; PRINCIPAL_TAG_BYTES];

/// The format of [`Command`] that this version writes, and the only one that it reads.
pub const COMMAND_VERSION: u32 = 1;

/// The feature level that every release supports.
const BASE_LEVEL: u32 = 1;

/// The feature level that added content digests and client quotas to sessions.
pub(crate) const DIGEST_LEVEL: u32 = 2;

/// Creates an atomic write. [`encode`] binds it to a shard.
#[must_use]
pub fn write(operations: Vec<CommandOperation>, session: Option<CommandSession>) -> Command {
    // The digest is only needed to deduplicate.
    let content_digest = match session {
        Some(_) => Bytes::copy_from_slice(&content_digest(&operations, None)),
        None => Bytes::new(),
    };
    let level = operations.iter().map(level_of_operation).fold(0, u32::max);
    let write = Write { operations, content_digest, ..Write::default() };
    let command = new_command(Action::Write(write), session);
    Command { feature_level: command.feature_level.max(level), ..command }
}

fn level_of_operation(operation: &CommandOperation) -> u32 {
    let of_kind = operation.kind.as_ref().map_or(0, |kind| dispatch(kind, |op| op.feature_level()));
    match operation.keyspace {
        DEFAULT_KEYSPACE_ID => of_kind,
        _ => of_kind.max(KEYSPACE_LEVEL),
    }
}

/// Creates a command that cancels the write identified by `session`.
#[must_use]
pub fn cancel(session: CommandSession) -> Command {
    new_command(Action::Cancel(CancelWrite {}), Some(session))
}

/// Encodes a command that replaces the cluster map if its epoch is `expected_epoch` (0 for the
/// first map). Validate the map first with [`crate::map_rules::check_change`].
#[must_use]
pub fn encode_change_map(expected_epoch: u64, map: ClusterMap) -> Bytes {
    let change = ChangeMap { expected_epoch, map: Some(map), changes: Vec::new() };
    new_command(Action::ChangeMap(change), None).encode_to_vec().into()
}

/// Encodes incremental changes to the map at `expected_epoch`, at the lowest feature level that has
/// them. Validate them first with [`crate::map_rules::check_incremental`].
#[must_use]
pub fn encode_map_changes(expected_epoch: u64, changes: Vec<MapChange>) -> Bytes {
    let feature_level = changes.iter().map(level_of).fold(SHAPE_LEVEL, u32::max);
    let change = Action::ChangeMap(ChangeMap { expected_epoch, map: None, changes });
    Command { feature_level, ..new_command(change, None) }.encode_to_vec().into()
}

/// Returns the feature level of a map change. An older replica would drop the fields that it does
/// not know, and diverge.
pub(crate) fn level_of(change: &MapChange) -> u32 {
    let is_of_keyspaces = match &change.change {
        Some(Change::PutKeyspace(_) | Change::RemoveKeyspace(_) | Change::NextKeyspaceId(_)) => {
            true
        }
        Some(Change::PutShard(shard)) => requires_keyspace_level(shard),
        Some(Change::PutResharding(one)) => one.standby.iter().any(requires_keyspace_level),
        _ => false,
    };
    if is_of_keyspaces { KEYSPACE_LEVEL } else { SHAPE_LEVEL }
}

/// Encodes a command that seals a shard; see [`crate::Seal`].
#[must_use]
pub fn encode_seal(shard: u64) -> Bytes {
    let seal = new_command(Action::Seal(SealShard {}), None);
    Command { feature_level: SHAPE_LEVEL, shard, ..seal }.encode_to_vec().into()
}

/// Encodes a compare-and-swap on a key of the meta group. Revision 0 expects the key to be absent.
/// Requires cluster version [`AUTH_LEVEL`].
#[must_use]
pub fn encode_swap(key: Bytes, revision: u64, value: Bytes) -> Bytes {
    let condition = Some(Condition { expect: Some(Expect::Revision(revision)) });
    let put =
        CommandOperation { key, condition, kind: Some(Kind::Put(value)), ..Default::default() };
    Command { feature_level: AUTH_LEVEL, ..write(vec![put], None) }.encode_to_vec().into()
}

/// Sets the principal that owns the command's session. Does nothing without a session. Requires
/// cluster version [`AUTH_LEVEL`].
pub fn set_principal(command: &mut Command, principal: &PrincipalTag) {
    if command.session.is_none() {
        return;
    }
    command.feature_level = command.feature_level.max(AUTH_LEVEL);
    command.principal = Bytes::copy_from_slice(principal);
    if let Some(Action::Write(write)) = &mut command.action {
        let digest = content_digest(&write.operations, Some(principal));
        write.content_digest = Bytes::copy_from_slice(&digest);
    }
}

/// Downgrades a command to a feature level that all nodes at `cluster_version` can apply.
///
/// # Panics
/// If the command has no older form, because older nodes would stop their replicas on it. Callers
/// must reject such requests as unsupported first.
pub fn downgrade_to(command: &mut Command, cluster_version: u32) {
    let level = command.feature_level;
    // A principal proves the cluster version, even if this node's map is stale.
    if level <= cluster_version.max(BASE_LEVEL)
        || (level <= AUTH_LEVEL && !command.principal.is_empty())
    {
        return;
    }
    assert!(level == DIGEST_LEVEL, "a command of level {level} cannot be downgraded");
    command.feature_level = BASE_LEVEL;
    if let Some(session) = &mut command.session {
        session.client = Bytes::new();
    }
    if let Some(Action::Write(write)) = &mut command.action {
        write.content_digest = Bytes::new();
        write.content_hash = content_hash(&write.operations);
    }
}

/// Binds the command to a shard and epoch, and encodes it for the log.
pub fn encode(command: &mut Command, shard: u64, shard_epoch: u64) -> Bytes {
    command.shard = shard;
    command.shard_epoch = shard_epoch;
    command.encode_to_vec().into()
}

/// Decodes a command without copying its byte strings.
pub(crate) fn decode(index: u64, payload: Bytes) -> Result<Command, ApplyError> {
    let command = Command::decode(payload).map_err(|error| {
        DecodeError::new("a command entry", format!("at index {index}: {error}"))
    })?;
    if command.version != COMMAND_VERSION {
        return Err(ApplyError::unknown(
            index,
            format!("its format is {}, expected {COMMAND_VERSION}", command.version),
        ));
    }
    let (level, known) = (command.feature_level, feature_level());
    if level == 0 || level > known {
        let detail = format!("its feature level is {level}, expected 1 to {known}");
        return Err(ApplyError::unknown(index, detail));
    }
    Ok(command)
}

fn new_command(action: Action, session: Option<CommandSession>) -> Command {
    Command {
        version: COMMAND_VERSION,
        feature_level: if session.is_some() { DIGEST_LEVEL } else { BASE_LEVEL },
        shard: 0,
        shard_epoch: 0,
        session,
        principal: Bytes::new(),
        action: Some(action),
    }
}
