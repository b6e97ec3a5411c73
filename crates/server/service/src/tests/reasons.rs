//! Provokes every error reason on every path, and checks its code and its outcome for reads and for
//! writes with and without a session.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::{OnceLock, Weak};

use futures::future::join_all;
use quorate_multiraft::testing::agree;
use quorate_proto::v1::batch_operation::Action;
use quorate_proto::v1::pipeline_operation::Operation;
use quorate_proto::v1::{
    BatchOperation, BatchRequest, CancelRequest, Condition, DeleteAction, IncrementRequest,
    Outcome, ReadLevel, ReadOptions, RouteHint, SessionTokenPart,
};
use quorate_raft::{Envelope, Index, Message};
use quorate_router::outcome::OutcomeScope;
use quorate_storage::{DiskLevel, Space};
use tonic::Code;

use super::paths::{
    Asked, Common, Ended, Sent, Way, directly, everything, one, session, session_born, writes,
};
use super::*;

/// What the table says of a reason.
enum Row {
    /// The code, and the outcomes of a write without a session and of one with. Reads have none.
    Here(Code, [Outcome; 2]),
    /// It is not provoked here: why, and the test that holds it.
    Elsewhere { _why: &'static str, file: &'static str, test: &'static str },
}

/// The outcomes of a write that is refused before it is proposed.
const REFUSED: [Outcome; 2] = [Outcome::NotApplied, Outcome::AttemptNotApplied];
/// The same of what only reads fail with.
const READ: [Outcome; 2] = [Outcome::Unspecified; 2];

fn row(reason: Reason) -> Row {
    let elsewhere = |_why, file, test| Row::Elsewhere { _why, file, test };
    match reason {
        Reason::Unspecified => panic!("it is never sent"),
        Reason::NoLeader
        | Reason::NoQuorum
        | Reason::Starting
        | Reason::Draining
        | Reason::StorageFailed => Row::Here(Code::Unavailable, REFUSED),
        Reason::ReadTimeout => Row::Here(Code::DeadlineExceeded, READ),
        // The deadline is past; the code of an answer that is lost before is UNKNOWN.
        Reason::OutcomeUnknown => Row::Here(Code::DeadlineExceeded, [Outcome::Unknown; 2]),
        Reason::Overloaded | Reason::DiskFull | Reason::SessionsFull | Reason::Quota => {
            Row::Here(Code::ResourceExhausted, REFUSED)
        }
        Reason::TokenAhead | Reason::TokenForeign => Row::Here(Code::FailedPrecondition, READ),
        Reason::WrongShard
        | Reason::SessionExpired
        | Reason::SequencePast
        | Reason::SessionFromFuture => Row::Here(Code::FailedPrecondition, REFUSED),
        // The session remembers it, so that it holds for every attempt.
        Reason::NotANumber => Row::Here(Code::FailedPrecondition, [Outcome::NotApplied; 2]),
        Reason::SequenceReused
        | Reason::BadKey
        | Reason::BadValue
        | Reason::TooLarge
        | Reason::BadCondition
        | Reason::BadKeyspace
        | Reason::CrossShard
        | Reason::NoPartition
        | Reason::WrongKind
        | Reason::BadToken
        | Reason::BadRequest => Row::Here(Code::InvalidArgument, REFUSED),
        Reason::BadPageToken | Reason::BadLevel => Row::Here(Code::InvalidArgument, READ),
        Reason::NotOffered => Row::Here(Code::Unimplemented, REFUSED),
        Reason::Internal => Row::Here(Code::Internal, READ),
        Reason::TooStale => elsewhere(
            "a node has to be cut off from the others",
            "tests/system/api/reads/levels.rs",
            "a_follower_cut_off_answers_stale_truthfully_and_refuses_linearizable",
        ),
        Reason::FewerCopies => elsewhere(
            "it takes several replicas",
            "crates/server/service/src/tests/scripted.rs",
            "a_forwarded_write_with_too_few_copies_stays_applied",
        ),
        Reason::ReplicaDamaged => elsewhere(
            "the files of a replica have to be damaged while it is down",
            "tests/system/durability/damage.rs",
            "damage_of_the_engines_files_is_never_silent_and_never_a_panic",
        ),
        Reason::ChangeRefused => elsewhere(
            "the leader of the meta group gives it, about other nodes",
            "tests/system/cluster/membership.rs",
            "what_the_cluster_could_not_bear_is_refused_in_a_sentence",
        ),
        Reason::Unauthenticated | Reason::PermissionDenied => elsewhere(
            "a listener and the meta group are needed",
            "tests/system/security/access_control.rs",
            "every_call_is_refused_to_who_may_not_make_it",
        ),
        Reason::AuthUnconfirmed => elsewhere(
            "a node has to be cut off from the others",
            "tests/system/security/users.rs",
            "a_revocation_holds_within_the_lease_on_a_node_that_is_cut_off",
        ),
        Reason::SessionForeign => elsewhere(
            "it takes two principals",
            "tests/system/security/users.rs",
            "a_session_is_of_no_use_to_another_principal_at_any_node",
        ),
        Reason::KeyLocked => elsewhere(
            "it takes a prepared transaction",
            "crates/server/service/src/tests/intents.rs",
            "a_key_that_stays_locked_fails_requests_on_every_path",
        ),
        Reason::Contended => elsewhere(
            "only a transaction across shards gives it",
            "tests/system/transactions/intents.rs",
            "kvctl_shows_a_blocked_transaction_and_its_waiter",
        ),
        Reason::TimeAhead => elsewhere(
            "it takes shards with different clocks",
            "tests/system/transactions/limits.rs",
            "a_log_time_far_ahead_spreads_only_once_it_is_accepted",
        ),
        Reason::BadContext | Reason::Sealed | Reason::TooManySiblings => elsewhere(
            "it takes a CRDT keyspace",
            "tests/system/crdt/errors.rs",
            "bad_input_changes_nothing",
        ),
        Reason::JournalFull => elsewhere(
            "a CRDT shard has to lose its leader",
            "tests/system/crdt/errors.rs",
            "an_update_that_a_full_journal_rejects_is_not_applied",
        ),
        Reason::NoRights | Reason::BelowBound => elsewhere(
            "it takes several writers",
            "tests/system/crdt/calm.rs",
            "a_bounded_counter_spends_each_right_once",
        ),
        Reason::WriterSilent => elsewhere(
            "a writer has to be cut off from the others",
            "tests/system/crdt/calm.rs",
            "explain_predicts_what_a_partition_does_to_each_operation",
        ),
        Reason::Compacted | Reason::NotRecording | Reason::NoLease | Reason::Fenced => elsewhere(
            "it takes the sweeper and the lease service",
            "tests/system/watch/bad_input.rs",
            "invalid_requests_are_rejected_with_their_reason",
        ),
        Reason::WrongMode => elsewhere(
            "it takes the controller and the sweeper",
            "tests/system/backup/service.rs",
            "a_new_mode_epoch_fences_checkpoints",
        ),
        Reason::NotTransferred => elsewhere(
            "TransferLeader alone gives it, about a node that is stopped",
            "tests/system/cluster/leader_transfer.rs",
            "what_cannot_lead_is_refused_and_the_leader_leads_on",
        ),
    }
}

/// Which reasons were provoked, and what was said otherwise than the table has it.
#[derive(Default)]
struct Table {
    provoked: BTreeSet<i32>,
    untrue: Vec<String>,
}

impl Table {
    /// Asks all of this over each way, and expects to be refused for this reason.
    async fn at(&mut self, place: &str, paths: &[Way], reason: Reason, asked: &[Asked]) {
        let Row::Here(code, outcomes) = row(reason) else { panic!("{reason:?} is held elsewhere") };
        self.provoked.insert(reason as i32);
        let timeout = match reason {
            // The end of the time is what provokes them.
            Reason::ReadTimeout | Reason::OutcomeUnknown => Duration::from_millis(300),
            // Writes wait for capacity until their deadline is near.
            Reason::Overloaded => Duration::from_secs(2),
            _ => Duration::from_secs(10),
        };
        let each = paths.iter().flat_map(|way| asked.iter().map(move |asked| (way, asked)));
        let ended = each.map(async |(way, asked)| (way, asked, way.ask(asked, timeout).await));
        for (way, asked, ended) in join_all(ended).await {
            let expected = match asked.subject {
                OutcomeScope::Read => Outcome::Unspecified,
                OutcomeScope::Write => outcomes[0],
                OutcomeScope::Attempt | OutcomeScope::Repeatable => outcomes[1],
            };
            let is_true = match &ended {
                Ended::Failed(failure) => is(failure, reason, code, expected),
                // It may have had writes of every kind.
                Ended::NotRead(failure) => is(failure, reason, code, Outcome::AttemptNotApplied),
                Ended::Nowhere => true,
                Ended::Answered => false,
            };
            if !is_true {
                let said = format!("{place}, by {}: {ended:?}\n  to {asked:?}", way.name);
                self.untrue.push(format!("{reason:?} {code:?} {expected:?} is expected {said}"));
            }
        }
    }

