//! Validation of a write command, and its encoding for the log.

use bytes::Bytes;
use quorate_proto::grant::ShownKey;
use quorate_proto::hash::hash_tag;
use quorate_proto::limits::{BATCH_OPERATIONS_MAX, REQUEST_BYTES_MAX};
use quorate_proto::method::Method;
use quorate_proto::raft::v1::command::Action;
use quorate_proto::raft::v1::{Command, CommandOperation, CommandSession};
use quorate_proto::span::locate;
use quorate_proto::v1::{Failure, MapShard, Reason, WriteSession};
use quorate_proto::version::AUTH_LEVEL;
use quorate_state_machine::{ClientTag, SessionId, WriteKey, command};

use super::command::{WriteAction, WriteCommand, WriteOptions};
use super::operation::check_kind;
use crate::validate::{
    RequestRules, check_condition, check_key, check_keys_once, check_sequence, check_session,
    check_session_id, invalid, keyspace_id, over_limit,
};

/// A command that the state machine will not reject as malformed. It is not yet bound to a shard.
#[derive(Clone, Debug)]
pub struct ValidatedWrite {
    /// The log entry's payload. Shard and epoch are 0 until it is encoded.
    command: Command,
    /// The routing key.
    pub(super) key: Bytes,
    pub(super) options: WriteOptions,
}

impl ValidatedWrite {
    /// Validates a command. Whether its keys share a shard depends on the map, and is checked by
    /// [`Self::shard_in`].
    ///
    /// # Errors
    /// An INVALID_ARGUMENT reason or SESSIONS_FULL, naming the field and any exceeded limit.
    pub fn new(write: WriteCommand, rules: &RequestRules) -> Result<Self, Failure> {
        let WriteCommand { action, options, invalid } = write;
        if let Some(failure) = invalid {
            return Err(*failure);
        }
        let (key, command) = match action {
            WriteAction::Operations(mut operations) => {
                let session = match &mut operations[..] {
                    [only] if options.method != Method::Batch => {
                        check_single(only, &options, rules)
                    }
                    all => check_batch(all, &options, rules),
                }?;
                (operations[0].key.clone(), command::write(operations, session))
            }
            WriteAction::Cancel(key) => {
                check_key("key", &key)?;
                (key, command::cancel(check_cancel(&options, rules)?))
            }
        };
        Ok(Self { command, key, options })
    }

    /// The routing key.
    pub fn key(&self) -> &[u8] {
        &self.key
    }

    /// Identifies the write by session and sequence. `None` without a session, and for a Cancel.
    pub(super) fn write_key(&self) -> Option<WriteKey> {
        let session = self.command.session.as_ref()?;
        let is_write = matches!(self.command.action, Some(Action::Write(_)));
        let id = SessionId::from_slice(&session.id).filter(|_| is_write)?;
        Some(id.write_key(session.sequence))
    }

    /// The tag of the client that opened the session, if there is a session.
    pub(super) fn client(&self) -> Option<ClientTag> {
        ClientTag::from_slice(&self.command.session.as_ref()?.client)
    }

    /// Binds the command to an authenticated principal.
    pub(super) fn set_principal(&mut self, principal: &command::PrincipalTag) {
        command::set_principal(&mut self.command, principal);
    }

    /// Removes the session. Only a seeded bug calls this.
    pub(super) fn forget_session(&mut self) {
        self.command.session = None;
    }

    /// The operations; empty for a Cancel.
    pub fn operations(&self) -> &[CommandOperation] {
        match &self.command.action {
            Some(Action::Write(write)) => &write.operations,
            _ => &[],
        }
    }

