//! Construction, feature levels and encoding of the commands in log entries.
//!
//! A command has the same bytes on the wire, in the log and at apply. Raft and storage treat them
//! as opaque.

use bytes::Bytes;
use prost::Message;
use quorate_proto::content::{content_digest, content_hash};
use quorate_proto::key_action::KeyAction;
use quorate_proto::keyspace::DEFAULT_KEYSPACE_ID;
use quorate_proto::limits::PRINCIPAL_TAG_BYTES;
use quorate_proto::raft::v1::etcd_command::Action as EtcdAction;
use quorate_proto::raft::v1::{
    CancelWrite, ChangeMap, Command, CommandSession, Decide, EtcdCommand, ImportBatch, KeyLock,
    LeaseChange, LockSet, Prepare, PrepareAndDecide, RangeLock, Resolve, RunProgram, SealShard,
    Tick, TxnSteps, Write, command::Action,
};
use quorate_proto::span::ShardSpan;
use quorate_proto::v1::{
    ClusterMap, Condition, ImportRow, MapChange, Program, condition::Expect, map_change::Change,
};
use quorate_proto::version::{
    AUTH_LEVEL, COUNTER_LEVEL, CRDT_LEVEL, ETCD_LEVEL, GAP_LEVEL, IDEMPOTENCY_LEVEL,
    KEYSPACE_LEVEL, LEASE_EXTENSION_LEVEL, LEASE_ROW_LEVEL, LEASE_TIMER_LEVEL, MARK_LEVEL,
    REPEAT_LEVEL, SHAPE_LEVEL, SKIP_REVISION_LEVEL, STEPS_LEVEL, SUCCESSION_LEVEL, TXN_LEVEL,
    VALUES_LEVEL, feature_level,
};

use crate::error::{ApplyError, DecodeError};
use crate::execute::has_ttl;
use crate::map_rules::keyspaces::requires_keyspace_level;
use crate::program::{self, Guards};
use crate::range_set::ends_within;
use crate::value::INLINE_BYTES_MAX;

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
    let of_keyspace = if operation.keyspace == DEFAULT_KEYSPACE_ID { 0 } else { KEYSPACE_LEVEL };
    let of_ttl = if operation.ttl_ms == 0 { 0 } else { TXN_LEVEL };
    operation.feature_level().max(of_keyspace).max(of_ttl)
}

/// Returns whether a condition of the action has a list of revisions.
#[must_use]
pub fn lists_revisions(action: &Action) -> bool {
    match action {
        Action::Write(write) => write.operations.iter().any(CommandOperation::lists_revisions),
        Action::Txn(RunProgram { program: Some(program), .. }) => {
            program.key_operations().any(|it| it.lists_revisions())
        }
        _ => false,
    }
}

/// Creates a transaction for a shard that the program [fits in](fits_in).
#[must_use]
pub fn txn(keyspace: u32, program: Program, session: Option<CommandSession>) -> Command {
    guarded_txn(keyspace, program, Guards::default(), session)
}

/// Like [`txn`], with guards. The shard must also own the key of the fence.
#[must_use]
pub fn guarded_txn(
    keyspace: u32,
    program: Program,
    guards: Guards,
    session: Option<CommandSession>,
) -> Command {
    let Guards { fence, ended_leases } = guards;
    let content_digest = match session {
        Some(_) => program::digest(keyspace, &program, fence.as_ref(), None),
        None => Bytes::new(),
    };
    let feature_level = program.feature_level().max(TXN_LEVEL);
    let txn = RunProgram { keyspace, program: Some(program), content_digest, fence, ended_leases };
    let command = new_command(Action::Txn(txn), session);
    Command { feature_level: command.feature_level.max(feature_level), ..command }
}

/// Returns whether `span` has every key that `locks` can touch, present or not.
#[must_use]
pub fn fits_in(locks: &LockSet, span: &ShardSpan) -> bool {
    let (start, end) = span.keys();
    let covers = |range: &RangeLock| {
        span.hashes() == (0, u64::MAX) && *start <= range.start && ends_within(&range.end, end)
    };
    locks.keys.iter().all(|lock| span.contains(&lock.key)) && locks.ranges.iter().all(covers)
}

/// Creates a command that takes an attempt's intents.
#[must_use]
pub fn prepare(prepare: Prepare) -> Command {
    at_txn_level(Action::Prepare(prepare), None)
}

