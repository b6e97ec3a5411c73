//! Conversion, validation and re-encoding of write requests.

use proptest::prelude::*;
use quorate_proto::span::ShardSpan;
use quorate_proto::{
    content::content_hash,
    grant::ShownKey,
    hash::{even_range, key_hash, owner},
    limits::VALUE_BYTES_MAX,
    raft::v1::{Command, command::Action},
    v1::{
        BatchOperation, BatchRequest, CancelRequest, CheckAction, CompareAndSetRequest, Condition,
        DeleteAction, ExpireAction, GetAction, IncrementAction, MapShard, Outcome, PutAction,
        PutRequest, batch_operation::Action as Asked, condition::Expect,
    },
};
use quorate_raft::GroupId;
use quorate_router::validate::RequestRules;
use quorate_router::write::{Destination, ValidatedWrite};
use quorate_state_machine::{
    CommandResponse, LogTime, MemoryRows, SessionId, SessionKey, SessionLimits, StateMachine,
};

use super::*;

const SESSION_KEY: SessionKey = SessionKey::from_bytes([7; 32]);
const RULES: RequestRules = RequestRules { value_bytes_max: 100, session_key: SESSION_KEY };

fn validate<R: WriteRequest + Clone>(
    request: &R,
    rules: &RequestRules,
) -> Result<ValidatedWrite, Failure> {
    ValidatedWrite::new(request.clone().into_command(), Destination::default(), rules)
}

/// The command as it appears in the log.
fn logged(write: &ValidatedWrite) -> Command {
    Command::decode(write.clone().encode(GroupId(3), 4, quorate_proto::version::FEATURE_LEVEL))
        .unwrap()
}

fn put() -> PutRequest {
    PutRequest {
        key: Bytes::from_static(b"k"),
        value: Bytes::from_static(b"v"),
        ..PutRequest::default()
    }
}

fn session_id() -> Bytes {
    let id = SessionId::from_slice(&[1; 24]).unwrap();
    Bytes::copy_from_slice(&SESSION_KEY.sign(&id, &SESSION_KEY.client(None), 0))
}

fn session(sequence: u64, answered_below: u64) -> WriteSession {
    WriteSession { id: session_id(), sequence, answered_below, last: true, ..Default::default() }
}

fn step(key: &'static str, action: Asked) -> BatchOperation {
    let key = Bytes::from_static(key.as_bytes());
    BatchOperation { key, action: Some(action), ..BatchOperation::default() }
}

fn step_put(key: &'static str) -> BatchOperation {
    step(key, Asked::Put(PutAction { value: Bytes::from_static(b"v") }))
}

fn batch_of(operations: Vec<BatchOperation>) -> BatchRequest {
    BatchRequest { operations, ..BatchRequest::default() }
}

fn on(expect: Option<Expect>) -> Option<Condition> {
    Some(Condition { expect })
}

/// Reason, field, limit, knob and sentence of a refused request.
#[track_caller]
fn refused(
    write: Result<ValidatedWrite, Failure>,
    reason: Reason,
    field: &str,
    (limit, config_key): (u64, &str),
    message: &str,
) {
    let invalid = write.unwrap_err();
    assert_eq!((invalid.reason(), invalid.field.as_str()), (reason, field), "{invalid:?}");
    assert_eq!((invalid.limit, invalid.config_key.as_str()), (limit, config_key), "{invalid:?}");
    assert_eq!(invalid.message, message);
}

const NONE: (u64, &str) = (0, "");

