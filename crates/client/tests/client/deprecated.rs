//! Deprecated aliases behave like the items that replaced them.
#![expect(deprecated)]

use bytes::Bytes;
use quorate_client::api::{Reason, VerifyShardRequest};
use quorate_client::{AdminRequest, IdentitySlot, Order, Sending, WriteId};
use quorate_fake_cluster::FakeCluster;

use crate::client;

#[tokio::test]
async fn every_write_sends_and_records_its_identity() {
    let fake = FakeCluster::start(3);
    let client = client(&fake).await;
    let session = Bytes::from_static(b"a-session-from-elsewhere");

    macro_rules! check {
        ($sequence:literal, $write:expr) => {
            let id = WriteId { session: session.clone(), sequence: $sequence };
            let slot = IdentitySlot::default();
            let sending: Sending<'_, _> =
                $write.identity(id.clone()).note_identity(&slot).into_future();
            sending.await.unwrap();
            assert_eq!(slot.get(), Some(id));
            assert_eq!(fake.writes().pop().unwrap().session.unwrap().sequence, $sequence);
        };
    }
    check!(101, client.put("a", "v"));
    check!(102, client.delete("a"));
    check!(103, client.compare_and_set("b", "v").if_absent());
    check!(104, client.increment("c", 1));
    check!(105, client.batch().put("d", "v"));
}

#[test]
fn of_name_is_the_inverse_of_name() {
    assert_eq!(Reason::of_name("NO_LEADER"), Some(Reason::NoLeader));
    assert_eq!(Reason::of_name("REASON_NO_LEADER"), None);
    assert_eq!(Reason::of_name("UNSPECIFIED"), None);
}

#[tokio::test]
async fn renamed_client_methods_work_under_both_names() {
    let fake = FakeCluster::single();
    let client = client(&fake).await;

    client.put("k", "v").await.unwrap();
    assert!(!client.session_token().parts.is_empty());
    assert_eq!(client.token(), client.session_token());

    let verify = VerifyShardRequest { shard: 1, ..Default::default() };
    let report = client.admin(AdminRequest::VerifyShard(verify.clone())).await.unwrap();
    assert_eq!(report.checks.len(), 1);
    assert_eq!(client.order(Order::VerifyShard(verify)).await.unwrap(), report);

    for (token, is_valid) in [("token\n", true), ("to\nken", false)] {
        assert_eq!(client.set_bearer_token(token).is_ok(), is_valid);
        assert_eq!(client.set_token(token).is_ok(), is_valid);
    }
}
