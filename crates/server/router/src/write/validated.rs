//! Validation of a write command, and its encoding for the log.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::grant::ShownKey;
use quorate_proto::hash::hash_tag;
use quorate_proto::keyspace::DEFAULT_KEYSPACE_ID;
use quorate_proto::lane::Lane;
use quorate_proto::limits::{BATCH_OPERATIONS_MAX, REQUEST_BYTES_MAX};
use quorate_proto::method::Method;
use quorate_proto::raft::v1::command::Action;
use quorate_proto::raft::v1::command_operation::Kind;
use quorate_proto::raft::v1::{Command, CommandOperation, CommandSession, LockSet};
use quorate_proto::v1::{
    AckLevel, BatchOperation, ClusterMap, Failure, KeyspaceSettings, MapKeyspace, MapShard,
    Partitioner, Program, Reason, WriteSession,
};
use quorate_proto::version::{
    AUTH_LEVEL, EXPIRE_LEVEL, IDEMPOTENCY_LEVEL, KEYSPACE_LEVEL, REVISION_LIST_LEVEL,
};
use quorate_raft::GroupId;
use quorate_state_machine::program::{Guards, lock_set};
use quorate_state_machine::{ClientTag, KeyedWrite, Map, SessionId, WriteKey, command};
use quorate_storage::{RowKey, RowKind};
use tokio::time::Instant;

use super::command::{WriteAction, WriteCommand, WriteOptions};
use super::destination::Destination;
use super::operation::{check_kind, to_batch_operation};
use crate::context::RequestContext;
use crate::keyspace::{self, Resolved};
use crate::node_context::NodeContext;
use crate::routing;
use crate::validate::{
    RequestRules, check_cluster_version, check_condition, check_key, check_keys_once,
    check_sequence, check_session, check_session_id, invalid, over_limit,
};

/// A command that the state machine will not reject as malformed.
#[derive(Clone, Debug)]
pub struct ValidatedWrite {
    /// The log entry's payload. Shard and epoch are 0 until it is encoded.
    pub(super) command: Command,
    /// The routing key.
    pub(super) key: Bytes,
    pub(super) options: WriteOptions,
    pub(super) destination: Destination,
    /// The shard of the current attempt; 0 until it is routed.
    pub(super) shard: GroupId,
    /// When it was last blocked by an intent, in milliseconds since its arrival.
    blocked_ms: Option<u32>,
}

impl ValidatedWrite {
    /// Validates a command. Whether its keys share a shard depends on the map, and is checked by
    /// [`Self::check_one_shard`].
    ///
    /// # Errors
    /// An INVALID_ARGUMENT reason or SESSIONS_FULL, naming the field and any exceeded limit.
    pub fn new(
        write: WriteCommand,
        destination: Destination,
        rules: &RequestRules,
    ) -> Result<Self, Failure> {
        let WriteCommand { action, options, invalid, .. } = write;
        if let Some(failure) = invalid {
            return Err(*failure);
        }
        check_ack(options.ack)?;
        let (keyspace, lane) = (destination.keyspace_id(), destination.lane);
        let (key, command) = match action {
            WriteAction::Operations(mut operations) => {
                let session = match &mut operations[..] {
                    [only] if options.method != Method::Batch => {
                        check_single(only, keyspace, &options, rules)
                    }
                    all => check_batch(all, keyspace, &options, rules),
                }?;
                (operations[0].key.clone(), command::write(operations, session))
            }
            WriteAction::Append { value, ttl_ms, .. } => {
                let (key, kind) = (lane.map(Lane::tail).unwrap_or_default(), Kind::Append(value));
                let mut append =
                    CommandOperation { key, kind: Some(kind), ttl_ms, ..Default::default() };
                let session = check_single(&mut append, keyspace, &options, rules)?;
                (append.key.clone(), command::write(vec![append], session))
            }
            WriteAction::Cancel(key) => {
                // The lane follows from the session, whichever tail the caller named.
                let key = lane.map_or(key, Lane::tail);
                check_key("key", &key)?;
                (key, command::cancel(check_cancel(keyspace, &options, rules)?))
            }
        };
        Ok(Self::unrouted(command, key, options, destination))
    }

    pub(super) fn unrouted(
        command: Command,
        key: Bytes,
        options: WriteOptions,
        destination: Destination,
    ) -> Self {
        Self { command, key, options, destination, shard: GroupId::default(), blocked_ms: None }
    }

    /// The acknowledgement level that the caller requested.
    pub(super) fn ack(&self) -> AckLevel {
        AckLevel::try_from(self.options.ack).unwrap_or_default()
    }