#[test]
fn keys_values_and_ack_levels_are_checked() {
    let empty = PutRequest { key: Bytes::new(), ..put() };
    let message = "key is empty; a key has at least one byte";
    refused(validate(&empty, &RULES), Reason::BadKey, "key", NONE, message);

    let longest = PutRequest { key: vec![b'k'; 4_096].into(), ..put() };
    assert!(validate(&longest, &RULES).is_ok());
    let long = PutRequest { key: vec![b'k'; 4_097].into(), ..put() };
    let message = "key is 4097 bytes long; the limit is 4096 bytes";
    refused(validate(&long, &RULES), Reason::BadKey, "key", (4_096, ""), message);

    assert!(validate(&PutRequest { value: vec![0; 100].into(), ..put() }, &RULES).is_ok());
    let large = PutRequest { value: vec![0; 101].into(), ..put() };
    let message = "value is 101 bytes long; the limit is 100 bytes, set by max-value-size";
    let limit = (100, "max-value-size");
    refused(validate(&large, &RULES), Reason::BadValue, "value", limit, message);

    let unknown = PutRequest { ack: 9, ..put() };
    let message = "ack level 9 is unknown; use leader, quorum or all";
    refused(validate(&unknown, &RULES), Reason::BadRequest, "ack", NONE, message);
}

#[test]
fn the_ack_level_is_not_logged() {
    let [quorum, all] = [v1::AckLevel::Quorum, v1::AckLevel::All].map(|ack| {
        let put = PutRequest { ack: ack.into(), session: Some(session(1, 1)), ..put() };
        logged(&validate(&put, &RULES).unwrap())
    });
    assert_eq!(quorum, all);
}

#[test]
fn conditions_are_checked() {
    let with = |expect| validate(&PutRequest { condition: on(expect), ..put() }, &RULES);
    for good in [Expect::Absent(true), Expect::Revision(0), Expect::Value(Bytes::new())] {
        assert!(with(Some(good)).is_ok());
    }
    let message = "condition must set one of absent, revision, value or a list of revisions";
    refused(with(None), Reason::BadCondition, "condition", NONE, message);
    let message = "condition.absent is false; for a present key, use revision_not_in with 0";
    refused(with(Some(Expect::Absent(false))), Reason::BadCondition, "condition", NONE, message);
    let message =
        "condition.value is 101 bytes long; the limit is 100 bytes, set by max-value-size";
    let large = with(Some(Expect::Value(vec![0; 101].into())));
    refused(large, Reason::BadCondition, "condition.value", (100, "max-value-size"), message);

    let cas =
        CompareAndSetRequest { key: Bytes::from_static(b"k"), ..CompareAndSetRequest::default() };
    let message = "CompareAndSet requires expect; use Put for an unconditional write";
    refused(validate(&cas, &RULES), Reason::BadCondition, "expect", NONE, message);
    let cas = CompareAndSetRequest { expect: on(None), ..cas };
    let message = "expect must set one of absent, revision, value or a list of revisions";
    refused(validate(&cas, &RULES), Reason::BadCondition, "expect", NONE, message);
}

#[test]
fn sessions_are_checked() {
    let with = |session| validate(&PutRequest { session: Some(session), ..put() }, &RULES);
    for (sequence, answered_below) in
        [(1, 0), (1, 1), (5, 5), (1_024, 0), (1_024, 1), (5_000, 3_977)]
    {
        assert!(with(session(sequence, answered_below)).is_ok(), "{sequence} {answered_below}");
    }
    let field = "session.answered_below";
    let message =
        "session.answered_below is 6, above the sequence 5 itself, which is not answered yet";
    refused(with(session(5, 6)), Reason::BadToken, field, NONE, message);
    let message = "with sequence 5000 more than 1024 writes of the session would be unanswered, \
                    the limit: session.answered_below is 3976";
    refused(with(session(5_000, 3_976)), Reason::SessionsFull, field, (1_024, ""), message);
    for answered_below in [0, 1] {
        let full = with(session(1_025, answered_below)).unwrap_err();
        assert_eq!(full.reason(), Reason::SessionsFull, "{full:?}");
    }
    let message = "session.sequence is 0; sequences begin with 1";
    refused(with(session(0, 0)), Reason::BadToken, "session.sequence", NONE, message);
    let short = WriteSession { id: Bytes::from_static(b"short"), ..session(1, 0) };
    let message = "session.id is 5 bytes long; a session id has 56, as issued by OpenSession";
    refused(with(short), Reason::BadToken, "session.id", NONE, message);
    let forged = WriteSession { id: Bytes::from_static(&[1; 56]), ..session(1, 0) };
    let message = "session.id was not issued by this cluster's OpenSession, or predates its secret";
    refused(with(forged), Reason::BadToken, "session.id", NONE, message);
}