    /// Finds the shard that owns all keys, among `shards` sorted by range. Returns `None` if they
    /// do not cover the first key, which cannot happen with a valid map.
    ///
    /// # Errors
    /// CROSS_SHARD if the keys are in different shards.
    pub fn shard_in<'m>(&self, shards: &'m [MapShard]) -> Result<Option<&'m MapShard>, Failure> {
        let owner_of = |key: &[u8]| locate(shards, key).map(|at| &shards[at]);
        let Some(shard) = owner_of(&self.key) else { return Ok(None) };
        for (at, operation) in self.operations().iter().enumerate().skip(1) {
            if !shard.span().contains(&operation.key) {
                let other = owner_of(&operation.key).map_or(0, |other| other.id);
                return Err(cross_shard((shard.id, &self.key), (other, &operation.key), at));
            }
        }
        Ok(Some(shard))
    }

    /// Rejects a command that some node of the cluster could not apply, or decode if forwarded.
    /// Commands up to [`AUTH_LEVEL`] are exempt: [`Self::encode`] downgrades them where necessary.
    pub(super) fn check_version(&self, cluster_version: u32) -> Result<(), Failure> {
        let level = self.command.feature_level;
        if level <= cluster_version.max(AUTH_LEVEL) {
            return Ok(());
        }
        let message = format!(
            "the write requires cluster version {level}, but the cluster has {cluster_version}; \
             upgrade every node"
        );
        Err(Failure::of(Reason::NotOffered, message))
    }

    /// Encodes the log entry's payload for a shard and epoch, at a feature level that every node of
    /// a cluster of this version can apply.
    pub fn encode(&mut self, shard: u64, shard_epoch: u64, cluster_version: u32) -> Bytes {
        command::downgrade_to(&mut self.command, cluster_version);
        command::encode(&mut self.command, shard, shard_epoch)
    }
}

fn check_single(
    operation: &mut CommandOperation,
    options: &WriteOptions,
    rules: &RequestRules,
) -> Result<Option<CommandSession>, Failure> {
    check_kind(operation, None, rules)?;
    check_key("key", &operation.key)?;
    if let Some(condition) = &operation.condition {
        let field = if options.method == Method::CompareAndSet { "expect" } else { "condition" };
        check_condition(field, condition, rules)?;
    }
    operation.keyspace = keyspace_id(&options.keyspace)?;
    options.session.as_ref().map(|session| check_session(session, rules)).transpose()
}

fn check_batch(
    operations: &mut [CommandOperation],
    options: &WriteOptions,
    rules: &RequestRules,
) -> Result<Option<CommandSession>, Failure> {
    let (count, bytes) = (operations.len(), options.request_bytes);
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
    let keyspace = keyspace_id(&options.keyspace)?;
    let session = options.session.as_ref().map(|it| check_session(it, rules)).transpose()?;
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

fn check_cancel(options: &WriteOptions, rules: &RequestRules) -> Result<CommandSession, Failure> {
    keyspace_id(&options.keyspace)?;
    let WriteSession { id, sequence, .. } = options.session.clone().unwrap_or_default();
    let (id, client) = check_session_id("session_id", &id, rules)?;
    check_sequence("sequence", sequence)?;
    Ok(CommandSession { id, sequence, answered_below: 0, last: false, client })
}

fn cross_shard(first: (u64, &Bytes), other: (u64, &Bytes), at: usize) -> Failure {
    let message = format!(
        "the key {} is in shard {} and the key {} in shard {}; a Batch stays in one shard. Keys \
         that belong together share a shard when they have the same hash tag, as in \
         \"{{user1}}:name\" and \"{{user1}}:mail\" (now the tags are {} and {})",
        ShownKey(first.1),
        first.0,
        ShownKey(other.1),
        other.0,
        ShownKey(hash_tag(first.1)),
        ShownKey(hash_tag(other.1)),
    );
    invalid(Reason::CrossShard, &format!("operations[{at}].key"), message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_of_a_new_level_requires_that_cluster_version() {
        let check = |feature_level, cluster_version| {
            let command = Command { feature_level, ..Command::default() };
            let options = WriteCommand::batch(Vec::new()).options;
            let write = ValidatedWrite { command, key: Bytes::new(), options };
            write.check_version(cluster_version).map_err(|failure| failure.reason())
        };
        assert_eq!([check(2, 1), check(4, 3), check(5, 5)], [Ok(()); 3]);
        assert_eq!(check(5, 4), Err(Reason::NotOffered));
    }
}
