//! Everything in the write path that depends on the kind of an operation: its checks, and its
//! representation in a Batch.

use std::time::Duration;

use quorate_proto::duration::ttl_ms;
use quorate_proto::raft::v1::command_operation::Kind;
use quorate_proto::raft::v1::{CheckKey, CommandOperation, DeleteKey, ExpireKey, GetKey};
use quorate_proto::v1::batch_operation::Action;
use quorate_proto::v1::{
    BatchOperation, CheckAction, DeleteAction, ExpireAction, Failure, GetAction, IncrementAction,
    PutAction, Reason,
};

use crate::node_context::duration;
use crate::validate::{RequestRules, check_value, invalid};

/// Converts the operations of a Batch request. Also returns the error of the first invalid TTL.
#[must_use]
pub fn from_batch_operations(
    operations: Vec<BatchOperation>,
) -> (Vec<CommandOperation>, Option<Box<Failure>>) {
    let mut invalid = None;
    let converted = operations.into_iter().enumerate().map(|(at, operation)| {
        let ttl_ms = ttl_ms(operation.ttl).unwrap_or_else(|failure| {
            let field = format!("operations[{at}].ttl");
            invalid.get_or_insert_with(|| Box::new(Failure { field, ..failure }));
            0
        });
        from_batch_operation(operation, ttl_ms)
    });
    (converted.collect(), invalid)
}

fn from_batch_operation(operation: BatchOperation, ttl_ms: u64) -> CommandOperation {
    let BatchOperation { key, condition, return_previous, action, keep_ttl, ttl: _, lease_id: _ } =
        operation;
    let kind = action.map(|action| match action {
        Action::Put(put) => Kind::Put(put.value),
        Action::Delete(_) => Kind::Delete(DeleteKey {}),
        Action::Increment(increment) => Kind::Increment(increment.delta),
        Action::Expire(_) => Kind::Expire(ExpireKey {}),
        Action::Check(_) => Kind::Check(CheckKey {}),
        Action::Get(_) => Kind::Get(GetKey {}),
    });
    // A get always returns the value, and equivalent writes must have the same content digest.
    let return_previous = return_previous && !matches!(kind, Some(Kind::Get(_)));
    CommandOperation { keyspace: 0, key, condition, return_previous, kind, ttl_ms, keep_ttl }
}

/// The inverse of [`from_batch_operation`].
pub(super) fn to_batch_operation(operation: CommandOperation, lease_id: u64) -> BatchOperation {
    let CommandOperation { keyspace: _, key, condition, return_previous, kind, ttl_ms, keep_ttl } =
        operation;
    let action = kind.and_then(|kind| match kind {
        Kind::Put(value) => Some(Action::Put(PutAction { value })),
        Kind::Delete(_) => Some(Action::Delete(DeleteAction {})),
        Kind::Increment(delta) => Some(Action::Increment(IncrementAction { delta })),
        Kind::Expire(_) => Some(Action::Expire(ExpireAction {})),
        Kind::Check(_) => Some(Action::Check(CheckAction {})),
        Kind::Get(_) => Some(Action::Get(GetAction {})),
        Kind::Append(_) => None,
    });
    let ttl = to_ttl(ttl_ms);
    BatchOperation { key, condition, return_previous, action, ttl, keep_ttl, lease_id }
}

/// Converts an operation's TTL to its form in a request.
pub(super) fn to_ttl(ttl_ms: u64) -> Option<prost_types::Duration> {
    (ttl_ms != 0).then(|| duration(Duration::from_millis(ttl_ms)))
}

/// Whether the operation's result can contain a value.
pub(super) fn returns_value(operation: &CommandOperation) -> bool {
    operation.return_previous || operation.returns_value()
}

/// Validates the arguments of an operation. `position` is its index if it came in a Batch.
pub(super) fn check_kind(
    operation: &CommandOperation,
    position: Option<usize>,
    rules: &RequestRules,
) -> Result<(), Failure> {
    let at = position.unwrap_or_default();
    let field = |name: &str| format!("operations[{at}].{name}");
    match &operation.kind {
        Some(Kind::Put(value)) if position.is_none() => check_value("value", value, rules),
        Some(Kind::Put(value)) => check_value(&field("put.value"), value, rules),
        Some(Kind::Append(value)) => check_value("value", value, rules),
        Some(_) if operation.ttl_ms != 0 && !operation.writes_record() => {
            let message = "only a put, an increment or an expire can have a TTL";
            Err(invalid(Reason::BadRequest, &field("ttl"), message))
        }
        Some(_) if operation.keep_ttl && !operation.writes_record() => {
            let message = "only a put, an increment or an expire can keep a TTL";
            Err(invalid(Reason::BadRequest, &field("keep_ttl"), message))
        }
        Some(Kind::Check(_)) if operation.condition.is_none() => {
            let message = "a check operation requires a condition";
            Err(invalid(Reason::BadCondition, &field("condition"), message))
        }
        Some(
            Kind::Delete(_) | Kind::Increment(_) | Kind::Expire(_) | Kind::Check(_) | Kind::Get(_),
        ) => Ok(()),
        None => {
            let actions = "put, delete, increment, expire, check or get";
            let message = format!("operations[{at}] must set one of {actions}");
            Err(invalid(Reason::BadRequest, &field("action"), message))
        }
    }
}
