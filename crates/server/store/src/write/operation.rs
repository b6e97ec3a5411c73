//! Everything in the write path that depends on the kind of an operation: its checks, and its
//! representation in a Batch.

use quorate_proto::raft::v1::command_operation::Kind;
use quorate_proto::raft::v1::{CheckKey, CommandOperation, DeleteKey, GetKey};
use quorate_proto::v1::batch_operation::Action;
use quorate_proto::v1::{
    BatchOperation, CheckAction, DeleteAction, Failure, GetAction, IncrementAction, PutAction,
    Reason,
};

use crate::validate::{RequestRules, check_value, invalid};

/// Converts an operation of a Batch request.
#[must_use]
pub fn from_batch_operation(operation: BatchOperation) -> CommandOperation {
    let BatchOperation { key, condition, return_previous, action } = operation;
    let kind = action.map(|action| match action {
        Action::Put(put) => Kind::Put(put.value),
        Action::Delete(_) => Kind::Delete(DeleteKey {}),
        Action::Increment(increment) => Kind::Increment(increment.delta),
        Action::Check(_) => Kind::Check(CheckKey {}),
        Action::Get(_) => Kind::Get(GetKey {}),
    });
    // A get always returns the value, and equivalent writes must have the same content digest.
    let return_previous = return_previous && !matches!(kind, Some(Kind::Get(_)));
    CommandOperation { keyspace: 0, key, condition, return_previous, kind }
}

/// The inverse of [`from_batch_operation`].
pub(super) fn to_batch_operation(operation: CommandOperation) -> BatchOperation {
    let CommandOperation { keyspace: _, key, condition, return_previous, kind } = operation;
    let action = kind.and_then(|kind| match kind {
        Kind::Put(value) => Some(Action::Put(PutAction { value })),
        Kind::Delete(_) => Some(Action::Delete(DeleteAction {})),
        Kind::Increment(delta) => Some(Action::Increment(IncrementAction { delta })),
        Kind::Check(_) => Some(Action::Check(CheckAction {})),
        Kind::Get(_) => Some(Action::Get(GetAction {})),
        Kind::Append(_) => None,
    });
    BatchOperation { key, condition, return_previous, action }
}

/// Whether the operation's result can contain a value.
pub(super) fn returns_value(operation: &CommandOperation) -> bool {
    operation.return_previous || matches!(operation.kind, Some(Kind::Get(_)))
}

/// Whether the operation can add to the stored data.
pub(super) fn stores_value(operation: &CommandOperation) -> bool {
    matches!(operation.kind, Some(Kind::Put(_) | Kind::Increment(_) | Kind::Append(_)))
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
        Some(Kind::Check(_)) if operation.condition.is_none() => {
            let message = "a check operation requires a condition";
            Err(invalid(Reason::BadCondition, &field("condition"), message))
        }
        Some(Kind::Delete(_) | Kind::Increment(_) | Kind::Check(_) | Kind::Get(_)) => Ok(()),
        None => {
            let message =
                format!("operations[{at}] must set one of put, delete, increment, check or get");
            Err(invalid(Reason::BadRequest, &field("action"), message))
        }
    }
}