#[test]
fn batches_are_checked() {
    let write = |operations| validate(&batch_of(operations), &RULES);
    let message = "a Batch needs at least one operation";
    refused(write(vec![]), Reason::BadRequest, "operations", NONE, message);
    let many = (0..4_097).map(|_| step_put("k")).collect();
    let message = "the Batch has 4097 operations; the limit is 4096";
    refused(write(many), Reason::TooLarge, "operations", (4_096, ""), message);
    let no_action = BatchOperation { action: None, ..step_put("k") };
    let message = "operations[1] must set one of put, delete, increment, expire, check or get";
    let refusal = write(vec![step_put("j"), no_action]);
    refused(refusal, Reason::BadRequest, "operations[1].action", NONE, message);
    let message = "a check operation requires a condition";
    let refusal = write(vec![step("k", Asked::Check(CheckAction {}))]);
    refused(refusal, Reason::BadCondition, "operations[0].condition", NONE, message);
    let twice =
        write(vec![step_put("a"), step_put("k\0"), step("k\0", Asked::Delete(DeleteAction {}))]);
    let message =
        r#"operations[1] and operations[2] both name the key "k\x00"; a Batch names each key once"#;
    refused(twice, Reason::BadKey, "operations[2].key", NONE, message);
    let large = BatchOperation {
        action: Some(Asked::Put(PutAction { value: vec![0; 101].into() })),
        ..step_put("b")
    };
    let message =
        "operations[1].put.value is 101 bytes long; the limit is 100 bytes, set by max-value-size";
    let refusal = write(vec![step_put("a"), large]);
    refused(refusal, Reason::BadValue, "operations[1].put.value", (100, "max-value-size"), message);
    let message = "operations[0].key is empty; a key has at least one byte";
    refused(write(vec![step_put("")]), Reason::BadKey, "operations[0].key", NONE, message);
}

#[test]
fn a_batch_over_2_mib_is_too_large() {
    let keys: Vec<String> = (0..3).map(|i| format!("{{t}}{i}")).collect();
    let operations = keys.iter().map(|key| BatchOperation {
        key: Bytes::copy_from_slice(key.as_bytes()),
        action: Some(Asked::Put(PutAction { value: vec![0; 700 << 10].into() })),
        ..BatchOperation::default()
    });
    let invalid = validate(
        &batch_of(operations.collect()),
        &RequestRules { value_bytes_max: VALUE_BYTES_MAX, ..RULES },
    )
    .unwrap_err();
    assert_eq!((invalid.reason(), invalid.limit), (Reason::TooLarge, 2 << 20), "{invalid:?}");
}

#[test]
fn a_cancel_is_checked() {
    let good = CancelRequest {
        key: Bytes::from_static(b"k"),
        session_id: session_id(),
        sequence: 3,
        ..CancelRequest::default()
    };
    let write = validate(&good, &RULES).unwrap();
    assert_eq!(write.key(), b"k");
    assert!(logged(&write).session.is_some() && write.operations().is_empty());
    for (bad, field) in [
        (CancelRequest { key: Bytes::new(), ..good.clone() }, "key"),
        (CancelRequest { session_id: Bytes::new(), ..good.clone() }, "session_id"),
        (CancelRequest { sequence: 0, ..good.clone() }, "sequence"),
    ] {
        assert_eq!(validate(&bad, &RULES).unwrap_err().field, field);
    }
}

fn shards(count: u64) -> Vec<MapShard> {
    let shard = |i| {
        let (first, last) = even_range(i, count);
        MapShard { id: i + 1, first, last, epoch: 1, ..MapShard::default() }
    };
    (0..count).map(shard).collect()
}

