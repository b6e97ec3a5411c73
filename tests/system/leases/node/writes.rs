//! Writes with a lease or a fence: their responses, retries, order and validation.

#![cfg(feature = "full")]

use bytes::Bytes;
use futures::{StreamExt, stream};
use quorate_client::txn;
use quorate_proto::v1::condition::Expect;
use quorate_proto::v1::pipeline_operation::Operation;
use quorate_proto::v1::{Outcome, pipeline_answer};

use super::*;

fn increment(key: &str, lock: &Lock) -> v1::IncrementRequest {
    let (lease_id, fence, lock) = (lock.lease_id(), lock.fence(), lock.name().clone());
    let key = key.to_owned().into();
    v1::IncrementRequest { key, delta: 1, lease_id, lock, fence, ..Default::default() }
}

/// Sends the increment of a new session, and returns it with its result.
async fn send_first(
    cluster: &Cluster,
    mut request: v1::IncrementRequest,
) -> (v1::IncrementRequest, Result<v1::IncrementResponse, v1::Failure>) {
    let opened = cluster.kv(1).open_session(v1::OpenSessionRequest::default()).await;
    let id = opened.expect("a session").into_inner().session_id;
    request.session = Some(v1::WriteSession { id, sequence: 1, ..Default::default() });
    let result = send(cluster, &request).await;
    (request, result)
}

/// Returns the response without the fields that differ between attempts.
async fn send(
    cluster: &Cluster,
    request: &v1::IncrementRequest,
) -> Result<v1::IncrementResponse, v1::Failure> {
    let response = cluster.kv(1).increment(within(TIMEOUT, request.clone())).await;
    let response = response.map_err(|status| failure(&status))?.into_inner();
    Ok(v1::IncrementResponse { receipt: None, token: None, ..response })
}

async fn cancel(cluster: &Cluster, request: v1::IncrementRequest) -> v1::CancelResponse {
    let (key, session_id) = (request.key, request.session.expect("a session").id);
    let cancel = v1::CancelRequest { key, session_id, sequence: 1, ..Default::default() };
    cluster.kv(1).cancel(cancel).await.expect("a Cancel").into_inner()
}

