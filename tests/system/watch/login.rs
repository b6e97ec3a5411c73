//! The Rust client's watches and leases outlast its login.

#![cfg(feature = "full")]

use std::time::Duration;

use quorate_client::api::change_auth_request::Change;
use quorate_client::api::{AddUser, Reason};
use quorate_tests::cluster::{ADMIN, TIMEOUT};
use quorate_tests::{Cluster, ClusterOptions};
use tokio::time::timeout;

const PASSWORD: &str = "correct horse";

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_resumes_with_a_renewed_login() {
    let cluster = Cluster::start(ClusterOptions::of(1, 2, &["--login-ttl=6s"])).await;
    let user =
        AddUser { user: ADMIN.into(), password: PASSWORD.into(), roles: vec!["root".into()] };
    cluster.change_auth(Change::AddUser(user)).await;
    let (renewing, expiring) = (cluster.client_of(&[1]), cluster.client_of(&[1]));
    renewing.set_retention(Duration::from_secs(600)).await.unwrap();
    renewing.stay_logged_in(ADMIN, PASSWORD).await.unwrap();
    renewing.change_auth(Change::Enable(true)).await.unwrap();
    let mut watcher = renewing.watch().await.unwrap();
    let lease = renewing.lease(Duration::from_secs(5)).await.unwrap();

    // This login is the later one, so its expiry implies that of the first watch's.
    expiring.login(ADMIN, PASSWORD).await.unwrap();
    let mut doomed = expiring.watch().await.unwrap();
    let error = timeout(TIMEOUT, doomed.next()).await.unwrap().unwrap_err();
    assert_eq!(error.reason(), Some(Reason::Unauthenticated));

    renewing.put("k", "v").lease(lease.id()).await.unwrap();
    let event = timeout(TIMEOUT, watcher.next()).await.unwrap().unwrap().unwrap();
    assert_eq!(event.row.unwrap().lease_id, lease.id());
}
