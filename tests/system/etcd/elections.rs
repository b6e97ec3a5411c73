//! The Lock and Election services: waiting, giving up, and failures.

use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::{
    CampaignRequest, CampaignResponse, LeaderResponse, LeaseGrantRequest, LeaseRevokeRequest,
    LockRequest, LockResponse, ObserveRequest, ProclaimRequest, RangeRequest, ResignRequest,
    UnlockRequest,
};
use quorate_proto::method::Method;
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::raw::within;
use quorate_tests::{until, until_async};
use tokio::task::JoinHandle;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::{assert_fails, bytes, call, connect, get, leader, responses, revision, start};

async fn wait_for_candidates(node: &Channel, count: i64) {
    until_async(&format!("{count} candidates"), TIMEOUT, || async {
        let all = RangeRequest { range_end: bytes("job0"), ..get("job/") };
        let found = KvClient::new(node.clone()).range(all).await.ok()?;
        (found.into_inner().count == count).then_some(())
    })
    .await;
}

async fn wait_for_second_attempt(node: &Channel, key: &str) {
    until_async("the second attempt", TIMEOUT, || async {
        let found = KvClient::new(node.clone()).range(get(key)).await.ok()?;
        (found.into_inner().kvs[0].version == 2).then_some(())
    })
    .await;
}

fn lock(node: &Channel, lease: i64) -> JoinHandle<Result<LockResponse, Status>> {
    let (node, request) = (node.clone(), LockRequest { name: bytes("job"), lease });
    tokio::spawn(async move { call(&node, Method::EtcdLock, request).await })
}

#[tokio::test(flavor = "multi_thread")]
async fn waiters_keep_their_order_through_a_failover_unless_they_leave() {
    let mut cluster = start(3).await;
    let victim = leader(&cluster).await;
    let node = &connect(&cluster, victim % 3 + 1);
    let mut queue = Vec::new();
    for (count, id) in (1..).zip([0x1a, 9, 10, 8, 7, -6]) {
        call::<()>(node, Method::EtcdLeaseGrant, LeaseGrantRequest { ttl: 600, id }).await.unwrap();
        queue.push(lock(node, id));
        wait_for_candidates(node, count).await;
    }
    let [holder, shared, cancelled, expired, second, third] = queue.try_into().unwrap();
    let key = holder.await.unwrap().unwrap().key;
    assert_eq!(key, "job/1a");
    let repeated = lock(node, 9);
    wait_for_second_attempt(node, "job/9").await;
    repeated.abort();
    assert_fails(shared.await.unwrap(), Code::Unknown, "session is expired");
    cancelled.abort();
    call::<()>(node, Method::EtcdLeaseRevoke, LeaseRevokeRequest { id: 8 }).await.unwrap();
    assert_fails(expired.await.unwrap(), Code::Unknown, "session is expired");
    wait_for_candidates(node, 3).await;

    // The first attempt must not remove the key that the second has taken over.
    let again = lock(node, 7);
    // A request is counted once its key is written. The death of the leader could fail that write.
    until("the second attempt waits", TIMEOUT, || {
        let (_, page) = cluster.page(victim % 3 + 1, "/metrics");
        let counts = page.lines().filter(|it| it.starts_with("quorate_requests_total{"));
        let locks = counts.filter(|it| it.contains("\"EtcdLock\""));
        let counted: u64 = locks.filter_map(|it| it.rsplit(' ').next()?.parse::<u64>().ok()).sum();
        (counted == 8).then_some(())
    });
    second.abort();
    cluster.kill(victim);
    wait_for_candidates(node, 3).await;
    assert!(!again.is_finished(), "the wait has ended: {:?}", again.await);
    call::<()>(node, Method::EtcdUnlock, UnlockRequest { key }).await.unwrap();
    assert_eq!(again.await.unwrap().unwrap().key, "job/7");
    wait_for_candidates(node, 2).await;
    assert!(!third.is_finished());
    call::<()>(node, Method::EtcdLeaseRevoke, LeaseRevokeRequest { id: 7 }).await.unwrap();
    assert_eq!(third.await.unwrap().unwrap().key, "job/-6");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_observer_sees_each_value_of_each_leader() {
    let cluster = start(1).await;
    let node = &connect(&cluster, 1);
    let observe = within(TIMEOUT, ObserveRequest { name: bytes("job") });
    let mut seen =
        responses::<_, LeaderResponse>(node, Method::EtcdObserve, observe).await.unwrap();
    let campaign = async |value: &str| {
        let request = CampaignRequest { name: bytes("job"), lease: 0, value: bytes(value) };
        call::<CampaignResponse>(node, Method::EtcdCampaign, request).await.unwrap().leader
    };
    let (leader, large) = (campaign("first").await, "v".repeat(300_000));
    let proclaim = async |value: &str| {
        let request = ProclaimRequest { leader: leader.clone(), value: bytes(value) };
        call::<()>(node, Method::EtcdProclaim, request).await
    };
    tokio::join!(campaign(&large), async {
        wait_for_candidates(node, 2).await;
        proclaim("second").await.and(proclaim("third").await).unwrap();
        call::<()>(node, Method::EtcdResign, ResignRequest { leader: leader.clone() })
            .await
            .unwrap();
    });
    assert_fails(proclaim("late").await, Code::Unknown, "election: not leader");
    let mut last = 0;
    for value in ["first", "second", "third", &large] {
        let LeaderResponse { header, kv } = seen.message().await.unwrap().unwrap();
        assert!(kv.unwrap().value == value && revision(header) > last);
        last = revision(header);
    }
}