    /// Records that an intent has blocked the write until now.
    pub(crate) fn mark_blocked(&mut self, context: &RequestContext) {
        self.blocked_ms = Some(context.started.elapsed().as_millis() as u32);
    }

    pub(super) fn was_blocked(&self) -> bool {
        self.blocked_ms.is_some()
    }

    /// When to stop looking for a leader. The time spent waiting for intents does not count.
    pub(super) fn leader_deadline(
        &self,
        node_ctx: &NodeContext,
        context: &RequestContext,
    ) -> Instant {
        let blocked = Duration::from_millis(self.blocked_ms.unwrap_or(0).into());
        routing::leader_deadline(node_ctx, context, context.started + blocked)
    }

    /// The routing key.
    pub fn key(&self) -> &[u8] {
        &self.key
    }

    /// Identifies the write by session and sequence, or by idempotency key and content. `None`
    /// without either, and for a Cancel.
    pub(super) fn write_key(&self) -> Option<WriteKey> {
        if let Some(keyed) = self.keyed() {
            return Some(keyed.write_key());
        }
        let session = self.command.session.as_ref()?;
        let is_write = matches!(self.command.action, Some(Action::Write(_) | Action::Txn(_)));
        let id = SessionId::from_slice(&session.id).filter(|_| is_write)?;
        Some(id.write_key(session.sequence))
    }

    /// The key of the row that caches the response.
    pub(super) fn response_key(&self) -> Option<RowKey> {
        match self.keyed() {
            Some(keyed) => Some(keyed.row_key()),
            None => Some(RowKey::new(RowKind::Session, 0, &self.write_key()?)),
        }
    }

    /// The identity of the write, if it has an idempotency key.
    pub(super) fn keyed(&self) -> Option<KeyedWrite> {
        let session = self.command.session.as_ref().filter(|it| it.keyed)?;
        let content = match &self.command.action {
            Some(Action::Write(write)) => &write.content_digest,
            Some(Action::Txn(txn)) => &txn.content_digest,
            _ => return None,
        };
        KeyedWrite::new(&session.id, content, self.command.principal[..].try_into().ok())
    }

    pub(super) fn session_id(&self) -> Option<&[u8]> {
        Some(&self.command.session.as_ref().filter(|it| !it.keyed)?.id)
    }

    /// The tag of the client that opened the session, if there is a session.
    pub(super) fn client(&self) -> Option<ClientTag> {
        ClientTag::from_slice(&self.command.session.as_ref()?.client)
    }

    /// Binds the command to an authenticated principal.
    pub(super) fn set_principal(&mut self, principal: &command::PrincipalTag) {
        command::set_principal(&mut self.command, principal);
    }

    /// The program, if this is a transaction or has a lease or fence.
    pub(super) fn program(&self) -> Option<&Program> {
        match &self.command.action {
            Some(Action::Txn(txn)) => txn.program.as_ref(),
            _ => None,
        }
    }

    /// Whether it can add to the stored data.
    pub(super) fn stores_value(&self) -> bool {
        self.operations().iter().any(CommandOperation::stores_value)
            || self.program().is_some_and(Program::stores_value)
    }

    fn needs_expire(&self) -> bool {
        self.operations().iter().any(CommandOperation::needs_expire)
            || self.program().is_some_and(Program::needs_expire)
    }

    /// Whether it may use the disk reserve.
    pub(super) fn may_use_reserve(&self) -> bool {
        self.options.frees_space() || self.program().is_some_and(|it| !it.needs_space())
    }

    /// Whether every voter must confirm it. A Cancel and a read-only transaction must work while a
    /// voter is down.
    pub(crate) fn needs_all_voters(&self, settings: &KeyspaceSettings) -> bool {
        [self.ack(), settings.ack()].contains(&AckLevel::All)
            && self.program().map_or(!self.operations().is_empty(), |it| !it.is_read_only())
    }

    /// The operations; empty for a Cancel and for a transaction.
    pub fn operations(&self) -> &[CommandOperation] {
        match &self.command.action {
            Some(Action::Write(write)) => &write.operations,
            _ => self.options.guards.as_ref().map_or(&[], |guards| &guards.operations),
        }
    }

    /// The operations as a Batch has them, with their leases.
    pub(super) fn batch_operations(&self) -> Vec<BatchOperation> {
        let lease_of = |at| self.options.guards.as_ref().map_or(0, |guards| guards.lease_of(at));
        let operations = self.operations().iter().cloned().enumerate();
        operations.map(|(at, operation)| to_batch_operation(operation, lease_of(at))).collect()
    }