    fn end(self) {
        assert!(self.untrue.is_empty(), "{}", self.untrue.join("\n"));
        for reason in (1..).map_while(|number| Reason::try_from(number).ok()) {
            let Row::Elsewhere { file, test, .. } = row(reason) else {
                assert!(self.provoked.contains(&(reason as i32)), "{reason:?} was not provoked");
                continue;
            };
            let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
            let text = std::fs::read_to_string(root.join(file)).expect("the file is there");
            assert!(text.contains(&format!("fn {test}(")), "{reason:?}: no test {test} in {file}");
        }
    }
}

fn is(failure: &Failure, reason: Reason, code: Code, outcome: Outcome) -> bool {
    let said = (failure.reason(), Code::from(failure.code), failure.outcome());
    said == (reason, code, outcome) && !failure.message.is_empty()
}

fn common(key: &'static str) -> Common {
    Common { key: Bytes::from_static(key.as_bytes()), ..Common::default() }
}

#[test]
#[ignore = "full tier"]
fn every_reason_is_the_same_over_every_way() {
    block_on(async {
        let asked = Node::of_shards(2, vec![holder("")], SHARDS, |_| {});
        let mut table = Table::default();
        Box::pin(whole_nodes(&mut table, &asked)).await;
        Box::pin(requests(&mut table, &asked)).await;
        Box::pin(reads(&mut table, &asked)).await;
        Box::pin(sessions(&mut table, &asked)).await;
        Box::pin(leaders(&mut table, &asked)).await;
        Box::pin(in_keyspaces(&mut table)).await;
        asked.stop();
        table.end();
    });
}

const SHARDS: u64 = 2;

/// What a keyspace's partitioner or quota rejects.
async fn in_keyspaces(table: &mut Table) {
    let mut map = keyspaces::map_with_keyspaces("");
    map.keyspaces[0].over_quota = true;
    let [node, asked] = [1, 2].map(|id| Node::of_map(id, map.clone(), |_| {}));
    let paths = paths::all(&node.kv, &asked).await;
    for (name, reason) in
        [("carts", Reason::Quota), ("users", Reason::NoPartition), ("events", Reason::WrongKind)]
    {
        let open = OpenSessionRequest { keyspace: name.into(), ..Default::default() };
        let opened = node.kv.open_session(Request::new(open)).await.expect("a session");
        let session = WriteSession { id: opened.into_inner().session_id, ..session() };
        let puts = [None, Some(session)].map(|session| {
            one(Operation::Put(PutRequest {
                keyspace: name.into(),
                session,
                ..put("key", vec![1])
            }))
        });
        table.at(name, &paths, reason, &puts).await;
    }
    asked.stop();
    node.stop();
}

/// What a node says to everything, whatever is asked.
async fn whole_nodes(table: &mut Table, asked: &Node) {
    let node = Node::of_shards(1, vec![holder("")], SHARDS, |_| {});
    let everything = everything(&common("key"));
    let without_storage = |phase, detail: &str| {
        let cell = NodeContextCell::default();
        cell.lifecycle.enter(phase, detail);
        KvService::new(Middleware::new(cell, node.shared.metrics.clone()))
    };
    let in_phase = |phase| {
        changed(&node, |shared| {
            shared.lifecycle.enter(phase, "");
            if phase == NodePhase::Draining {
                shared.lifecycle.start_rejecting();
            }
        })
    };
    let mapless = changed(&node, |shared| shared.map = MapCell::default());
    let unopened = without_storage(NodePhase::Forming, "");
    let failed = without_storage(NodePhase::StorageFailed, "sled/db is damaged");
    for (place, kv, reason) in [
        ("before the storage is open", unopened, Reason::Starting),
        ("without its storage", failed, Reason::StorageFailed),
        ("while the cluster forms", in_phase(NodePhase::Forming), Reason::Starting),
        ("while it goes down", in_phase(NodePhase::Draining), Reason::Draining),
        ("without a map", mapless, Reason::Starting),
    ] {
        table.at(place, &paths::all(&kv, asked).await, reason, &everything).await;
    }

    let writes = writes(&common("key"));
    let full = changed(&node, |shared| shared.budget = Arc::new(DeltaBudget::new(0)));
    let paths = paths::all(&full, asked).await;
    table.at("behind the checkpoints", &paths, Reason::Overloaded, &writes).await;
    let left_alone = changed(&node, |shared| shared.is_draining = Box::new(|_| true));
    let paths = paths::all(&left_alone, asked).await;
    table.at("while its quorum goes down", &paths, Reason::NoQuorum, &writes).await;
    let low = changed(&node, |shared| set_disk(shared, DiskLevel::Low));
    let mut not_freeing = writes.clone();
    not_freeing.retain(|asked| {
        !matches!(asked.request, Sent::Cancel(_) | Sent::Operation(Operation::Delete(_)))
    });
    let paths = paths::all(&low, asked).await;
    table.at("on a low disk", &paths, Reason::DiskFull, &not_freeing).await;
    let critical = changed(&node, |shared| set_disk(shared, DiskLevel::Critical));
    let paths = paths::all(&critical, asked).await;
    table.at("on a full disk", &paths, Reason::DiskFull, &writes).await;
    node.stop();

    let busy = Node::with(1, vec![holder("")], |parts| parts.limits.request_queue = 0);
    let paths = paths::all(&busy.kv, asked).await;
    table.at("before a full queue", &paths, Reason::Overloaded, &everything).await;
    busy.stop();
}

/// Makes the node see so much free space, of a disk of 1 GiB, that its level is `level`.
fn set_disk(shared: &NodeContext, level: DiskLevel) {
    let free = match level {
        DiskLevel::Ok => 1 << 30,
        DiskLevel::Low => 200 << 20,
        DiskLevel::Critical => 1 << 20,
    };
    assert_eq!(shared.disk.update(Space { total: 1 << 30, free }, 0), level);
}

fn put(key: &'static str, value: Vec<u8>) -> PutRequest {
    let key = Bytes::from_static(key.as_bytes());
    PutRequest { key, value: value.into(), ..PutRequest::default() }
}

/// A write without a session and the same with a new one.
fn both(write: impl Fn(Option<WriteSession>) -> Operation) -> [Asked; 2] {
    [one(write(None)), one(write(Some(session())))]
}

/// What is wrong with requests.
async fn requests(table: &mut Table, asked: &Node) {
    let node = Node::of_shards(1, vec![holder("")], SHARDS, |_| {});
    let paths = paths::all(&node.kv, asked).await;
    let lacks = everything(&Common { required_features: vec![4_000], ..common("key") });
    let applied = || {
        let shards = node.shared.engine.shards().all();
        shards.values().map(|shard| shard.reader.applied()).collect::<Vec<_>>()
    };
    let first = |applied: &[Index]| applied.iter().all(|index| *index == Index(1));
    until("the first entries of the leaders", || first(&applied())).await;
    table.at("without a required feature", &paths, Reason::NotOffered, &lacks).await;
    assert!(first(&applied()), "nothing was proposed");
    let route = Some(RouteHint { shard: 99, ..RouteHint::default() });
    let elsewhere = everything(&Common { route, ..common("key") });
    table.at("for another shard", &paths, Reason::WrongShard, &elsewhere).await;
    table.at("without a key", &paths, Reason::BadKey, &everything(&common(""))).await;
    let nowhere = everything(&Common { keyspace: "other".to_owned(), ..common("key") });
    table.at("in no keyspace", &paths, Reason::BadKeyspace, &nowhere).await;

    let large = both(|session| {
        Operation::Put(PutRequest { session, ..put("key", vec![1; (1 << 20) + 1]) })
    });
    table.at("with a long value", &paths, Reason::BadValue, &large).await;
    let empty = Some(Condition { expect: None });
    let conditional = both(|session| {
        Operation::Put(PutRequest { condition: empty.clone(), session, ..put("key", vec![1]) })
    });
    table.at("with an empty condition", &paths, Reason::BadCondition, &conditional).await;
    let batch = |keys: Vec<Bytes>| {
        let delete = |key| {
            let action = Some(Action::Delete(DeleteAction {}));
            BatchOperation { key, action, ..BatchOperation::default() }
        };
        let operations: Vec<_> = keys.into_iter().map(delete).collect();
        both(|session| {
            let operations = operations.clone();
            Operation::Batch(BatchRequest { operations, session, ..BatchRequest::default() })
        })
    };
    table.at("without operations", &paths, Reason::BadRequest, &batch(Vec::new())).await;
    let many = batch((0..4_097).map(|number| format!("{{b}}{number}").into()).collect());
    table.at("with too many operations", &paths, Reason::TooLarge, &many).await;
    let map = node.shared.map().expect("a map");
    let in_shard = |shard| {
        let mut keys = (0..).map(|number| Bytes::from(format!("key{number}")));
        keys.find(|key| map.shard_of(key).id == shard).expect("there is one")
    };
    let crossing = batch(vec![in_shard(1), in_shard(2)]);
    table.at("over two shards", &paths, Reason::CrossShard, &crossing).await;

    node.put("text", b"no number".to_vec()).await;
    let add = both(|session| {
        let key = Bytes::from_static(b"text");
        Operation::Increment(IncrementRequest { key, delta: 1, session, ..Default::default() })
    });
    table.at("to a text", &paths, Reason::NotANumber, &add).await;
    // An entry of the log has a limit of its own.
    let lenient = changed(&node, |shared| shared.rules.value_bytes_max = 4 << 20);
    let paths = directly(&lenient).await;
    let large =
        both(|session| Operation::Put(PutRequest { session, ..put("key", vec![1; 3 << 20]) }));
    table.at("larger than an entry", &paths, Reason::TooLarge, &large).await;
    node.stop();
}

/// What reads alone fail with, but for their time.
async fn reads(table: &mut Table, asked: &Node) {
    let node = Node::of_shards(1, vec![holder("")], SHARDS, |_| {});
    node.put("key", vec![1]).await;
    let paths = paths::all(&node.kv, asked).await;
    let get = |read: ReadOptions| {
        let key = Bytes::from_static(b"key");
        [one(Operation::Get(GetRequest { key, read: Some(read), ..GetRequest::default() }))]
    };
    let level = get(ReadOptions { level: 42, ..ReadOptions::default() });
    table.at("at no level", &paths, Reason::BadLevel, &level).await;
    let seen = |token: SessionToken| {
        let level = ReadLevel::Session as i32;
        get(ReadOptions { level, token: Some(token), ..ReadOptions::default() })
    };
    let part = |shard| SessionTokenPart { shard, index: 1_000_000 };
    let parts = (0..=SHARDS).map(part).collect();
    let malformed = seen(SessionToken { parts, ..SessionToken::default() });
    table.at("with a part of no shard", &paths, Reason::BadToken, &malformed).await;
    let parts = (1..=SHARDS).map(part).collect();
    let ahead = seen(SessionToken { parts, ..SessionToken::default() });
    table.at("after what was never", &paths, Reason::TokenAhead, &ahead).await;
    let foreign = seen(SessionToken { cluster_id: vec![9; 16].into(), ..SessionToken::default() });
    table.at("of another cluster", &paths, Reason::TokenForeign, &foreign).await;
    let scan = |page_token: &'static [u8]| {
        let page_token = Bytes::from_static(page_token);
        let request = Sent::Scan(ScanRequest { page_token, ..ScanRequest::default() });
        [Asked { subject: OutcomeScope::Read, request }]
    };
    table.at("after no page", &paths, Reason::BadPageToken, &scan(b"no token")).await;

