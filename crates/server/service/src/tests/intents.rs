//! Plain reads and writes that meet the intents of a prepared transaction.

use futures::future::join_all;
use quorate_multiraft::AckPolicy;
use quorate_proto::content::program_digest;
use quorate_proto::raft::v1::{
    Command, CommandSession, Decide, Prepare, ProgramOutcome, Resolution, Resolve, TxnAttempt,
    TxnWrite,
};
use quorate_proto::v1::pipeline_operation::Operation;
use quorate_proto::v1::{
    CancelRequest, GetResponse, MultiGetRequest, ProgramResult, ReadLevel, ReadOptions,
    SessionTokenPart,
};
use quorate_router::proposal::{LocalProposal, propose_exempt};
use quorate_state_machine::{CommandResponse, command};
use quorate_txn::{WaitKind, key_locks};

use super::paths::{Common, Ended, Sent, one, session, writes};
use super::*;

const SHARD: GroupId = GroupId(1);
const TIMEOUT: Duration = Duration::from_secs(30);

fn attempt(id: u8) -> TxnAttempt {
    let (id, anchor) = (Bytes::from(vec![id; 16]), "anchor".into());
    TxnAttempt {
        first_id: id.clone(),
        id,
        anchor,
        coordinator_shard: 1,
        coordinator_term: 1,
        ..Default::default()
    }
}

/// Queues a command at once, and returns its log time when it is applied.
fn submit(node: &Node, payload: Bytes, after: u64) -> impl Future<Output = u64> + use<> {
    let shard = node.shared.engine.shards().get(SHARD).expect("a replica");
    let (ack, after) = (AckPolicy::Barrier, LogTime(after));
    let proposal = LocalProposal { payload, write: None, ack, after };
    let outcome = propose_exempt(&node.shared.engine, SHARD, proposal);
    async move {
        let applied = outcome.await.expect("the command is applied");
        let (log_time, answer) = (applied.log_time.0, applied.response);
        // A seal is answered like the commands that follow it.
        let is_rejected = matches!(answer, CommandResponse::Rejected(_));
        assert_eq!(is_rejected, shard.seal().is_some(), "{answer:?}");
        log_time
    }
}

fn encode(mut command: Command) -> Bytes {
    command::encode(&mut command, SHARD.0, 1)
}

/// Locks the key `k` for transaction `id`.
fn lock(node: &Node, id: u8, exclusive: bool) -> impl Future<Output = u64> + use<> {
    lock_key(node, id, "k", exclusive)
}

fn lock_key(
    node: &Node,
    id: u8,
    key: &'static str,
    exclusive: bool,
) -> impl Future<Output = u64> + use<> {
    let locks = Some(key_locks([(key.into(), exclusive)]));
    submit(node, encode(command::prepare(Prepare { attempt: Some(attempt(id)), locks })), 0)
}

/// Commits `k` = `new` for the transaction that was prepared at the given log time.
fn commit(node: &Node, id: u8, prepared_at: u64) -> impl Future<Output = u64> + use<> {
    let writes =
        vec![TxnWrite { key: "k".into(), value: Some("new".into()), ..Default::default() }];
    let commit_time = prepared_at + 1;
    let resolutions = vec![Resolution { id: attempt(id).id, commit_time, writes }];
    submit(node, encode(command::resolve(Resolve { resolutions })), commit_time)
}

async fn until_waiting(node: &Node, count: usize) {
    until("the requests wait", || node.shared.waits.waiters(SHARD).len() == count).await;
}

fn at(level: ReadLevel) -> Option<ReadOptions> {
    let max_staleness = TIMEOUT.try_into().ok();
    Some(ReadOptions { level: level.into(), max_staleness, ..Default::default() })
}

async fn get(node: &Node, key: &'static str, level: ReadLevel) -> GetResponse {
    let get = GetRequest { key: key.into(), read: at(level), ..Default::default() };
    node.kv.get(patient(get)).await.expect("it is read").into_inner()
}

fn put() -> PutRequest {
    PutRequest { key: "k".into(), value: "put".into(), return_previous: true, ..Default::default() }
}

fn patient<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(TIMEOUT);
    request
}

/// Reads `k` by Get, MultiGet and Scan concurrently.
async fn read_all(node: &Node, level: ReadLevel) -> [Bytes; 3] {
    let many = async {
        let keys = vec!["a".into(), "k".into()];
        let request = patient(MultiGetRequest { keys, read: at(level), ..Default::default() });
        let mut messages = node.kv.multi_get(request).await.expect("it begins").into_inner();
        messages.next().await.expect("a message").expect("results").results.remove(1).value
    };
    let scan = async {
        let mut scan =
            node.scan("30S", ScanRequest { read: at(level), ..Default::default() }).await;
        scan.next().await.expect("a message").expect("rows").rows.remove(0).value
    };
    let (one, many, scan) = tokio::join!(get(node, "k", level), many, scan);
    [one.value, many, scan]
}

