//! Commands: the requests of log entries to the state machine, their versions and their encoding.
//!
//! The bytes are the same on the wire, in the log and at apply; the core and the storage never
//! decode them.

use bytes::Bytes;
use prost::Message;
use quorate_proto::content::{content_digest, content_hash};
use quorate_proto::limits::PRINCIPAL_TAG_BYTES;
use quorate_proto::raft::v1::{
    CancelWrite, ChangeMap, Command, CommandSession, SealShard, Write, command::Action,
};
use quorate_proto::v1::{ClusterMap, Condition, MapChange, condition::Expect};
use quorate_proto::version::{AUTH_LEVEL, SHAPE_LEVEL};

pub use quorate_proto::raft::v1::{CommandOperation, command_operation::Kind};

/// The tag of a principal.
pub type PrincipalTag = [u8; PRINCIPAL_TAG_BYTES];

/// The format of [`Command`] that this version writes, and the only one that it reads.
pub const COMMAND_VERSION: u32 = 1;

/// The level of commands without a session: what level 2 adds is about sessions.
const PLAIN_LEVEL: u32 = 1;

/// The level from which on a session's write has a digest of its content, and its client a share.
pub(crate) const DIGEST_LEVEL: u32 = 2;

/// A write, all or nothing, not yet bound to a shard; [`encode`] binds it.
#[must_use]
pub fn write(operations: Vec<CommandOperation>, session: Option<CommandSession>) -> Command {
    // Only a session compares it.
    let content_digest = match session {
        Some(_) => Bytes::copy_from_slice(&content_digest(&operations, None)),
        None => Bytes::new(),
    };
    let write = Write { operations, content_digest, ..Write::default() };
    of(Action::Write(write), session)
}

/// A Cancel of the write that `session` names, not yet bound to a shard.
#[must_use]
pub fn cancel(session: CommandSession) -> Command {
    of(Action::Cancel(CancelWrite {}), Some(session))
}

/// The bytes of a command that replaces the cluster map if its epoch is `expected_epoch` (0 = there
/// is none yet). Check it first with [`crate::map_rules::check_change`].
#[must_use]
pub fn encode_change_map(expected_epoch: u64, map: ClusterMap) -> Bytes {
    let change = ChangeMap { expected_epoch, map: Some(map), changes: Vec::new() };
    of(Action::ChangeMap(change), None).encode_to_vec().into()
}

/// The bytes of a command that changes parts of the map of `expected_epoch`, whose cluster version
/// must be [`SHAPE_LEVEL`] or more.
#[must_use]
pub fn encode_map_changes(expected_epoch: u64, changes: Vec<MapChange>) -> Bytes {
    let change = Action::ChangeMap(ChangeMap { expected_epoch, map: None, changes });
    Command { feature_level: SHAPE_LEVEL, ..of(change, None) }.encode_to_vec().into()
}

/// The bytes of a command that ends a shard; see [`crate::Seal`].
#[must_use]
pub fn encode_seal(shard: u64) -> Bytes {
    let seal = of(Action::Seal(SealShard {}), None);
    Command { feature_level: SHAPE_LEVEL, shard, ..seal }.encode_to_vec().into()
}

/// The bytes of a command that replaces a key of the meta group if it has this revision; 0 = if it
/// is absent. The cluster version must be [`AUTH_LEVEL`] or more.
#[must_use]
pub fn encode_swap(key: Bytes, revision: u64, value: Bytes) -> Bytes {
    let condition = Some(Condition { expect: Some(Expect::Revision(revision)) });
    let put =
        CommandOperation { key, condition, kind: Some(Kind::Put(value)), ..Default::default() };
    Command { feature_level: AUTH_LEVEL, ..write(vec![put], None) }.encode_to_vec().into()
}

/// Makes a command of a session that of a principal; one without a session has nothing to own.
/// There are principals only in a cluster of [`AUTH_LEVEL`].
pub fn give_principal(command: &mut Command, principal: &PrincipalTag) {
    if command.session.is_none() {
        return;
    }
    command.feature_level = AUTH_LEVEL;
    command.principal = Bytes::copy_from_slice(principal);
    if let Some(Action::Write(write)) = &mut command.action {
        let digest = content_digest(&write.operations, Some(principal));
        write.content_digest = Bytes::copy_from_slice(&digest);
    }
}

/// Gives a command a level that every node of a cluster of this version reads. While one of them is
/// old, sessions are checked as it checks them.
///
/// # Panics
/// For a level that has no older form: nodes that do not know it would stop their replicas. Such a
/// command is refused before, as a feature that the cluster does not have yet.
pub fn fit(command: &mut Command, cluster_version: u32) {
    let level = command.feature_level;
    // A principal shows the version, of which the map of this node may not know yet.
    if level <= cluster_version.max(PLAIN_LEVEL) || !command.principal.is_empty() {
        return;
    }
    assert!(level == DIGEST_LEVEL, "a command of level {level} has no form of an older one");
    command.feature_level = PLAIN_LEVEL;
    if let Some(session) = &mut command.session {
        session.client = Bytes::new();
    }
    if let Some(Action::Write(write)) = &mut command.action {
        write.content_digest = Bytes::new();
        write.content_hash = content_hash(&write.operations);
    }
}

/// The bytes for the log: the command, bound to a shard in an epoch.
pub fn encode(command: &mut Command, shard: u64, shard_epoch: u64) -> Bytes {
    command.shard = shard;
    command.shard_epoch = shard_epoch;
    command.encode_to_vec().into()
}

fn of(action: Action, session: Option<CommandSession>) -> Command {
    Command {
        version: COMMAND_VERSION,
        feature_level: if session.is_some() { DIGEST_LEVEL } else { PLAIN_LEVEL },
        shard: 0,
        shard_epoch: 0,
        session,
        principal: Bytes::new(),
        action: Some(action),
    }
}
