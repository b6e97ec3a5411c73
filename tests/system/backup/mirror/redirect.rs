//! Clients whose endpoint is a load balancer that is redirected after a switchover.

#![cfg(feature = "full")]

use std::sync::Arc;

use quorate_client::api::change_auth_request::Change;
use quorate_client::api::{AddUser, Reason};
use quorate_client::{Client, ClientConfig};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::until_async;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use super::{assert_has, fenced, follow, from};
use crate::backup::support::{kvctl, two_clusters};

const USER: &str = "app";
const PASSWORD: &str = "correct horse";

/// Passes connections on to `target`, and closes them when it is dropped.
async fn forward(listener: Arc<TcpListener>, target: String) {
    let mut connections = JoinSet::new();
    loop {
        let mut near = listener.accept().await.expect("a client").0;
        let mut far = TcpStream::connect(&target).await.expect("a node");
        connections.spawn(async move { tokio::io::copy_bidirectional(&mut near, &mut far).await });
    }
}

/// Their requests still go to the old cluster's node, and the new cluster rejects their logins.
#[tokio::test(flavor = "multi_thread")]
async fn writers_with_a_login_are_told_to_connect_again() {
    let (old, new) = two_clusters().await;
    let listener = Arc::new(TcpListener::bind("127.0.0.1:0").await.unwrap());
    let address = listener.local_addr().unwrap().to_string();
    let balancer = tokio::spawn(forward(Arc::clone(&listener), old.endpoint(1)));
    let connect = || Client::connect(ClientConfig::new([&address]).unwrap().timeout(TIMEOUT));

    let early = connect().await.unwrap();
    early.put("key", "early").await.unwrap();
    let mirror = follow(&old, &new, "");
    kvctl(&new, &from(&old, "switchover"));
    fenced(mirror);
    let late = connect().await.unwrap();
    for cluster in [&old, &new] {
        let roles = vec!["root".into()];
        let user = AddUser { user: USER.into(), password: PASSWORD.into(), roles };
        cluster.change_auth(Change::AddUser(user)).await;
        let admin = cluster.client();
        admin.stay_logged_in(USER, PASSWORD).await.unwrap();
        admin.change_auth(Change::Enable(true)).await.unwrap();
    }
    for client in [&early, &late] {
        client.stay_logged_in(USER, PASSWORD).await.unwrap();
        let error = client.put("key", "lost").await.unwrap_err();
        assert_eq!(error.reason(), Some(Reason::WrongMode), "{error}");
    }

    balancer.abort();
    let balancer = tokio::spawn(forward(listener, new.endpoint(1)));
    for client in [&early, &late] {
        let error = until_async("the client notices the new cluster", TIMEOUT, || async {
            Some(client.put("key", "lost").await.unwrap_err()).filter(|it| it.is_cluster_replaced())
        })
        .await;
        assert_has(&error.to_string(), "rejects the credentials");
        assert_has(&error.to_string(), "connect again");
    }
    balancer.abort();
}
