//! The common form of all writes.
//!
//! A request is converted on arrival and validated only when it is proposed. Conversion cannot
//! fail, so that authorization and admission errors take precedence over validation errors, and an
//! invalid request is audited with its keys.

use bytes::Bytes;
use prost::Message;
use quorate_auth::{RequiredPermission, RequiredPermissions};
use quorate_proto::keyspace::is_default;
use quorate_proto::limits::BATCH_ANSWER_BYTES_MAX;
use quorate_proto::method::Method;
use quorate_proto::raft::v1::CommandOperation;
use quorate_proto::v1::{AckLevel, Failure, Grant, Right, RouteHint, WriteSession};

use super::guards::WriteGuards;
use super::operation::returns_value;
use crate::keyspace::Resolved;
use crate::outcome::OutcomeScope;

/// A write to one shard, not yet validated.
#[derive(Clone, Debug)]
pub struct WriteCommand {
    /// What the write does.
    pub action: WriteAction,
    /// What accompanies the action.
    pub options: WriteOptions,
    /// An error that was found during conversion. Validation reports it before any other.
    pub invalid: Option<Box<Failure>>,
    /// The keyspace, if [`Self::locate`] has already resolved it.
    pub(super) located: Option<Resolved>,
}

/// The effect of a [`WriteCommand`].
#[derive(Clone, Debug)]
pub enum WriteAction {
    /// Applies all operations or none. Validation fills in their keyspace ids.
    Operations(Vec<CommandOperation>),
    /// Stores a value under a new key of a round-robin keyspace.
    Append {
        /// The value.
        value: Bytes,
        /// The time to live; 0 = none.
        ttl_ms: u64,
        /// Without a session, selects the lane. Set when the write is first routed.
        cursor: Option<u32>,
    },
    /// Settles the write of this key that has the command's session and sequence. The key of an
    /// append is empty, or the tail of its lane.
    Cancel(Bytes),
}

/// The parts of a [`WriteCommand`] that do not depend on its action.
#[derive(Clone, Debug)]
pub struct WriteOptions {
    /// The method that produced the command; `Batch` for the node's own writes. It selects the
    /// field names in errors and the request in which the command is forwarded.
    pub method: Method,
    /// The name of the keyspace.
    pub keyspace: String,
    /// The exactly-once session, as the client knows it.
    pub session: Option<WriteSession>,
    /// Where the caller believes the keys to be.
    pub route: Option<RouteHint>,
    /// The requested [`AckLevel`], as on the wire. It is not part of the logged command.
    pub ack: i32,
    /// A lower bound for the log time; 0 = none. It is not part of the logged command either.
    pub after: u64,
    /// The leases and the fence, if there are any. Those of a transaction are in its command.
    pub guards: Option<Box<WriteGuards>>,
    /// The features that every node on the way must support.
    pub required_features: Vec<u32>,
    /// The encoded size of the request.
    pub request_bytes: usize,
}

impl WriteOptions {
    /// The bytes that count towards the node's memory limits while the write is in flight.
    #[must_use]
    pub fn reserved_bytes(&self) -> u64 {
        if self.method == Method::Cancel { 0 } else { self.request_bytes as u64 }
    }

    /// Whether the write may use the disk reserve, because it frees space.
    pub(super) fn frees_space(&self) -> bool {
        matches!(self.method, Method::Delete | Method::Cancel)
    }
}

impl WriteCommand {
    /// Creates a command.
    #[must_use]
    pub fn new(action: WriteAction, options: WriteOptions) -> Self {
        Self { action, options, invalid: None, located: None }
    }

    /// Records an error that was found during conversion, in place of an earlier one.
    #[must_use]
    pub fn with_invalid(self, invalid: Option<Box<Failure>>) -> Self {
        Self { invalid: invalid.or(self.invalid), ..self }
    }

    /// Creates a command of the node itself, in the default keyspace and without a session.
    #[must_use]
    pub fn batch(operations: Vec<CommandOperation>) -> Self {
        let options = WriteOptions {
            method: Method::Batch,
            keyspace: String::new(),
            session: None,
            route: None,
            ack: AckLevel::Unspecified.into(),
            after: 0,
            guards: None,
            required_features: Vec::new(),
            request_bytes: operations.iter().map(Message::encoded_len).sum(),
        };
        Self::new(WriteAction::Operations(operations), options)
    }

    /// The first key, which selects the shard. Appends and invalid commands have none.
    pub(super) fn routing_key(&self) -> Option<&Bytes> {
        match &self.action {
            WriteAction::Operations(operations) => Some(&operations.first()?.key),
            WriteAction::Append { .. } => None,
            WriteAction::Cancel(key) => Some(key),
        }
    }

    /// What the outcome of a failure refers to.
    #[must_use]
    pub fn outcome_scope(&self) -> OutcomeScope {
        if self.options.session.is_some() { OutcomeScope::Attempt } else { OutcomeScope::Write }
    }

    /// An upper bound on the value bytes that the operations return.
    #[must_use]
    pub fn response_bytes_max(&self, value_bytes_max: usize) -> usize {
        match &self.action {
            WriteAction::Operations(operations) if operations.iter().any(returns_value) => {
                let is_batch = self.options.method == Method::Batch || operations.len() > 1;
                if is_batch { BATCH_ANSWER_BYTES_MAX } else { value_bytes_max }
            }
            _ => 0,
        }
    }
}

impl RequiredPermissions for WriteCommand {
    fn keyspace(&self) -> &str {
        &self.options.keyspace
    }

    fn for_each_permission(&self, each: &mut dyn FnMut(RequiredPermission<'_>)) {
        let name = &self.options.keyspace;
        let whole_keyspace =
            || RequiredPermission::Range(Grant::of(Right::Write).in_keyspace(name));
        match &self.action {
            WriteAction::Operations(operations) => {
                operations.iter().for_each(|it| it.for_each_permission(each));
            }
            // The caller does not choose the key of an append.
            WriteAction::Append { .. } => each(whole_keyspace()),
            WriteAction::Cancel(key) if key.is_empty() && !is_default(name) => {
                each(whole_keyspace());
            }
            // It reveals only the result of a write by the same principal.
            WriteAction::Cancel(key) => each(RequiredPermission::Anchor(key)),
        }
        if let Some(guards) = self.options.guards.as_ref().filter(|it| !it.lock.is_empty()) {
            each(RequiredPermission::Key(Right::Read, &guards.lock));
        }
    }
}
