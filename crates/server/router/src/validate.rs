//! Validation of keys, values, conditions and sessions. An error names the field, the
//! limit, and the setting that changes the limit.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_config::Key;
use quorate_proto::{
    content::idempotency_digest,
    failure::IDEMPOTENCY_KEY_FIELD,
    grant::ShownKey,
    keyspace::DEFAULT_KEYSPACE_ID,
    limits::{
        CONDITION_REVISIONS_MAX, IDEMPOTENCY_KEY_BYTES_MAX, KEY_BYTES_MAX, SESSION_UNANSWERED_MAX,
        SESSION_WIRE_BYTES,
    },
    raft::v1::{CommandOperation, CommandSession},
    v1::{BatchOperation, Condition, Failure, Reason, WriteSession, condition::Expect},
};
use quorate_state_machine::SessionKey;

use crate::outcome::retry_after;

/// The setting that limits the size of a value.
const VALUE_KEY: Key = Key::MaxValueSize;

/// The settings against which requests are validated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestRules {
    /// The maximum size of a value, in bytes.
    pub value_bytes_max: usize,
    /// The key that authenticates this cluster's session ids.
    pub session_key: SessionKey,
}

/// Creates the failure for an invalid field, such as `operations[3].key`.
pub fn invalid(reason: Reason, field: &str, message: impl Into<String>) -> Failure {
    Failure { field: field.to_owned(), ..Failure::of(reason, message) }
}

/// Creates the failure for a field that exceeds a limit.
pub fn over_limit(reason: Reason, field: &str, message: String, limit: usize) -> Failure {
    Failure { limit: limit as u64, ..invalid(reason, field, message) }
}

/// Checks that a key is 1 byte to 4 KiB long.
pub fn check_key(field: &str, key: &[u8]) -> Result<(), Failure> {
    if key.is_empty() {
        return Err(invalid(
            Reason::BadKey,
            field,
            format!("{field} is empty; a key has at least one byte"),
        ));
    }
    if key.len() > KEY_BYTES_MAX {
        let message =
            format!("{field} is {} bytes long; the limit is {KEY_BYTES_MAX} bytes", key.len());
        return Err(over_limit(Reason::BadKey, field, message, KEY_BYTES_MAX));
    }
    Ok(())
}

/// Checks that every node of the cluster has the feature level that `what` requires.
pub fn check_cluster_version(what: &str, level: u32, version: u32) -> Result<(), Failure> {
    if level <= version {
        return Ok(());
    }
    let message = format!(
        "{what} requires cluster version {level}, but the cluster has {version}; upgrade every \
         node, and run none with --hold-cluster-version"
    );
    Err(Failure::of(Reason::NotOffered, message))
}

/// Checks a value against the size limit.
pub fn check_value(field: &str, value: &[u8], rules: &RequestRules) -> Result<(), Failure> {
    too_long(Reason::BadValue, field, value, rules)
}

fn too_long(
    reason: Reason,
    field: &str,
    value: &[u8],
    rules: &RequestRules,
) -> Result<(), Failure> {
    let limit = rules.value_bytes_max;
    if value.len() <= limit {
        return Ok(());
    }
    let message = format!(
        "{field} is {} bytes long; the limit is {limit} bytes, set by {VALUE_KEY}",
        value.len()
    );
    Err(Failure {
        config_key: VALUE_KEY.name().to_owned(),
        ..over_limit(reason, field, message, limit)
    })
}

pub(crate) fn check_condition(
    field: &str,
    condition: &Condition,
    rules: &RequestRules,
) -> Result<(), Failure> {
    let bad = |message: String| Err(invalid(Reason::BadCondition, field, message));
    match &condition.expect {
        None => {
            bad(format!("{field} must set one of absent, revision, value or a list of revisions"))
        }
        Some(Expect::Absent(false)) => {
            bad(format!("{field}.absent is false; for a present key, use revision_not_in with 0"))
        }
        Some(Expect::Absent(true) | Expect::Revision(_)) => Ok(()),
        Some(Expect::RevisionIn(list) | Expect::RevisionNotIn(list)) => {
            let (count, limit) = (list.revisions.len(), CONDITION_REVISIONS_MAX);
            if count <= limit {
                return Ok(());
            }
            let message = format!("{field} lists {count} revisions; the limit is {limit}");
            Err(over_limit(Reason::BadCondition, field, message, limit))
        }
        Some(Expect::Value(value)) => {
            too_long(Reason::BadCondition, &format!("{field}.value"), value, rules)
        }
    }
}

/// Checks that an operation can have its lease, if it names one.
pub(crate) fn check_lease(operation: &BatchOperation) -> Result<(), Failure> {
    let message = if operation.lease_id == 0 {
        return Ok(());
    } else if operation.ttl.is_some() {
        "lease_id excludes ttl; the key expires with its lease"
    } else if operation.keep_ttl {
        "lease_id excludes keep_ttl; the key expires with its lease"
    } else if !operation.stores_value() {
        "lease_id is only for a put or an increment"
    } else {
        return Ok(());
    };
    Err(invalid(Reason::BadRequest, "lease_id", message))
}