    /// The fence and the ended leases of the program.
    pub(crate) fn program_guards(&self) -> Guards {
        let Some(Action::Txn(txn)) = &self.command.action else { return Guards::default() };
        Guards { fence: txn.fence.clone(), ended_leases: txn.ended_leases.clone() }
    }

    /// What the program touches, including its lock.
    pub(super) fn lock_set(&self) -> Option<LockSet> {
        let Some(Action::Txn(txn)) = &self.command.action else { return None };
        Some(lock_set(txn.program.as_ref()?, txn.fence.as_ref()))
    }

    /// Returns the keyspace for one attempt, from a map in which every key has a shard that serves
    /// it. That is the entry which the write already has, unless the map has changed.
    pub(super) async fn current_keyspace(
        &self,
        node_ctx: &Arc<NodeContext>,
        context: &RequestContext,
    ) -> Result<Resolved, Failure> {
        let query = |map: &Arc<Map>| {
            let keyspace = self.destination.keyspace_in(map)?;
            if keyspace.id != DEFAULT_KEYSPACE_ID {
                self.check_owners(map.proto(), keyspace.id)?;
            }
            Ok(keyspace)
        };
        keyspace::with_current_map(node_ctx, context, query).await
    }

    fn check_owners(&self, map: &ClusterMap, id: u32) -> Result<(), Failure> {
        if self.options.method != Method::Batch {
            return keyspace::owner(map, id, &self.key).map(drop);
        }
        let keys = self.operations().iter().map(|operation| &operation.key);
        keyspace::check_owners(map, id, keys, |at| format!("operations[{at}].key"))
    }

    /// Checks that `owner`, the shard of the first key, also owns the others.
    ///
    /// # Errors
    /// CROSS_SHARD, with advice for the keyspace's partitioner.
    pub fn check_one_shard(&self, map: &ClusterMap, owner: &MapShard) -> Result<(), Failure> {
        for (at, CommandOperation { key, .. }) in self.operations().iter().enumerate().skip(1) {
            let other = map.shard_in(owner.keyspace, key).map_or(0, |other| other.id);
            if other != owner.id {
                let partitioner = map.keyspace(owner.keyspace).map(MapKeyspace::partitioner);
                let message = format!(
                    "the key {} is in shard {} and the key {} in shard {other}; a Batch stays in \
                     one shard. {}",
                    ShownKey(&self.key),
                    owner.id,
                    ShownKey(key),
                    colocation_advice(partitioner.unwrap_or_default(), &self.key, key),
                );
                return Err(invalid(Reason::CrossShard, &format!("operations[{at}].key"), message));
            }
        }
        Ok(())
    }

    /// Rejects a command that some node of the cluster could not apply, or decode if forwarded.
    /// Commands up to [`AUTH_LEVEL`] are exempt: [`Self::encode`] downgrades them where necessary.
    pub(super) fn check_version(&self, cluster_version: u32) -> Result<(), Failure> {
        // An older leader would ignore the level, and acknowledge at a quorum.
        if self.ack() == AckLevel::All {
            check_cluster_version("ack level all", KEYSPACE_LEVEL, cluster_version)?;
        }
        if self.keyed().is_some() {
            check_cluster_version("an idempotency key", IDEMPOTENCY_LEVEL, cluster_version)?;
        }
        if self.command.feature_level > cluster_version
            && self.command.action.as_ref().is_some_and(command::lists_revisions)
        {
            let what = "a condition with a list of revisions, such as that the key is present,";
            check_cluster_version(what, REVISION_LIST_LEVEL, cluster_version)?;
        }
        if self.command.feature_level > cluster_version && self.needs_expire() {
            check_cluster_version("expire or keep_ttl", EXPIRE_LEVEL, cluster_version)?;
        }
        match self.command.feature_level {
            ..=AUTH_LEVEL => Ok(()),
            level if command::needs_clock(&self.command) => {
                check_cluster_version("a TTL", level, cluster_version)
            }
            level => check_cluster_version("the write", level, cluster_version),
        }
    }

    /// Encodes the log entry's payload for a shard and epoch, at a feature level that every node of
    /// a cluster of this version can apply.
    pub fn encode(&mut self, shard: GroupId, shard_epoch: u64, cluster_version: u32) -> Bytes {
        command::downgrade_to(&mut self.command, cluster_version);
        command::upgrade_to(&mut self.command, cluster_version);
        command::encode(&mut self.command, shard.0, shard_epoch)
    }
}