#[test]
fn a_get_waits_for_an_intent() {
    use ReadLevel::{Bounded, Lease, Linearizable, Session};
    block_on(async {
        let (node, asked, _server) = served_and_asked().await;
        node.put("k", "old".into()).await;
        let prepared_at = lock(&node, 1, true).await;
        let reads = [Linearizable, Lease, Session, Bounded].into_iter();
        let reads = reads.flat_map(|level| [&node, &asked].map(|node| read_all(node, level)));
        let (values, _) = tokio::join!(join_all(reads), async {
            until_waiting(&node, 4 * 2 * 3).await;
            // The second transaction began after the reads, so it may delay only scans.
            let (_, second) = tokio::join!(commit(&node, 1, prepared_at), lock(&node, 2, true));
            let only_scans = || node.shared.admission.reads.in_flight() == 0;
            until("the Gets and MultiGets are answered", only_scans).await;
            commit(&node, 2, second).await
        });
        assert_eq!(values.concat(), ["new"; 24]);
        until_waiting(&node, 0).await;
    });
}

#[test]
fn a_scan_shows_no_write_without_the_transaction_that_preceded_it() {
    run(|node| async move {
        node.put("k", "old".into()).await;
        let first = lock_key(&node, 1, "a", true).await;
        let scan = async {
            let message = node.scan("30S", ScanRequest::default()).await.next().await;
            let values: Vec<_> =
                message.unwrap().unwrap().rows.into_iter().map(|it| it.value).collect();
            assert_eq!(values, ["new", "later"]);
        };
        tokio::join!(scan, async {
            until_waiting(&node, 1).await;
            // The second transaction commits in another shard, and its client writes again.
            let second = lock(&node, 2, true).await;
            node.put("z", "later".into()).await;
            commit(&node, 1, first).await;
            let waiters = || node.shared.waits.waiters(SHARD);
            let has_priority = || waiters().iter().any(|it| it.kind == WaitKind::Transaction);
            until("younger Prepares give way to the scan", has_priority).await;
            commit(&node, 2, second).await
        });
    });
}