/// Creates a command that commits an attempt. It has no program, so with a session the caller
/// supplies the digest, which must cover the principal.
#[must_use]
pub fn decide(decide: Decide, session: Option<CommandSession>) -> Command {
    at_txn_level(Action::Decide(decide), session)
}

/// Like [`decide`], for an attempt that has not prepared the shard of its anchor.
#[must_use]
pub fn prepare_and_decide(commit: PrepareAndDecide, session: Option<CommandSession>) -> Command {
    let action = Action::PrepareAndDecide(commit);
    Command { feature_level: STEPS_LEVEL, ..new_command(action, session) }
}

/// Creates a command with the effect of a [`resolve`] and several [`prepare`]s.
#[must_use]
pub fn steps(steps: TxnSteps) -> Command {
    Command { feature_level: STEPS_LEVEL, ..new_command(Action::Steps(steps), None) }
}

/// Returns the Prepares that an action consists of.
#[must_use]
pub fn prepares(action: &Action) -> &[Prepare] {
    match action {
        Action::Prepare(prepare) => std::slice::from_ref(prepare),
        Action::Steps(steps) => &steps.prepares,
        _ => &[],
    }
}

/// Creates a command that removes intents. Its entry must be stamped after every commit time in it.
#[must_use]
pub fn resolve(resolve: Resolve) -> Command {
    // Such a write proves the cluster version, even if this node's map is stale.
    let recreates = resolve.resolutions.iter().flat_map(|it| &it.writes).any(|it| it.recreates);
    let feature_level = if recreates { SUCCESSION_LEVEL } else { TXN_LEVEL };
    Command { feature_level, ..new_command(Action::Resolve(resolve), None) }
}

/// Creates a command that changes leases. `clock_ms` sets and fires their deadlines.
#[must_use]
pub fn lease(change: LeaseChange, clock_ms: u64) -> Command {
    let feature_level = level_of_lease(&change);
    Command { feature_level, clock_ms, ..new_command(Action::Lease(change), None) }
}

pub(crate) fn level_of_lease(change: &LeaseChange) -> u32 {
    if change.extend.is_empty() { TXN_LEVEL } else { LEASE_EXTENSION_LEVEL }
}

/// Creates a command for background work. It deletes only keys that are due at `clock_ms`.
#[must_use]
pub fn tick(tick: Tick, clock_ms: u64) -> Command {
    let feature_level = level_of_tick(&tick);
    Command { feature_level, clock_ms, ..new_command(Action::Tick(tick), None) }
}

pub(crate) fn level_of_tick(tick: &Tick) -> u32 {
    if tick.settings.as_ref().is_some_and(|settings| settings.first_revision != 0) {
        return COUNTER_LEVEL;
    }
    if tick.trim.as_ref().is_some_and(|trim| trim.keep_after != 0) {
        return GAP_LEVEL;
    }
    if tick.is_separated || !tick.separate.is_empty() { VALUES_LEVEL } else { TXN_LEVEL }
}

/// Creates a command that imports rows.
#[must_use]
pub fn import(batch: ImportBatch) -> Command {
    Command { feature_level: batch.feature_level(), ..new_command(Action::Import(batch), None) }
}

/// Returns what must be free of intents for an import.
#[must_use]
pub fn import_locks(batch: &ImportBatch) -> LockSet {
    let lock =
        |row: &ImportRow| KeyLock { key: row.key.clone(), exclusive: true, with_value: false };
    let all = (batch.clear || batch.clear_leased_keys)
        .then(|| RangeLock { deletes: true, ..RangeLock::default() });
    LockSet { keys: batch.rows.iter().map(lock).collect(), ranges: all.into_iter().collect() }
}

/// Creates a command for a CRDT shard.
#[must_use]
pub fn crdt(command: &quorate_crdt::Command) -> Command {
    Command { feature_level: CRDT_LEVEL, ..new_command(Action::Crdt(command.to_proto()), None) }
}

/// Creates a command for the shard of an etcd keyspace.
#[must_use]
pub fn etcd(command: EtcdCommand) -> Command {
    Command { feature_level: level_of_etcd(&command), ..new_command(Action::Etcd(command), None) }
}

