//! The programs in tests/clients, which use etcd's Go client and the crate `etcd-client`.

#![cfg(feature = "full")]

use std::process::Command;

use quorate_tests::needs::{Need, met};
use quorate_tests::{Exit, WatchedProcess};

use super::etcdctl::Etcdctl;
use super::{leader, start};

#[tokio::test(flavor = "multi_thread")]
async fn each_increment_of_the_go_client_counts_once_under_faults() {
    if !met("each_increment_of_the_go_client_counts_once_under_faults", Need::EtcdClients) {
        return;
    }
    let mut cluster = start(3).await;
    let (mut client, input) = WatchedProcess::spawn_with_input(
        Command::new("etcd-increments").arg(Etcdctl::of(&cluster).0),
    );
    let mut progress = || {
        client.forget();
        (0..3).for_each(|_| _ = client.line(&["progress"]));
    };
    for id in cluster.ids() {
        progress();
        assert_eq!(cluster.stop(id), Exit::Code(0));
        cluster.start_all().await;
    }
    for _ in 0..3 {
        progress();
        let paused = leader(&cluster).await;
        cluster.pause(paused);
        progress();
        cluster.resume(paused);
        progress();
        cluster.kill(leader(&cluster).await);
        progress();
        cluster.start_all().await;
    }
    drop(input);
    let (exit, said) = (client.wait_exit(), client.rest());
    assert_eq!(exit, Exit::Code(0), "{said:?}");
    eprintln!("{:?}", said.last());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_rust_client_locks_and_elects() {
    if !met("the_rust_client_locks_and_elects", Need::EtcdClients) {
        return;
    }
    let cluster = start(3).await;
    let mut client =
        WatchedProcess::spawn(Command::new("etcd-elections").arg(Etcdctl::of(&cluster).0));
    assert_eq!(client.wait_exit(), Exit::Code(0), "{:?}", client.rest());
}