    let map = MapCell::default();
    map.offer(Map::new(map_of(vec![holder("no address")], SHARDS)));
    let astray = directly(&changed(asked, |shared| shared.map = map)).await;
    table.at("with a map that is wrong", &astray, Reason::Internal, &scan(b"")).await;
    node.stop();
}

/// What sessions refuse.
async fn sessions(table: &mut Table, asked: &Node) {
    let node = Node::of_shards(1, vec![holder("")], SHARDS, |_| {});
    let paths = paths::all(&node.kv, asked).await;
    let write = |session: &WriteSession| {
        one(Operation::Put(PutRequest { session: Some(session.clone()), ..put("key", vec![1]) }))
    };
    let now = Clock.unix_millis();
    let (used, past) = (session(), session());
    let rows = [
        ("born too early", session_born(now - 3_600_000), Reason::SessionExpired),
        ("born too late", session_born(now + 3_600_000), Reason::SessionFromFuture),
        ("of another write", used.clone(), Reason::SequenceReused),
        ("that was answered", past.clone(), Reason::SequencePast),
        (
            "with too much unanswered",
            WriteSession { sequence: 1_025, ..session() },
            Reason::SessionsFull,
        ),
        ("of no session", WriteSession { id: "short".into(), ..session() }, Reason::BadToken),
    ];
    for session in [used, WriteSession { sequence: 2, answered_below: 2, ..past }] {
        let other = PutRequest { session: Some(session), ..put("key", vec![2]) };
        node.kv.put(Request::new(other)).await.expect("it is written");
    }
    for (place, session, reason) in rows {
        table.at(place, &paths, reason, &[write(&session)]).await;
    }
    // A barred sequence is one of the past too, and the session remembers it for every attempt.
    let barred = session();
    let WriteSession { id: session_id, sequence, .. } = barred.clone();
    let key = Bytes::from_static(b"key");
    let cancel = CancelRequest { key, session_id, sequence, ..CancelRequest::default() };
    node.kv.cancel(Request::new(cancel)).await.expect("it is barred");
    for way in &paths {
        let ended = way.ask(&write(&barred), Duration::from_secs(5)).await;
        let Ended::Failed(failure) = ended else { panic!("by {}: {ended:?}", way.name) };
        let code = Code::FailedPrecondition;
        assert!(is(&failure, Reason::SequencePast, code, Outcome::NotApplied), "{failure:?}");
    }
    node.stop();
}