/// Returns the lowest feature level that can apply a command of the etcd API.
pub(crate) fn level_of_etcd(command: &EtcdCommand) -> u32 {
    match command.action {
        Some(EtcdAction::SkipRevision(_)) => SKIP_REVISION_LEVEL,
        _ => ETCD_LEVEL,
    }
}

/// Returns whether the command has a TTL, so that the proposer must set `clock_ms`.
#[must_use]
pub fn needs_clock(command: &Command) -> bool {
    match &command.action {
        Some(Action::Import(batch)) => !batch.leases.is_empty(),
        Some(Action::Write(write)) => has_ttl(write),
        Some(Action::Txn(txn)) => txn.program.as_ref().is_some_and(Program::has_ttl),
        Some(Action::Lease(it)) => {
            !(it.grant.is_empty() && it.renew.is_empty() && it.extend.is_empty())
        }
        _ => false,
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
    let has_runs = !map.runs().is_empty();
    let change = ChangeMap { expected_epoch, map: Some(map), changes: Vec::new() };
    let mut command = new_command(Action::ChangeMap(change), None);
    if has_runs {
        command.feature_level = MARK_LEVEL;
    }
    command.encode_to_vec().into()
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
        Some(Change::Policy(policy)) if !policy.runs.is_empty() => return MARK_LEVEL,
        Some(Change::Policy(it)) if !it.revision_floors.is_empty() => return SUCCESSION_LEVEL,
        Some(Change::Policy(policy)) if policy.accepted_time_ms != 0 => return TXN_LEVEL,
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
    match &mut command.action {
        Some(Action::Write(write)) => {
            let digest = content_digest(&write.operations, Some(principal));
            write.content_digest = Bytes::copy_from_slice(&digest);
        }
        Some(Action::Txn(RunProgram {
            keyspace,
            program: Some(it),
            fence,
            content_digest,
            ..
        })) => {
            *content_digest = program::digest(*keyspace, it, fence.as_ref(), Some(principal));
        }
        _ => {}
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

/// Selects the newest rules for a command that all nodes at `cluster_version` can apply.
pub fn upgrade_to(command: &mut Command, cluster_version: u32) {
    let is_program = matches!(command.action, Some(Action::Txn(_) | Action::Decide(_)));
    if cluster_version >= REPEAT_LEVEL
        && command.session.as_ref().is_some_and(|it| it.keyed || is_program)
    {
        command.feature_level = command.feature_level.max(REPEAT_LEVEL);
    }
    let is_large = |value: &Bytes| value.len() > INLINE_BYTES_MAX;
    let stores_large = |operation: &CommandOperation| {
        operation.key_action().and_then(KeyAction::value).is_some_and(is_large)
    };
    let level = match &command.action {
        Some(Action::Write(write)) if write.operations.iter().any(stores_large) => VALUES_LEVEL,
        Some(Action::Import(it)) if it.rows.iter().any(|row| is_large(&row.value)) => VALUES_LEVEL,
        Some(Action::Txn(_) | Action::Decide(_) | Action::Resolve(_) | Action::Etcd(_)) => {
            SUCCESSION_LEVEL
        }
        Some(Action::Tick(tick)) if tick.settings.is_some() => SUCCESSION_LEVEL,
        Some(Action::Lease(_)) if cluster_version >= LEASE_ROW_LEVEL => LEASE_ROW_LEVEL,
        Some(Action::Lease(_)) => LEASE_TIMER_LEVEL,
        _ => return,
    };
    if level <= cluster_version {
        command.feature_level = command.feature_level.max(level);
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
        let detail = format!("its format level is {level}, expected 1 to {known}");
        return Err(ApplyError::unknown(index, detail));
    }
    Ok(command)
}

fn at_txn_level(action: Action, session: Option<CommandSession>) -> Command {
    let command = new_command(action, session);
    Command { feature_level: command.feature_level.max(TXN_LEVEL), ..command }
}

fn new_command(action: Action, session: Option<CommandSession>) -> Command {
    Command {
        version: COMMAND_VERSION,
        feature_level: match &session {
            Some(session) if session.keyed => IDEMPOTENCY_LEVEL,
            Some(_) => DIGEST_LEVEL,
            None => BASE_LEVEL,
        },
        shard: 0,
        shard_epoch: 0,
        session,
        principal: Bytes::new(),
        clock_ms: 0,
        action: Some(action),
    }
}