/// Extends the path of a failure's field, with which its message also starts. Valid requests thus
/// format no paths.
pub(crate) fn within(parent: &str, failure: Failure) -> Failure {
    let [field, message] = [&failure.field, &failure.message].map(|it| format!("{parent}.{it}"));
    Failure { field, message, ..failure }
}

pub(crate) fn check_session(
    session: &WriteSession,
    keyspace: u32,
    rules: &RequestRules,
) -> Result<CommandSession, Failure> {
    if !session.idempotency_key.is_empty() {
        return check_idempotency_key(session);
    }
    let (id, client) = check_session_id("session.id", &session.id, keyspace, rules)?;
    check_sequence("session.sequence", session.sequence)?;
    let WriteSession { sequence, answered_below, last, .. } = *session;
    let field = "session.answered_below";
    if answered_below > sequence {
        let message = format!(
            "session.answered_below is {answered_below}, above the sequence {sequence} \
             itself, which is not answered yet"
        );
        return Err(invalid(Reason::BadToken, field, message));
    }
    // The sequence itself also counts as unanswered.
    if sequence - answered_below.max(1) >= SESSION_UNANSWERED_MAX {
        let message = format!(
            "with sequence {sequence} more than {SESSION_UNANSWERED_MAX} writes of the session \
             would be unanswered, the limit: session.answered_below is {answered_below}"
        );
        let full =
            over_limit(Reason::SessionsFull, field, message, SESSION_UNANSWERED_MAX as usize);
        return Err(retry_after(full, 1_000));
    }
    Ok(CommandSession { id, sequence, answered_below, last, client, keyed: false })
}

fn check_idempotency_key(session: &WriteSession) -> Result<CommandSession, Failure> {
    let WriteSession { id, sequence, answered_below, last, idempotency_key: key } = session;
    if key.len() > IDEMPOTENCY_KEY_BYTES_MAX {
        let limit = IDEMPOTENCY_KEY_BYTES_MAX;
        let message =
            format!("the idempotency key is {} bytes long; the limit is {limit} bytes", key.len());
        return Err(over_limit(Reason::BadToken, IDEMPOTENCY_KEY_FIELD, message, limit));
    }
    if !id.is_empty() || *answered_below != 0 || *last {
        let message = "an idempotency key excludes a session's id, answered_below and last";
        return Err(invalid(Reason::BadToken, IDEMPOTENCY_KEY_FIELD, message));
    }
    let id = Bytes::copy_from_slice(&idempotency_digest(key, *sequence));
    Ok(CommandSession { id, keyed: true, ..CommandSession::default() })
}

/// Verifies a session id. Returns the id as shards store it, and the tag of its client.
pub(crate) fn check_session_id(
    field: &str,
    id: &Bytes,
    keyspace: u32,
    rules: &RequestRules,
) -> Result<(Bytes, Bytes), Failure> {
    if let Some((stored, client)) = rules.session_key.verify(id) {
        check_session_keyspace(field, id, keyspace)?;
        let stored = Bytes::copy_from_slice(stored.as_bytes());
        return Ok((stored, Bytes::copy_from_slice(client.as_bytes())));
    }
    let expected = match keyspace {
        DEFAULT_KEYSPACE_ID => SESSION_WIRE_BYTES,
        named => SESSION_WIRE_BYTES + size_of_val(&named),
    };
    let message = match id.len() {
        length if length == expected => {
            format!("{field} was not issued by this cluster's OpenSession, or predates its secret")
        }
        length => format!(
            "{field} is {length} bytes long; a session id has {expected}, as issued by OpenSession"
        ),
    };
    Err(invalid(Reason::BadToken, field, message))
}

/// Confines a session to its keyspace. Elsewhere its responses are not cached, so a retry would be
/// applied again, and a Cancel would report an applied write as barred.
pub(crate) fn check_session_keyspace(field: &str, id: &[u8], keyspace: u32) -> Result<(), Failure> {
    if SessionKey::keyspace_of(id) == keyspace {
        return Ok(());
    }
    let message = format!(
        "{field} belongs to another keyspace, or to a dropped one of the same name; use the \
         session's keyspace, or open a session in this one"
    );
    Err(invalid(Reason::BadToken, field, message))
}

pub(crate) fn check_sequence(field: &str, sequence: u64) -> Result<(), Failure> {
    if sequence > 0 {
        return Ok(());
    }
    Err(invalid(Reason::BadToken, field, format!("{field} is 0; sequences begin with 1")))
}

pub(crate) fn check_keys_once(operations: &[CommandOperation]) -> Result<(), Failure> {
    let mut seen = BTreeMap::new();
    for (at, operation) in operations.iter().enumerate() {
        if let Some(first) = seen.insert(&operation.key, at) {
            let key = ShownKey(&operation.key);
            let message = format!(
                "operations[{first}] and operations[{at}] both name the key {key}; a Batch names \
                 each key once"
            );
            return Err(invalid(Reason::BadKey, &format!("operations[{at}].key"), message));
        }
    }
    Ok(())
}