/// Writes beside the lock and in another shard, ends the lease, runs `change`, and retries.
async fn check_retries(cluster: &Cluster, change: impl FnOnce()) {
    let (client, keys) = (cluster.client(), [key(1, "n"), key(2, "n")]);
    let lease = grant_in(&client, 1, LONG).await;
    let (lock, mut sent) = (client.lock(key(1, "lock"), lease).await.expect("a lock"), Vec::new());
    for key in &keys {
        let (request, first) = send_first(cluster, increment(key, &lock)).await;
        let (first, got) = (first.expect("a write"), client.get(key.clone()).await.expect("a get"));
        assert_eq!(
            (first.revision, first.create_revision, first.log_time, lease),
            (got.revision, got.create_revision, got.log_time, got.lease_id)
        );
        sent.push((request, first));
    }
    assert!(client.revoke_lease(lease).await.expect("a revocation"));
    assert_eq!(count_present(&client, &keys).await, 0);
    change();
    for (request, first) in sent {
        let again = send(cluster, &request).await;
        assert_eq!(again, Ok(v1::IncrementResponse { replayed: true, ..first.clone() }));
        let settled = cancel(cluster, request.clone()).await;
        assert_eq!((settled.applied, settled.number, settled.revision), (true, 1, first.revision));

        let only_fence = v1::IncrementRequest { lease_id: 0, ..request.clone() };
        let only_lease = v1::IncrementRequest { lock: Bytes::new(), fence: 0, ..request };
        for (other, reason) in [(only_fence, Reason::Fenced), (only_lease, Reason::NoLease)] {
            let reused = send(cluster, &other).await.expect_err("another write");
            assert_eq!(reused.reason(), Reason::SequenceReused);
            let (other, refused) = send_first(cluster, other).await;
            let refused = refused.expect_err("a refusal");
            assert_eq!((refused.reason(), refused.outcome()), (reason, Outcome::NotApplied));
            assert_eq!(cancel(cluster, other).await.failure.map(|it| it.reason()), Some(reason));
        }
    }
    assert_eq!(count_present(&client, &keys).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_gets_its_first_response_after_the_lease_and_lock_have_ended() {
    check_retries(&start(1).await.0, || ()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_gets_its_first_response_after_a_merge_or_split() {
    let (cluster, _) = start(3).await;
    for change in ["shard merge 1 2", "shard split 3"] {
        check_retries(&cluster, || drop(kvctl(&cluster, change, 0))).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_write_method_keeps_its_guards_on_every_node() {
    let (cluster, client) = start(3).await;
    let lease_id = grant_in(&client, 2, LONG).await;
    let held = client.lock(key(1, "lock"), lease_id).await.unwrap();
    for (node, shard) in cluster.ids().into_iter().flat_map(|node| [(node, 1), (node, 2)]) {
        let (mut kv, key) = (cluster.kv(node), Bytes::from(key(shard, &format!("{node}"))));
        // Sends a request with a wrong fence, and then with the right one.
        macro_rules! fenced {
            ($stub:ident.$method:ident, $request:ident { $($field:ident: $value:expr),* }) => {{
                let (lock, fence) = (held.name().clone(), held.fence());
                let request =
                    v1::$request { lock, fence, $($field: $value,)* ..Default::default() };
                let wrong = v1::$request { fence: fence + 1, ..request.clone() };
                let wrong = $stub.$method(wrong).await;
                assert_eq!(failure(&wrong.unwrap_err()).reason(), Reason::Fenced);
                $stub.$method(request).await.unwrap().into_inner()
            }};
        }
        let check_stored = async |revision| {
            let got = client.get(key.clone()).await.unwrap();
            assert_eq!((got.revision, got.lease_id), (revision, lease_id));
        };
        let all = v1::AckLevel::All.into();
        let put = fenced!(kv.put, PutRequest { key: key.clone(), lease_id: lease_id, ack: all });
        assert_eq!(put.receipt.unwrap().ack, all);
        check_stored(put.revision).await;
        for holds in [true, false] {
            let expect = Some(v1::Condition { expect: Some(Expect::Revision(put.revision)) });
            let set = fenced!(
                kv.compare_and_set,
                CompareAndSetRequest { key: key.clone(), lease_id: lease_id, expect: expect }
            );
            assert_eq!((set.applied, set.create_revision), (holds, put.revision));
            check_stored(set.revision).await;
        }
        let action = Some(v1::batch_operation::Action::Put(v1::PutAction { value: "7".into() }));
        let step = v1::BatchOperation { key: key.clone(), action, lease_id, ..Default::default() };
        check_stored(fenced!(kv.batch, BatchRequest { operations: vec![step] }).revision).await;
        let sum = fenced!(kv.increment, IncrementRequest { key: key.clone(), delta: 1 });
        check_stored(sum.revision).await;
        let mut txns = v1::txn_client::TxnClient::new(cluster.channel(node));
        let [read, add] = [
            txn::program().then(txn::get(key.clone())),
            txn::program().then(txn::increment(key.clone(), 1)),
        ];
        for program in [read, add] {
            assert!(fenced!(txns.commit, CommitRequest { program: Some(program.build()) }).applied);
        }
        let gone = fenced!(kv.delete, DeleteRequest { key: key.clone(), return_previous: true });
        assert!(gone.revision > sum.revision && gone.create_revision == 0);
        assert_eq!(gone.previous.unwrap().value, "9");
        let absent = fenced!(kv.delete, DeleteRequest { key: key.clone() });
        assert_eq!((absent.found, absent.revision), (false, 0));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_write_of_a_pipeline_overtakes_one_that_waits_for_another_shard() {
    let (cluster, client) = start(3).await;
    let lock = client.lock(key(1, "lock"), grant_in(&client, 1, LONG).await).await.unwrap();
    for node in cluster.ids() {
        let guarded = increment(&key(2, &format!("{node}")), &lock);
        let leased = v1::IncrementRequest { lock: Bytes::new(), fence: 0, ..guarded.clone() };
        let plain = v1::IncrementRequest { lease_id: 0, ..leased.clone() };
        let operations =
            [plain.clone(), guarded, plain.clone(), leased, plain].into_iter().zip(1..);
        let operations = operations.map(|(request, id)| v1::PipelineOperation {
            id,
            operation: Some(Operation::Increment(request)),
            ..Default::default()
        });
        let frame = v1::PipelineRequest { operations: operations.collect(), ..Default::default() };
        // On a busy machine, a write can use up its second of waiting.
        let sums = until_async("all writes succeed", TIMEOUT, || pipeline(&cluster, node, &frame));
        let sums = sums.await;
        assert!(sums.len() == 5 && sums.is_sorted(), "{sums:?}");
    }
}

/// Sends increments in one frame. Returns their sums in the order of their ids, unless one fails.
async fn pipeline(cluster: &Cluster, node: u64, frame: &v1::PipelineRequest) -> Option<Vec<i64>> {
    let frames = cluster.kv(node).pipeline(stream::iter([frame.clone()])).await;
    let frames = frames.expect("a stream").into_inner();
    let mut answers: Vec<v1::PipelineAnswer> =
        frames.map(|frame| frame.expect("a frame").answers).concat().await;
    answers.sort_by_key(|answer| answer.id);
    let sums = answers.into_iter().map(|answer| match answer.result {
        Some(pipeline_answer::Result::Increment(sum)) => Some(sum.number),
        _ => None,
    });
    sums.collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_leases_and_fences_are_refused_with_their_field() {
    let (cluster, client) = start(1).await;
    kvctl(&cluster, "keyspace create log --partition round-robin --replicas 1", 0);
    let lease = grant_in(&client, 1, LONG).await;
    let lock = client.lock("lock", lease).await.unwrap();
    let valid = || increment("n", &lock);
    for (request, field) in [
        (v1::IncrementRequest { fence: 0, ..valid() }, "fence"),
        (v1::IncrementRequest { lock: Bytes::new(), ..valid() }, "lock"),
        (v1::IncrementRequest { lock: vec![1; 4_097].into(), ..valid() }, "lock"),
        (v1::IncrementRequest { ttl: LONG.try_into().ok(), ..valid() }, "lease_id"),
    ] {
        assert_eq!(send(&cluster, &request).await.unwrap_err().field, field);
    }
    let mut leases = v1::leases_client::LeasesClient::new(cluster.channel(1));
    let too_many = v1::KeepAliveRequest { ids: vec![1; 4_097], ..Default::default() };
    assert_eq!(failure(&leases.keep_alive(too_many).await.unwrap_err()).field, "ids");
    let no_ttl = leases.grant_lease(v1::GrantLeaseRequest::default()).await;
    assert_eq!(failure(&no_ttl.unwrap_err()).field, "ttl");
    assert_eq!(client.renew_leases([0, u64::MAX, lease]).await.unwrap().ended.len(), 2);
    assert_eq!(refusal(client.put("k", "v").lease(u64::MAX).await), Some(Reason::NoLease));
    assert_eq!(refusal(client.keyspace("log").grant_lease(LONG).await), Some(Reason::WrongKind));
    let apart = client.batch().put(key(1, "k"), "v").put(key(2, "k"), "v").guarded_by(&lock);
    assert_eq!(refusal(apart.await), Some(Reason::CrossShard));

    // A fence is checked against the key, so the result must not be acknowledged early.
    kvctl(&cluster, "keyspace alter default --async-lag 1s", 0);
    let (key, lock, ack) =
        (Bytes::from("{a}k"), Bytes::from("{a}lock"), v1::AckLevel::Leader.into());
    let early = v1::PutRequest { key, lock, fence: 1, ack, ..Default::default() };
    assert_eq!(failure(&cluster.kv(1).put(early).await.unwrap_err()).reason(), Reason::Fenced);
}