#[test]
fn stale_reads_other_keys_and_shared_intents_do_not_wait() {
    run(|node| async move {
        node.put("k", "old".into()).await;
        let prepared_at = lock(&node, 1, false).await;
        assert_eq!(read_all(&node, ReadLevel::Linearizable).await, ["old"; 3]);
        commit(&node, 1, prepared_at).await;

        lock(&node, 2, true).await;
        assert_eq!(read_all(&node, ReadLevel::Stale).await, ["old"; 3]);
        node.put("a", "free".into()).await;
        assert_eq!(get(&node, "a", ReadLevel::Linearizable).await.value, "free");
        let before = ScanRequest { end: "k".into(), ..Default::default() };
        assert_eq!(page(node.scan("30S", before).await).await.0, ["a"]);
        let shard = node.shared.engine.shards().get(SHARD).unwrap();
        // A single voter publishes the age from its last heartbeat with its next write.
        let write_until_known = async {
            while shard.age().is_none() {
                node.put("a", "free".into()).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(10), write_until_known).await.unwrap();
        for (key, has_age) in [("a", true), ("k", false)] {
            let receipt = get(&node, key, ReadLevel::Stale).await.receipt.unwrap();
            assert_eq!(receipt.age_bound.is_some(), has_age, "{key}");
        }
        assert_eq!(node.shared.metrics.calls.intent_waits.get(), 0);
    });
}

#[test]
fn a_key_that_stays_locked_fails_requests_on_every_path() {
    run(|node| async move {
        node.put("k", "1".into()).await;
        lock(&node, 1, true).await;
        let asked = Node::start(2, "");
        let paths = paths::all(&node.kv, &asked).await;
        let mut all = writes(&Common { key: "k".into(), ..Default::default() });
        all.retain(|asked| !matches!(asked.request, Sent::Cancel(_)));
        all.push(one(Operation::Get(GetRequest { key: "k".into(), ..Default::default() })));
        let each = paths.iter().flat_map(|path| all.iter().map(move |asked| (path, asked)));
        join_all(each.zip(0..).map(async |((path, asked), number)| {
            // A node answers 100 ms before the deadline, which is too little for all at once.
            let timeout = Duration::from_millis(2_000 + 40 * number);
            let is_get = matches!(asked.request, Sent::Operation(Operation::Get(_)));
            // A pipelined write must fail long before its deadline.
            let is_brief = path.name.contains("stream") && !is_get;
            let ended = path.ask(asked, if is_brief { TIMEOUT } else { timeout });
            let ended = tokio::time::timeout(TIMEOUT / 2, ended).await.unwrap();
            let Ended::Failed(failure) = ended else { panic!("{}: {ended:?}", path.name) };
            let expected = asked.subject.report(Failure::of(Reason::KeyLocked, ""));
            let summary = |it: &Failure| (it.reason(), it.code, it.outcome());
            assert_eq!(summary(&failure), summary(&expected), "{}: {failure:?}", path.name);
            assert!(failure.retry_after.is_some());
        }))
        .await;
        assert_eq!(get(&node, "k", ReadLevel::Stale).await.value, "1");
    });
}

#[test]
fn a_write_behind_a_proposed_prepare_is_proposed_again() {
    run(|node| async move {
        node.put("k", "old".into()).await;
        let locked = lock(&node, 1, true);
        let write = node.kv.put(patient(PutRequest { session: Some(session()), ..put() }));
        let (written, resolved_at) = tokio::join!(write, async {
            until_waiting(&node, 1).await;
            commit(&node, 1, locked.await).await
        });
        let written = written.unwrap().into_inner();
        assert!(!written.replayed && written.log_time > resolved_at);
        assert_eq!(written.previous.unwrap().value, "new");
    });
}

#[test]
fn a_forwarded_write_outlasts_the_wait_of_a_pipeline() {
    block_on(async {
        let (node, asked, _server) = served_and_asked().await;
        node.put("k", "old".into()).await;
        let prepared_at = lock(&node, 1, false).await;
        let (written, _) = tokio::join!(asked.kv.put(patient(put())), async {
            until("it is resent", || node.shared.metrics.calls.intent_waits.get() == 2).await;
            commit(&node, 1, prepared_at).await
        });
        assert!(written.unwrap().into_inner().applied);
    });
}

#[test]
fn the_retry_of_an_applied_write_does_not_wait() {
    run(|node| async move {
        let put = PutRequest { session: Some(session()), ..put() };
        node.kv.put(patient(put.clone())).await.unwrap();
        lock(&node, 1, true).await;
        assert!(node.kv.put(patient(put)).await.unwrap().into_inner().replayed);
    });
}

#[test]
fn waiters_do_not_use_up_the_concurrency_limit() {
    run(|node| async move {
        node.put("k", "old".into()).await;
        let prepared_at = lock(&node, 1, true).await;
        let limit = node.shared.admission.writes.limit();
        let reads = join_all((0..limit).map(|_| get(&node, "k", ReadLevel::Session)));
        let writes = join_all((0..limit).map(|_| node.kv.put(patient(put()))));
        let (_, written, _) = tokio::join!(reads, writes, async {
            until_waiting(&node, 2 * limit).await;
            node.put("a", "free".into()).await;
            assert!(get(&node, "a", ReadLevel::Linearizable).await.found);
            commit(&node, 1, prepared_at).await
        });
        assert!(written.iter().all(Result::is_ok));
    });
}

#[test]
fn a_seal_sends_waiters_to_the_children() {
    run(|node| async move {
        node.put("k", "old".into()).await;
        lock(&node, 1, true).await;
        // Another node holds the child, in which the transaction is already resolved.
        let (listener, address) = silent_node().await;
        let mut map = map_of(vec![MapNode { id: 2, ..holder(&address) }], 1);
        (map.epoch, map.shards[0].id) = (map.epoch + 1, 2);
        let child = Node::of_map(2, map.clone(), |_| {});
        let _server = serve_on(listener, &child.kv);
        child.put("k", "new".into()).await;

        let write = node.kv.put(patient(PutRequest { value: "new".into(), ..put() }));
        let (read, written, _) = tokio::join!(get(&node, "k", ReadLevel::Lease), write, async {
            until_waiting(&node, 2).await;
            submit(&node, command::encode_seal(SHARD.0), 0).await;
            until_waiting(&node, 0).await;
            node.shared.map.offer(Map::new(map))
        });
        assert_eq!(read.value, "new");
        assert_eq!(written.unwrap().into_inner().receipt.unwrap().shard, 2);
    });
}

#[test]
fn cancel_reports_a_transactions_branch_and_its_other_shards() {
    run(|node| async move {
        node.put("k", "old".into()).await;
        lock(&node, 1, true).await;
        let WriteSession { id: session_id, sequence, .. } = session();
        let (id, client) = SESSION_KEY.verify(&session_id).unwrap();
        let (id, client) = (id.as_bytes().to_vec().into(), client.as_bytes().to_vec().into());
        let result = Some(ProgramResult { succeeded: false, ..Default::default() });
        let decide = Decide {
            attempt: Some(attempt(1)),
            locks: Some(key_locks([("k".into(), true)])),
            outcome: Some(ProgramOutcome { applied: true, result, refusal: None }),
            content_digest: program_digest(0, &Default::default(), None).to_vec().into(),
            prepared: vec![SessionTokenPart { shard: 7, index: 70 }],
            ..Default::default()
        };
        let session =
            CommandSession { id, client, sequence, answered_below: 1, ..Default::default() };
        let commit_time = submit(&node, encode(command::decide(decide, Some(session))), 0).await;

        let cancel =
            CancelRequest { key: "anchor".into(), session_id, sequence, ..Default::default() };
        let settled = node.kv.cancel(patient(cancel)).await.unwrap().into_inner();
        assert_eq!((settled.applied, settled.succeeded), (true, Some(false)));
        assert_eq!((settled.revision, settled.log_time), (0, commit_time));
        let token = settled.token.unwrap();
        assert_eq!((token.index_of(1), token.index_of(7)), (settled.receipt.unwrap().index, 70));
    });
}