pub(super) fn check_ack(ack: i32) -> Result<(), Failure> {
    AckLevel::try_from(ack).map(drop).map_err(|_| {
        let message = format!("ack level {ack} is unknown; use leader, quorum or all");
        invalid(Reason::BadRequest, "ack", message)
    })
}

fn check_single(
    operation: &mut CommandOperation,
    keyspace: u32,
    options: &WriteOptions,
    rules: &RequestRules,
) -> Result<Option<CommandSession>, Failure> {
    check_kind(operation, None, rules)?;
    check_key("key", &operation.key)?;
    if let Some(condition) = &operation.condition {
        let field = if options.method == Method::CompareAndSet { "expect" } else { "condition" };
        check_condition(field, condition, rules)?;
    }
    operation.keyspace = keyspace;
    options.session.as_ref().map(|session| check_session(session, keyspace, rules)).transpose()
}

fn check_batch(
    operations: &mut [CommandOperation],
    keyspace: u32,
    options: &WriteOptions,
    rules: &RequestRules,
) -> Result<Option<CommandSession>, Failure> {
    let count = operations.len();
    let bytes = options.request_bytes.saturating_sub(keyspace::pin_bytes(options.route.as_ref()));
    if count == 0 {
        let message = "a Batch needs at least one operation";
        return Err(invalid(Reason::BadRequest, "operations", message));
    }
    if count > BATCH_OPERATIONS_MAX {
        let message =
            format!("the Batch has {count} operations; the limit is {BATCH_OPERATIONS_MAX}");
        return Err(over_limit(Reason::TooLarge, "operations", message, BATCH_OPERATIONS_MAX));
    }
    if bytes > REQUEST_BYTES_MAX {
        let message =
            format!("the Batch is {bytes} bytes long; the limit is {REQUEST_BYTES_MAX} bytes");
        return Err(over_limit(Reason::TooLarge, "operations", message, REQUEST_BYTES_MAX));
    }
    let session =
        options.session.as_ref().map(|it| check_session(it, keyspace, rules)).transpose()?;
    for (at, operation) in operations.iter_mut().enumerate() {
        check_key(&format!("operations[{at}].key"), &operation.key)?;
        if let Some(condition) = &operation.condition {
            check_condition(&format!("operations[{at}].condition"), condition, rules)?;
        }
        check_kind(operation, Some(at), rules)?;
        operation.keyspace = keyspace;
    }
    check_keys_once(operations)?;
    Ok(session)
}

fn check_cancel(
    keyspace: u32,
    options: &WriteOptions,
    rules: &RequestRules,
) -> Result<CommandSession, Failure> {
    let WriteSession { id, sequence, .. } = options.session.clone().unwrap_or_default();
    let (id, client) = check_session_id("session_id", &id, keyspace, rules)?;
    check_sequence("sequence", sequence)?;
    Ok(CommandSession { id, sequence, client, ..CommandSession::default() })
}

/// Explains how to keep two keys in one shard.
fn colocation_advice(partitioner: Partitioner, first: &[u8], other: &[u8]) -> String {
    let (first, other) = (ShownKey(hash_tag(first)), ShownKey(hash_tag(other)));
    let rule = match partitioner {
        Partitioner::Unspecified | Partitioner::Hash => &format!(
            "have the same hash tag, as in \"{{user1}}:name\" and \"{{user1}}:mail\" (now the \
             tags are {first} and {other})"
        ),
        Partitioner::Range => {
            r#"are equal up to their first "}", as in "user{1}:name" and "user{1}:mail""#
        }
        Partitioner::List => {
            r#"have the same listed value and hash tag, as in "de/{u1}:name" and "de/{u1}:mail""#
        }
        Partitioner::RoundRobin => {
            return "Appended keys are spread over the shards; send one request for each"
                .to_owned();
        }
    };
    format!(
        "Keys that belong together share a shard when they {rule}. A transaction can span shards"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_of_a_new_level_requires_that_cluster_version() {
        let check = |feature_level, cluster_version| {
            let command = Command { feature_level, ..Command::default() };
            let options = WriteCommand::batch(Vec::new()).options;
            let write = ValidatedWrite {
                command,
                key: Bytes::new(),
                options,
                destination: Destination::default(),
                shard: GroupId::default(),
                blocked_ms: None,
            };
            write.check_version(cluster_version).map_err(|failure| failure.reason())
        };
        assert_eq!([check(2, 1), check(4, 3), check(5, 5)], [Ok(()); 3]);
        assert_eq!(check(5, 4), Err(Reason::NotOffered));
    }
}
