//! Exactly-once transactions, and Cancel.

use quorate_client::txn::CommitResponseExt;
use quorate_proto::v1::{CancelRequest, CancelResponse, CancelResult, Reason};

use super::*;

/// Takes `then` only the first time that it runs.
fn claim([first, second]: &Accounts) -> Program {
    txn::program()
        .when(txn::key(second.clone()).is_absent())
        .then(txn::increment(first.clone(), 1))
        .then(txn::increment(second.clone(), 2))
        .otherwise(txn::increment(second.clone(), 100))
        .build()
}

/// Settles a request that has a session.
pub(super) async fn cancel(cluster: &Cluster, node: u64, sent: &CommitRequest) -> CancelResponse {
    let WriteSession { id: session_id, sequence, .. } = sent.session.clone().expect("a session");
    let (key, keyspace) =
        (sent.program.as_ref().expect("a program").anchor(), sent.keyspace.clone());
    let cancel = CancelRequest { key, keyspace, session_id, sequence, ..Default::default() };
    until_async("the request is settled", TIMEOUT, || async {
        Some(cluster.kv(node).cancel(cancel.clone()).await.ok()?.into_inner())
    })
    .await
}

async fn check_replayed(cluster: &Cluster, sent: &CommitRequest, first: &CommitResponse) {
    assert!(first.succeeded() && !first.replayed);
    for node in cluster.ids() {
        let retry = commit(cluster, node, sent.clone()).await.expect("a retry");
        assert!(retry.replayed);
        assert_eq!(retry.result, first.result);
        assert_eq!((retry.revision, retry.log_time), (first.revision, first.log_time));
    }
    let settled = cancel(cluster, 1, sent).await;
    assert_eq!((settled.result(), settled.succeeded), (CancelResult::Answered, Some(true)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_after_commit_gets_the_first_branch() {
    let cluster = start(3).await;
    let client = cluster.client();
    for keys in [["{u}a", "{u}b"].map(String::from), accounts("once")] {
        let sent = in_session(&cluster, request("", claim(&keys))).await;
        let first = commit(&cluster, 1, sent.clone()).await.unwrap();
        check_replayed(&cluster, &sent, &first).await;
        let other = CommitRequest { program: Some(transfer(&keys)), ..sent };
        assert_eq!(commit(&cluster, 2, other).await.unwrap_err().reason(), Reason::SequenceReused);

        let late = in_session(&cluster, request("", transfer(&keys))).await;
        assert_eq!(cancel(&cluster, 3, &late).await.result(), CancelResult::Barred);
        assert_eq!(commit(&cluster, 1, late).await.unwrap_err().reason(), Reason::SequencePast);

        // A refusal is final too, even after its cause is gone.
        let refused = in_session(&cluster, request("", transfer(&keys))).await;
        assert_eq!(balances(&client, &keys).await, [1, 2]);
        for value in ["text", "2"] {
            client.put(keys[1].clone(), value).await.unwrap();
            let failure = commit(&cluster, 2, refused.clone()).await.unwrap_err();
            assert!(failure.reason() == Reason::NotANumber && failure.is_cached(), "{failure:?}");
        }
        assert_eq!(balances(&client, &keys).await, [1, 2]);
    }
    wait_resolved(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_retry_gets_the_first_branch_after_a_merge_or_split() {
    let cluster = start(1).await;
    for (name, change) in [("apart", "shard merge 1 2"), ("together", "shard split 3")] {
        let keys = accounts(name);
        let sent = in_session(&cluster, request("", claim(&keys))).await;
        let first = commit(&cluster, 1, sent.clone()).await.unwrap();
        assert_eq!(first.revision > 0, name == "together");
        kvctl(&cluster, change, 0);
        check_replayed(&cluster, &sent, &first).await;
        assert_eq!(balances(&cluster.client(), &keys).await, [1, 2]);
    }
    wait_resolved(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_retry_gets_its_response_while_its_keys_are_locked() {
    let (cluster, keys) = (start(1).await, accounts("locked"));
    let sent = in_session(&cluster, request("", claim(&keys))).await;
    let first = commit(&cluster, 1, sent.clone()).await.unwrap();
    wait_resolved(&cluster).await;
    commit_unresolved(&cluster, &cluster.client(), transfer(&keys)).await;
    check_replayed(&cluster, &sent, &first).await;
    release(&cluster, RESOLVE);
    assert_eq!(balances(&cluster.client(), &keys).await, [0, 3]);
}