/// Two more voters, which agree with everything, but for what a test withholds.
#[derive(Default)]
struct Voters {
    engine: OnceLock<Weak<Engine>>,
    /// Whether appends are not answered: what is proposed is never committed.
    no_appends: AtomicBool,
    /// Whether rounds of the leader are not confirmed: no read is.
    no_rounds: AtomicBool,
}

impl Voters {
    fn answer(&self, envelope: Envelope) -> Option<Envelope> {
        let appends = matches!(envelope.message, Message::Append { .. });
        if appends && self.no_appends.load(Ordering::SeqCst) {
            return None;
        }
        let mut answer = agree(envelope, Clock.unix_millis())?;
        if let Message::AppendReply { timing, .. } | Message::HeartbeatReply { timing, .. } =
            &mut answer.message
            && self.no_rounds.load(Ordering::SeqCst)
        {
            timing.round = 0;
        }
        Some(answer)
    }
}

impl Outbox for Voters {
    fn send_all(&self, batch: &mut Vec<(NodeId, Envelope)>) {
        let answers = batch.drain(..).filter_map(|(_, envelope)| self.answer(envelope)).collect();
        if let Some(engine) = self.engine.get().and_then(Weak::upgrade) {
            engine.deliver(answers);
        }
    }
}

/// A node that leads with them.
async fn leading(voters: &Arc<Voters>, change: impl FnOnce(&mut EngineOptions)) -> Node {
    let holders = (1..=3).map(|id| MapNode { id, ..MapNode::default() }).collect();
    let node = Node::with(1, holders, |parts| {
        parts.outbox = voters.clone();
        change(parts);
    });
    voters.engine.set(Arc::downgrade(&node.shared.engine)).expect("once");
    node.put("key", vec![1]).await;
    node
}

