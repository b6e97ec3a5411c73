//! Rejected requests name their cause and change nothing.

use bytes::Bytes;
use quorate_proto::v1::crdt_change::Action::{Add, Put, Remove};
use quorate_proto::v1::threshold::Predicate::MembersAtLeast;
use quorate_proto::v1::txn_client::TxnClient;
use quorate_proto::v1::*;
use quorate_tests::Cluster;
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::until_async;

use super::operations::Operation::{AwaitThreshold, ListKeys, Read, Update};
use super::operations::*;
use super::start;

fn put(key: &str, bytes: usize) -> UpdateRequest {
    change(key, "", Put(vec![7; bytes].into()))
}

pub async fn bad_input_changes_nothing(cluster: &Cluster) {
    use Reason::*;

    create_all(cluster, &[CrdtType::Register]).await;
    let node = at(cluster, 1, "register");
    let foreign = node.update(put("sealed", 1)).await.expect("a put").context;
    node.execute(seal("sealed")).await.expect("a seal");
    for _ in 0..16 {
        node.update(put("crowded", 1)).await.expect("a sibling");
    }
    let state = async || {
        let all = ListKeysRequest { entries: 1, exact: true, ..Default::default() };
        node.list_keys(all).await.map(|page| (page.values, page.seen)).expect("a listing")
    };
    let before = state().await;

    let in_context = |context: Bytes| {
        let mut request = put("k", 1);
        request.changes[0].context = context;
        Update(request)
    };
    let copies =
        |count, rule| UpdateRequest { copies: Some(Copies { count, rule }), ..put("k", 1) };
    for (operation, expected, words) in [
        (Update(put("", 1)), BadKey, "empty"),
        (Update(put(&"k".repeat(1025), 1)), BadKey, "1024"),
        (Update(put("k", 32_769)), TooLarge, "32768"),
        (Update(put("k", 3 << 20)), TooLarge, "2097152"),
        (Update(UpdateRequest { changes: vec![], ..put("k", 1) }), BadRequest, "no changes"),
        (Update(incr("k", 1, None)), WrongKind, "register"),
        (Update(change("k", "member", Add(true))), WrongKind, "register"),
        (Update(change("crowded", "", Remove(false))), BadRequest, "no action"),
        (Update(copies(2, 0)), BadRequest, "the shard has 1"),
        (Update(copies(0, 99)), BadRequest, "unknown rule"),
        (Update(copies(1, 1)), BadRequest, "both"),
        (in_context("nonsense".into()), BadContext, "malformed"),
        (in_context(foreign), BadContext, "another"),
        (Update(UpdateRequest { seen: vec!["x".into()], ..put("k", 1) }), BadContext, "seen"),
        (Update(put("sealed", 1)), Sealed, "sealed"),
        (Update(put("crowded", 1)), TooManySiblings, "16"),
        (Read(ReadRequest { reads: SETTLED, ..get("k") }), BadRequest, "settled"),
        (Read(ReadRequest { limit: 10_001, ..get("k") }), TooLarge, "10000"),
        (ListKeys(ListKeysRequest { shard: 1, ..Default::default() }), BadRequest, "no shard 1"),
        (AwaitThreshold(threshold("k", MembersAtLeast(1))), WrongKind, "register"),
        (seal(""), BadKey, "empty"),
        (erase(""), BadKey, "empty"),
    ] {
        let is_read = matches!(operation, Read(_) | ListKeys(_) | AwaitThreshold(_));
        let outcome = if is_read { Outcome::Unspecified } else { Outcome::NotApplied };
        let failure = node.execute(operation).await.expect_err(words);
        assert_eq!((failure.reason(), failure.outcome()), (expected, outcome), "{failure:?}");
        assert!(failure.message.contains(words), "{failure:?}");
    }
    for operation in [Update(put("k", 1)), Read(get("k")), ListKeys(Default::default()), erase("k")]
    {
        assert_eq!(reason(node.on("").execute(operation.clone()).await), Some(WrongKind));
        assert_eq!(reason(node.on("absent").execute(operation).await), Some(BadKeyspace));
    }
    let reclaim = ReclaimRightsRequest { key: "k".into(), ..Default::default() };
    assert_eq!(reason(node.reclaim_rights(reclaim).await), Some(WrongKind));
    assert_eq!(reason(node.explain(ExplainRequest::default()).await), Some(BadRequest));

    macro_rules! assert_wrong_kind {
        ($stub:ident.$function:ident($request:ident { $($field:ident $(: $value:expr)?)? })) => {
            let keyspace = "register".into();
            let request = $request { keyspace, $($field $(: $value)?,)? ..Default::default() };
            let failure = outcome($stub.$function(request).await).expect_err("a CRDT keyspace");
            assert_eq!(failure.reason(), WrongKind, "{failure:?}");
            assert!(failure.message.contains("the Crdt service"), "{failure:?}");
        };
    }
    let (mut kv, mut txn) = (cluster.kv(1), TxnClient::new(cluster.channel(1)));
    let kind = Some(txn_operation::Kind::DeleteRange(TxnRange::default()));
    let program = Some(Program { then: vec![TxnOperation { kind }], ..Default::default() });
    assert_wrong_kind!(kv.put(PutRequest { key: "k".into() }));
    assert_wrong_kind!(kv.get(GetRequest { key: "k".into() }));
    assert_wrong_kind!(kv.multi_get(MultiGetRequest { keys: vec!["k".into()] }));
    assert_wrong_kind!(kv.scan(ScanRequest {}));
    assert_wrong_kind!(kv.open_session(OpenSessionRequest {}));
    assert_wrong_kind!(txn.commit(CommitRequest { program }));
    let pipelined = cluster.client().get("k").keyspace("register").await;
    assert_eq!(pipelined.expect_err("a CRDT keyspace").reason(), Some(WrongKind));
    assert_eq!(state().await, before);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn an_update_that_a_full_journal_rejects_is_not_applied() {
    let mut cluster = start(3, &["--journal-bytes=1MiB"]).await;
    create_all(&cluster, &[CrdtType::Lww]).await;
    let node = at(&cluster, 1, "lww");
    node.update(put("0", 1)).await.expect("the writer is open");
    cluster.kill_together(&[2, 3]);
    let mut accepted = 0;
    let failure = loop {
        match node.update(put(&accepted.to_string(), 32 << 10)).await {
            Ok(_) => accepted += 1,
            Err(failure) => break failure,
        }
        assert!(accepted < 64, "the journal has no limit");
    };
    assert_eq!((failure.reason(), failure.outcome()), (Reason::JournalFull, Outcome::NotApplied));
    assert!(failure.message.contains("--journal-bytes"), "{failure:?}");
    assert_eq!(node.list_keys(Default::default()).await.expect("a page").values.len(), accepted);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_keyspace_over_its_quota_accepts_only_removes() {
    let cluster = start(1, &[]).await;
    let settings = Some(KeyspaceSettings { max_bytes: 4_096, ..Default::default() });
    let limited = CreateKeyspaceRequest { settings, ..keyspace(CrdtType::Lww) };
    cluster.client().create_keyspace(limited).await.expect("a keyspace");
    let node = at(&cluster, 1, "lww");
    let rejection = || async { reason(node.update(put("k", 8_192)).await) };
    assert_eq!(until_async("the quota is noticed", TIMEOUT, rejection).await, Reason::Quota);
    assert!(!node.predict(Update(put("k", 1))).await.expect("a plan").available);
    node.update(change("k", "", Remove(true))).await.expect("a remove");
}