#[test]
fn a_batch_over_two_shards_names_keys_shards_and_the_remedy() {
    let shards = shards(64);
    let write =
        |keys: [&'static str; 2]| validate(&batch_of(keys.map(step_put).to_vec()), &RULES).unwrap();
    let map = v1::ClusterMap { shards: shards.clone(), ..Default::default() };
    let check = |it: ValidatedWrite| it.check_one_shard(&map, map.shard_of(it.key()).unwrap());
    assert_eq!(check(write(["{t}a", "{t}b"])), Ok(()));

    let id = |key: &[u8]| owner(&shards, key_hash(key)).unwrap() + 1;
    let (a, b) = (id(b"a\xff"), id(b"b"));
    assert_ne!(a, b, "the test needs keys of two shards");
    let operations =
        vec![BatchOperation { key: Bytes::from_static(b"a\xff"), ..step_put("") }, step_put("b")];
    let invalid = check(validate(&batch_of(operations), &RULES).unwrap()).unwrap_err();
    assert_eq!(
        (invalid.reason(), invalid.field.as_str()),
        (Reason::CrossShard, "operations[1].key")
    );
    let message = invalid.message;
    for part in [
        format!(r#"the key "a\xff" is in shard {a} and the key "b" in shard {b}"#),
        r#""{user1}:name" and "{user1}:mail""#.to_owned(),
    ] {
        assert!(message.contains(&part), "{message}");
    }
}

#[test]
fn long_keys_are_cut_in_sentences() {
    let key = vec![b'k'; 4_096];
    let shown = ShownKey(&key).to_string();
    assert_eq!(shown, format!("\"{}…\"", "k".repeat(48)));
    let operations: Vec<_> =
        (0..2).map(|_| BatchOperation { key: key.clone().into(), ..step_put("") }).collect();
    assert!(validate(&batch_of(operations), &RULES).unwrap_err().message.len() < 200);
}

#[test]
fn an_invalid_request_is_a_failure_that_was_not_applied() {
    let long = PutRequest { value: vec![0; 101].into(), ..put() };
    let failure = validate(&long, &RULES).unwrap_err();
    assert_eq!(failure.reason, Reason::BadValue as i32);
    assert_eq!(failure.outcome, Outcome::NotApplied as i32);
    assert_eq!(
        (failure.field.as_str(), failure.limit, failure.config_key.as_str()),
        ("value", 100, "max-value-size")
    );
}

#[test]
fn a_get_has_one_canonical_form() {
    let hash = |return_previous| {
        let get = BatchOperation { return_previous, ..step("k", Asked::Get(GetAction {})) };
        let write = validate(&batch_of(vec![get]), &RULES).unwrap();
        content_hash(write.operations())
    };
    assert_eq!(hash(true), hash(false));
}

#[test]
fn an_encoded_draft_is_what_apply_takes() {
    use quorate_raft::{Entry, EntryKind, Index, Term};

    let ownership =
        quorate_state_machine::Ownership { shard: 3, shard_epoch: 4, span: ShardSpan::ALL };
    let mut machine = StateMachine::load_shard(ownership, SessionLimits::LEVEL_1, []).unwrap();
    let mut rows = MemoryRows::default();
    let session = WriteSession { last: false, ..session(1, 0) };
    let request = PutRequest { session: Some(session), return_previous: true, ..put() };
    let increment = step("n", Asked::Increment(IncrementAction { delta: -4 }));
    let batch = batch_of(vec![step_put("k"), increment]);
    let mut writes = [validate(&request, &RULES).unwrap(), validate(&batch, &RULES).unwrap()];
    for (write, index) in writes.iter_mut().zip(1..) {
        let payload = write.encode(GroupId(3), 4, 2);
        // All ones as the id: its birth is the log time of the test.
        let stamp = LogTime(u64::from_be_bytes([1; 8])).0;
        let entry =
            Entry { term: Term(1), index: Index(index), kind: EntryKind::Command, stamp, payload };
        match machine.apply_entry(&entry, &mut rows).unwrap() {
            quorate_state_machine::AppliedEntry::Command(CommandResponse::Completed(done)) => {
                assert!(done.applied);
            }
            other => panic!("{other:?}"),
        }
    }
    assert!(logged(&writes[0]).session.is_some() && logged(&writes[1]).session.is_none());
    let levels = writes.each_ref().map(|write| logged(write).feature_level);
    assert_eq!(levels, [2, 1], "a version that knows no more applies a write without a session");
    let session = logged(&writes[0]).session.unwrap();
    assert_eq!(session.client, &SESSION_KEY.client(None).as_bytes()[..]);
}

/// So an old node among the others reads all that they write.
#[test]
fn no_command_has_a_level_above_the_cluster_version() {
    let request = PutRequest { session: Some(session(1, 0)), ..put() };
    for (cluster_version, level) in [(1, 1), (2, 2), (3, 2)] {
        let mut write = validate(&request, &RULES).unwrap();
        let command = Command::decode(write.encode(GroupId(3), 4, cluster_version)).unwrap();
        assert_eq!(command.feature_level, level, "at cluster version {cluster_version}");
        let (Some(session), Some(Action::Write(write))) = (command.session, command.action) else {
            panic!("it is not the write of a session")
        };
        let of_level_1 = write.content_hash == content_hash(&write.operations);
        let of_level_2 = !session.client.is_empty() && !write.content_digest.is_empty();
        assert_eq!((of_level_1, of_level_2), (level == 1, level == 2), "{write:?}");

        let mut plain = validate(&put(), &RULES).unwrap();
        let command = Command::decode(plain.encode(GroupId(3), 4, cluster_version)).unwrap();
        assert_eq!(command.feature_level, 1);
    }
}

#[test]
fn a_write_that_can_reveal_a_value_requires_the_read_permission() {
    use v1::Right::{Read, Write};
    fn rights(request: impl WriteRequest) -> Vec<v1::Right> {
        let mut rights = Vec::new();
        request.into_command().for_each_permission(&mut |need| match need {
            quorate_auth::RequiredPermission::Key(right, _) => rights.push(right),
            quorate_auth::RequiredPermission::Anchor(_) => rights.push(Write),
            other => panic!("{other:?}"),
        });
        rights
    }
    assert_eq!(rights(put()), [Write]);
    assert_eq!(rights(PutRequest { return_previous: true, ..put() }), [Write, Read]);
    assert_eq!(rights(PutRequest { condition: on(None), ..put() }), [Write, Read]);
    assert_eq!(rights(v1::DeleteRequest::default()), [Write]);
    let delete = v1::DeleteRequest { return_previous: true, ..Default::default() };
    assert_eq!(rights(delete), [Write, Read]);
    assert_eq!(rights(v1::IncrementRequest::default()), [Write, Read]);
    assert_eq!(rights(CompareAndSetRequest::default()), [Write, Read]);
    assert_eq!(rights(CancelRequest::default()), [Write]);
    let steps = vec![step_put("a"), step("b", Asked::Get(GetAction {})), Default::default()];
    assert_eq!(rights(batch_of(steps)), [Write, Read, Write, Read]);
}

#[test]
fn an_append_and_its_cancel_require_the_whole_keyspace() {
    use quorate_auth::{RequiredPermission, RequiredPermissions};
    let keyspace = || "events".to_owned();
    let whole = v1::Grant { keyspace: keyspace(), ..v1::Grant::of(v1::Right::Write) };
    for command in [
        v1::AppendRequest { keyspace: keyspace(), ..Default::default() }.into_command(),
        CancelRequest { keyspace: keyspace(), ..Default::default() }.into_command(),
    ] {
        let mut matches = Vec::new();
        command.for_each_permission(&mut |it| {
            matches.push(it == RequiredPermission::Range(whole.clone()));
        });
        assert_eq!(matches, [true]);
    }
}

#[test]
fn a_forwarded_command_is_the_request_that_arrived() {
    use quorate_proto::pipeline::Operation;
    use quorate_router::forward::Forward;
    macro_rules! check {
        ($method:ident, $request:ident { $($fields:tt)* }) => {
            let request = v1::$request {
                keyspace: String::new(),
                route: Some(v1::RouteHint { shard: 3, ..Default::default() }),
                session: Some(session(5, 2)),
                required_features: vec![9],
                ack: v1::AckLevel::All.into(),
                after: 77,
                lock: Bytes::new(),
                fence: 0,
                $($fields)*
            };
            let forwarded = validate(&request, &RULES).unwrap().to_pipelined(true);
            assert_eq!(forwarded, Some(Operation::$method(request)));
        };
    }
    let (k, v, when) = (|| "k".into(), || "v".into(), || on(Some(Expect::Revision(4))));
    let (return_previous, keep_ttl, lease_id) = (true, true, 0);
    let ttl = Some(prost_types::Duration { seconds: 2, nanos: 5_000_000 });
    check!(
        Put,
        PutRequest {
            key: k(),
            value: v(),
            condition: when(),
            return_previous,
            ttl,
            keep_ttl,
            lease_id
        }
    );
    check!(Delete, DeleteRequest { key: k(), condition: when(), return_previous });
    check!(
        Increment,
        IncrementRequest {
            key: k(),
            delta: -2,
            condition: when(),
            return_previous,
            ttl,
            keep_ttl,
            lease_id
        }
    );
    check!(
        CompareAndSet,
        CompareAndSetRequest {
            key: k(),
            value: v(),
            expect: when(),
            return_previous,
            ttl,
            keep_ttl,
            lease_id
        }
    );
    check!(Expire, ExpireRequest { key: k(), condition: when(), return_previous, ttl, keep_ttl });
    check!(Batch, BatchRequest { operations: vec![step_put("a")] });
    let operations = vec![
        BatchOperation { return_previous, ..step("a", Asked::Delete(DeleteAction {})) },
        BatchOperation { condition: when(), ..step("b", Asked::Check(CheckAction {})) },
        BatchOperation { ttl, ..step("c", Asked::Increment(IncrementAction { delta: 7 })) },
        step("d", Asked::Get(GetAction {})),
        BatchOperation { ttl, keep_ttl, ..step("e", Asked::Expire(ExpireAction {})) },
    ];
    check!(Batch, BatchRequest { operations });
}

proptest! {
    /// Whatever the checks let through, apply does not call malformed.
    #[test]
    fn what_is_accepted_is_never_malformed(
        keys in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..3), 0..4),
        action in 0..7u8,
        keep_ttl in any::<bool>(),
        ttl in prop::option::of(-1..3i64),
        condition in prop::option::of(prop::option::of(0..3u64)),
    ) {
        let operation = |key: &Vec<u8>| BatchOperation {
            key: Bytes::copy_from_slice(key),
            condition: condition.map(|expect| Condition { expect: expect.map(Expect::Revision) }),
            return_previous: true,
            lease_id: 0,
            keep_ttl,
            ttl: ttl.map(|seconds| prost_types::Duration { seconds, nanos: 0 }),
            action: match action {
                0 => None,
                1 => Some(Asked::Put(PutAction::default())),
                2 => Some(Asked::Delete(DeleteAction {})),
                3 => Some(Asked::Increment(IncrementAction { delta: 1 })),
                4 => Some(Asked::Check(CheckAction {})),
                5 => Some(Asked::Expire(ExpireAction {})),
                _ => Some(Asked::Get(GetAction {})),
            },
        };
        let request = batch_of(keys.iter().map(operation).collect());
        if let Ok(write) = validate(&request, &RULES) {
            let Some(Action::Write(write)) = &logged(&write).action else { panic!("not a write") };
            prop_assert_eq!(quorate_state_machine::check_write(write, 1).unwrap(), Ok(()));
        }
    }
}