/// What is so with the leaders of shards.
async fn leaders(table: &mut Table, asked: &Node) {
    let everything = everything(&common("key"));
    let holders = (1..=3).map(|id| MapNode { id, ..MapNode::default() }).collect();
    // Two of three voters are never there.
    let lonely = Node::with(1, holders, |_| {});
    let paths = paths::all(&lonely.kv, asked).await;
    table.at("without a leader", &paths, Reason::NoLeader, &everything).await;
    lonely.stop();
    let unreached = MapCell::default();
    unreached.offer(Map::new(map_of(vec![holder("127.0.0.1:1")], 1)));
    let far = changed(asked, |shared| shared.map = unreached);
    let mut paths = directly(&far).await;
    table.at("out of reach", &paths, Reason::NoLeader, &everything).await;
    paths.iter_mut().for_each(|way| way.hops = HOPS_MAX);
    table.at("after too many hops", &paths, Reason::NoLeader, &everything).await;

    let voters = Arc::<Voters>::default();
    let node = leading(&voters, |_| {}).await;
    let paths = paths::all(&node.kv, asked).await;
    voters.no_rounds.store(true, Ordering::SeqCst);
    table.at("without a quorum", &paths, Reason::ReadTimeout, &everything[..1]).await;
    voters.no_appends.store(true, Ordering::SeqCst);
    table.at("without a majority", &paths, Reason::OutcomeUnknown, &everything[1..]).await;
    node.stop();

    let voters = Arc::<Voters>::default();
    let node = leading(&voters, |parts| parts.raft.max_uncommitted_bytes = 1).await;
    let paths = paths::all(&node.kv, asked).await;
    voters.no_appends.store(true, Ordering::SeqCst);
    // The first one is proposed, and fills the bound.
    table.at("the one proposed", &paths[..1], Reason::OutcomeUnknown, &everything[1..2]).await;
    table.at("behind it", &paths, Reason::Overloaded, &everything[1..]).await;
    node.stop();
}
