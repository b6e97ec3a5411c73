//! Leases through outages.

use std::time::Duration;

use quorate_proto::etcdserverpb::lease_client::LeaseClient;
use quorate_proto::etcdserverpb::{LeaseGrantRequest, LeaseTimeToLiveRequest};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::until_async;

use super::{KEYSPACE, connect, start, wait_serving};
use crate::cluster::membership::kvctl;

const TTL: i64 = 600;

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_outlasts_two_outages_between_renewals() {
    let mut cluster = start(1).await;
    let (node, [dead, live]) = (connect(&cluster, 1), [1, 2]);
    for id in [dead, live] {
        let grant = LeaseGrantRequest { ttl: TTL, id };
        LeaseClient::new(node.clone()).lease_grant(grant).await.unwrap();
    }
    let client = cluster.client();
    let native = client.grant_lease(Duration::from_secs(TTL.cast_unsigned())).await.unwrap().id;
    let remaining = async |id: i64| {
        let request = LeaseTimeToLiveRequest { id, keys: false };
        let response = LeaseClient::new(node.clone()).lease_time_to_live(request).await;
        response.ok().map(|it| it.into_inner().ttl)
    };
    let is_extended = async |id: i64| remaining(id).await.filter(|ttl| *ttl > TTL / 2);
    for outage in 1..=3 {
        // The clock makes each outage last twice the TTL.
        cluster.kill(1);
        cluster.start_node_with(1, &["--clock-offset-ms", &(outage * TTL * 2_000).to_string()]);
        wait_serving(&node).await;
        until_async("the lease is extended", TIMEOUT, || is_extended(live)).await;
        assert_eq!(is_extended(dead).await.is_some(), outage < 3, "outage {outage}");
        kvctl(&cluster, &format!("-k {KEYSPACE} lease keep-alive {live} --once"), 0);
    }
    until_async("the other leases expire", TIMEOUT, || async {
        let is_listed = kvctl(&cluster, "leases", 0).contains(&native.to_string());
        remaining(dead).await.filter(|ttl| *ttl == -1 && !is_listed)
    })
    .await;
    assert!(is_extended(live).await.is_some());
}
