//! Runs the recipes against a cluster.

#![cfg(feature = "full")]

use std::time::Duration;

use futures::FutureExt;
use quorate_client::api::Reason;
use quorate_client::{Client, ClientConfig, txn};
use quorate_tests::cluster::TIMEOUT;
use rustix::process::Signal;
use tokio::sync::watch;

use super::cluster;
use super::recipes_example::{View, follow, register, run_for_leader};
use super::shell::Shell;

async fn connect(shell: &Shell) -> Client {
    let config = ClientConfig::new([shell.with_leased_ports("127.0.0.1:7401")]).unwrap();
    let client = Client::new(config.timeout(TIMEOUT));
    client.set_retention(Duration::from_secs(600)).await.unwrap();
    client
}

/// Runs `check` while `recipe` keeps running.
async fn during(recipe: impl Future<Output: std::fmt::Debug>, check: impl Future<Output = ()>) {
    tokio::select! {
        result = recipe => panic!("the recipe ended: {result:?}"),
        checked = tokio::time::timeout(TIMEOUT, check) => checked.unwrap(),
    }
}

#[tokio::test]
async fn from_rust() {
    let shell = cluster();
    let client = connect(&shell).await;
    tokio::join!(
        configuration_reload(&client).boxed_local(),
        service_discovery(&client).boxed_local(),
        leader_election(&client).boxed_local(),
        lock_handle(&client).boxed_local(),
    );
}

async fn configuration_reload(client: &Client) {
    let write = async |version: u8| {
        let puts = (0..8).map(|key| txn::put(format!("config/{key}"), vec![version]));
        puts.fold(client.txn(), |txn, put| txn.then(put)).await.unwrap();
    };
    write(0).await;
    let (sender, mut config) = watch::channel(View::new());
    let check = async {
        for version in 0..3 {
            config.changed().await.unwrap();
            let values: Vec<u8> = config.borrow().values().map(|value| value[0]).collect();
            assert_eq!(values, [version; 8]);
            write(version + 1).await;
        }
    };
    during(follow(client, "config/", &sender), check).await;
}

async fn service_discovery(client: &Client) {
    let (sender, mut instances) = watch::channel(View::new());
    let revoke = async || {
        let lease = client.get("web/a").await.unwrap().lease_id;
        // A repeated attempt returns `false`, so the watches below check the effect.
        client.revoke_lease(lease).await.unwrap();
    };
    let check = async {
        let registers_again = async {
            instances.wait_for(|view| view.values().eq(["a:80"])).await.unwrap();
            let mut changes = client.watch().key("web/a").await.unwrap();
            revoke().await;
            while changes.next().await.unwrap().unwrap().deleted {}
        };
        during(register(client, "web/a", "a:80"), registers_again).boxed_local().await;
        instances.wait_for(|view| !view.is_empty()).await.unwrap();
        revoke().await;
        instances.wait_for(View::is_empty).await.unwrap();
    };
    during(follow(client, "web/", &sender), check).await;
}

async fn leader_election(client: &Client) {
    let check = async {
        let (mut observer, mut fence) = (client.observe("scheduler"), 0);
        for _ in 0..2 {
            let leader = loop {
                if let Some(leader) = observer.next().await.unwrap() {
                    break leader;
                }
            };
            assert!(leader.fence > fence);
            fence = leader.fence;
            while !client.get("schedule").await.unwrap().value.ends_with(&leader.value) {}
            assert!(client.release_lock("scheduler", fence).await.unwrap());
        }
    };
    let candidates = ["a", "b"].map(|name| run_for_leader(client, name));
    during(futures::future::try_join_all(candidates), check).await;
}

async fn lock_handle(client: &Client) {
    let (holder, rival) = tokio::try_join!(client.lease(TIMEOUT), client.lease(TIMEOUT)).unwrap();
    let lock = client.lock("lock", holder.id()).await.unwrap();
    for wait in [Duration::ZERO, Duration::from_millis(50)] {
        assert!(client.lock("lock", rival.id()).try_for(wait).await.unwrap().is_none());
    }
    lock.proclaim("new").await.unwrap();
    let seen = client.lock_holder("lock").await.unwrap().unwrap();
    assert_eq!(
        (seen.fence, seen.lease_id, seen.value),
        (lock.fence(), lock.lease_id(), "new".into())
    );

    let empty = |_| std::future::ready(Ok::<_, quorate_client::Error>(()));
    client.transact(empty).guarded_by(&lock).await.unwrap();
    let stale = client.transact(empty).fence("lock", lock.fence() + 1).await;
    assert_eq!(stale.unwrap_err().reason(), Some(Reason::Fenced));
    let foreign = client.put("k", "v").guarded_by(&lock).keyspace("other").await;
    assert_eq!(foreign.unwrap_err().reason(), Some(Reason::BadRequest));
    let foreign = client.keyspace("other").transact(empty).guarded_by(&lock).await;
    assert_eq!(foreign.unwrap_err().reason(), Some(Reason::BadRequest));

    let (lost, released) = tokio::join!(lock.lost(), lock.release());
    assert_eq!((lost.reason(), released.unwrap()), (Some(Reason::Fenced), true));
    assert_eq!(lock.proclaim("late").await.unwrap_err().reason(), Some(Reason::Fenced));
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_and_leases_outlast_a_frozen_node() {
    let shell = cluster();
    // Enough clients that every node serves watches and renewals.
    let mut all = Vec::new();
    for _ in 0..3 {
        let client = connect(&shell).await;
        let mut watchers = Vec::new();
        for _ in 0..3 + all.len() {
            watchers.push(client.watch().prefix("k").await.unwrap());
        }
        all.push((client.lease(Duration::from_secs(10)).await.unwrap(), watchers));
    }
    let writer = connect(&shell).await;
    shell.jobs[1].signal(Signal::STOP);
    let frozen = tokio::time::Instant::now();
    writer.put("k", "v").await.unwrap();
    for (lease, watchers) in &mut all {
        for watcher in watchers {
            let event = tokio::time::timeout(TIMEOUT, watcher.next()).await.unwrap().unwrap();
            assert_eq!(event.unwrap().row.unwrap().value, "v");
        }
        tokio::time::timeout_at(frozen + lease.ttl(), lease.lost()).await.unwrap_err();
    }
}
