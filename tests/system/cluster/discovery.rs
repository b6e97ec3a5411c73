//! Nodes with `--discover`: founding, joining, leaving, returning and replacing themselves.

mod hosts;

use std::collections::BTreeSet;
use std::time::Duration;
use std::{fs, thread};

use quorate_proto::v1::GetInfoRequest;
use quorate_proto::v1::cluster_client::ClusterClient;
use quorate_tests::wait::TIMEOUT;
use quorate_tests::{Exit, seed, until, until_async};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;
use tokio::net::{TcpListener, TcpStream};

use self::hosts::{ALL, Hosts};

#[test]
fn named_nodes_found_a_cluster_in_any_order() {
    let mut hosts = Hosts::with_tls("node-@");
    hosts.start("cba");
    hosts.wait_caught_up("abc");
    hosts.wait_members("a1 b2 c3");
    hosts.kvctl("put key value", 0);
    assert_eq!(hosts.kvctl("get key", 0).trim_end(), "value");
}

#[test]
#[cfg(feature = "full")]
fn named_nodes_join_idle_after_a_resize_and_return_under_new_ids() {
    let mut hosts = Hosts::with_tls("node-@");
    hosts.start("ecba");
    hosts.wait_caught_up("abce");
    let value = "v".repeat(4096);
    hosts.kvctl(&format!("put key {value}"), 0);
    hosts.start("d");
    hosts.wait_members("a1 b2 c3 e4 d5");
    hosts.kvctl("moves --wait", 0);
    hosts.kvctl("cluster resize 2", 5);
    hosts.kvctl("cluster resize 2 --if-reachable", 5);

    // One learns of its removal while it runs, and one at its next start.
    let old = ['d', 'e'].map(|name| (name, hosts.identity(name, "incarnation").unwrap()));
    assert!(hosts.kvctl("cluster resize 4", 0).contains("n4 is decommissioned"));
    assert_eq!(
        hosts.kvctl("cluster resize 4", 0).lines().next(),
        Some("the cluster knows 4 of 4 nodes")
    );
    hosts.kvctl("moves --wait", 0);
    hosts.kill("d");
    hosts.kvctl("health --wait", 0);
    hosts.kvctl("node remove d", 0);
    hosts.start("d");
    for (name, incarnation) in old {
        hosts.process(name).line(&[&format!("({name}) was removed")]);
        assert!(hosts.passes(name, "live") && !hosts.passes(name, "ready"));
        assert!(hosts.home.path().join(format!("{name}/aside/{incarnation}/sled")).exists());
    }
    hosts.wait_members("a1 b2 c3");
    hosts.kvctl("moves --wait", 0);
    assert!(hosts.kvctl("health --wait", 0).contains("3 of 3 nodes answer"));

    assert!(hosts.kvctl("cluster resize 4", 0).contains("d may join as n6"));
    hosts.kvctl("node admit e", 0);
    hosts.wait_members("a1 b2 c3 d6 e7");
    hosts.kill(ALL);
    hosts.start(ALL);
    hosts.wait_caught_up(ALL);
    assert_eq!(hosts.kvctl("get key", 0).trim_end(), value);
}

#[test]
#[cfg(feature = "full")]
fn an_empty_node_replaces_itself_only_if_asked_to_and_if_the_data_survives() {
    let mut hosts = Hosts::with_tls("shared");
    hosts.start("a");
    hosts.process('a').line(&["requires --shared-cert"]);
    assert_eq!(hosts.process('a').wait_exit(), Exit::Code(2));
    hosts.kill("a");
    hosts.flags += " --shared-cert";
    hosts.start("abc");
    hosts.wait_caught_up("abc");
    hosts.kvctl("put key 1", 0);

    hosts.wipe("a");
    hosts.start("a");
    hosts.process('a').line(&["kvctl node replace a"]);
    assert!(hosts.kvctl("status", 0).contains("an empty node is in its place"));
    hosts.kvctl("node replace a", 0);
    hosts.wait_caught_up("a");
    // The probe must not pass before the next node can be spared.
    hosts.flags += " --auto-replace";
    for name in ["b", "c"] {
        hosts.wipe(name);
        hosts.start(name);
        hosts.wait_caught_up(name);
    }
    assert_eq!(hosts.kvctl("get key", 0).trim_end(), "1");

    // A second node of a name stops asking to replace the first.
    let flags = hosts.flags.clone();
    hosts.flags += " --name b";
    hosts.start("d");
    hosts.flags = flags;
    hosts.process('d').line(&["n2 has this name and is running"]);
    hosts.process('d').line(&["is a member with another data directory"]);
    hosts.kill("d");

    hosts.kvctl("node label c disk=only", 0);
    hosts.kvctl("keyspace create single --shards 1 --replicas 1 --place disk=only", 0);
    hosts.kvctl("-k single put key 2", 0);
    let [mounted, unmounted] = ["c", "unmounted"].map(|name| hosts.home.path().join(name));
    hosts.kill("c");
    fs::rename(&mounted, &unmounted).unwrap();
    hosts.start("c");
    hosts.process('c').line(&["without n3, shard 3 would have no majority"]);
    hosts.wipe("c");
    fs::rename(&unmounted, &mounted).unwrap();
    hosts.start("c");
    hosts.wait_caught_up("c");
    assert_eq!(hosts.kvctl("-k single get key", 0).trim_end(), "2");
}

#[test]
#[cfg(feature = "full")]
fn wiped_founders_found_nothing_while_an_unlisted_member_reaches_one_of_them() {
    let mut hosts = Hosts::new();
    hosts.start("abcd");
    hosts.wait_caught_up("abcd");
    hosts.wipe("abc");
    hosts.cut('d', "ab");
    hosts.start("cba");
    hosts.process('c').line(&["waiting to join the existing cluster"]);
    // The reasons are in the order of the entries, so the other two have consented.
    let last = format!("form the cluster: {} is looking for an existing", hosts.peer_address('c'));
    for name in ['a', 'b'] {
        hosts.process(name).line(&[&last]);
        assert_eq!(hosts.identity(name, "cluster_id"), None);
    }
}

#[test]
#[cfg(feature = "full")]
fn the_last_listed_member_returns_empty_and_then_all_addresses_change() {
    let mut hosts = Hosts::new();
    hosts.flags += "--auto-replace";
    hosts.start(ALL);
    hosts.wait_caught_up(ALL);
    hosts.kvctl("put key 1", 0);
    hosts.kvctl("moves --wait", 0);
    hosts.kvctl("cluster resize 3 --only a,d,e", 0);
    hosts.kill("bc");
    for is_replaced_first in [false, true] {
        hosts.kvctl("moves --wait", 0);
        hosts.wipe("a");
        if is_replaced_first {
            hosts.kvctl("health --wait", 0);
            hosts.kvctl("node replace a", 0);
        }
        hosts.start("a");
        hosts.wait_caught_up("a");
    }
    hosts.renumber();
    hosts.start("ade");
    hosts.wait_caught_up("ade");
    assert_eq!(hosts.kvctl("get key", 0).trim_end(), "1");
}

#[test]
#[cfg(feature = "full")]
fn a_new_node_waits_for_missing_copies_also_after_a_restart() {
    let mut hosts = Hosts::new();
    hosts.start("abc");
    hosts.wait_caught_up("abc");
    let rows = String::from_iter((0..1000).map(|key| format!("{key}\t{}\n", "v".repeat(20_000))));
    fs::write(hosts.home.path().join("rows"), rows).unwrap();
    hosts.kvctl("load rows", 0);
    // Stopping writes a checkpoint. Without one, a shard moves as its log, which is not throttled.
    for name in "ab".chars() {
        hosts.process(name).signal(Signal::TERM);
        assert_eq!(hosts.process(name).wait_exit(), Exit::Code(0));
    }
    hosts.kill("abc");
    hosts.start("ab");
    hosts.kvctl("health --wait", 0);
    hosts.kvctl("node remove c --even-so", 0);
    hosts.flags += "--move-rate 1MiB";
    let probe = format!("health --caught-up --endpoint {}", hosts.client_address('d'));
    for _ in 0..2 {
        hosts.start("d");
        until("d waits for its copies", TIMEOUT, || {
            let (code, text) = hosts.run("kvnode", &probe);
            assert_ne!(code, 0, "{text}");
            text.contains("still wait for copies").then_some(())
        });
        hosts.kill("d");
    }
    hosts.flags.clear();
    hosts.start("d");
    hosts.wait_caught_up("d");
    hosts.kill("a");
    hosts.kvctl("health --wait", 0);
}

#[test]
#[cfg(feature = "full")]
fn a_founder_must_be_reachable_at_its_advertised_address() {
    let mut hosts = Hosts::new();
    hosts.start("ab");
    hosts.flags = format!("--advertise {}", hosts.peer_address('e'));
    hosts.start("c");
    for name in "abc".chars() {
        hosts.process(name).line(&["does not respond (at its --advertise address"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn clients_get_past_a_node_without_an_id_behind_their_address() {
    let mut hosts = Hosts::new();
    hosts.cut('d', "abc");
    hosts.start("abcd");
    hosts.wait_caught_up("abc");
    let balancer = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = balancer.local_addr().unwrap();
    let targets = ['d', 'd', 'a'].map(|name| hosts.client_address(name));
    tokio::spawn(async move {
        for target in targets.iter().cycle() {
            let mut from = balancer.accept().await.unwrap().0;
            let mut to = TcpStream::connect(target).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut from, &mut to).await });
        }
    });
    for line in ["put a 1", "keyspaces", "node label a x=y", "cluster resize 3"] {
        let (code, text) = hosts.run("kvctl", &format!("--endpoints {address} {line}"));
        assert_eq!(code, 0, "{line}: {text}");
    }
    // Other clients reconnect when the node asks them to.
    let plain = ClusterClient::connect(format!("http://{address}")).await.unwrap();
    let id = async || {
        Some(plain.clone().get_info(GetInfoRequest::default()).await.ok()?.into_inner().node_id)
    };
    until_async("a member responds", TIMEOUT, async || id().await.filter(|id| *id == 1)).await;
}

/// One founder keeps its directory. Without any, and cut off from all members, the founders could
/// not know of the cluster. Until that founder has recorded the cluster, wipes can erase every
/// record of it, and the founding then starts again.
fn run_schedule(seed: u64) {
    let (mut random, mut hosts) = (StdRng::seed_from_u64(seed), Hosts::new());
    let (kept, mut recorded) = (random.random_range(0..3_usize), BTreeSet::new());
    let kept_name = char::from(ALL.as_bytes()[kept]);
    hosts.flags += "--auto-replace";
    let mut count = |hosts: &Hosts| {
        recorded.extend(hosts.identity(kept_name, "cluster_id"));
        let mut clusters = recorded.clone();
        clusters.extend(ALL.chars().filter_map(|name| hosts.identity(name, "cluster_id")));
        assert!(clusters.len() <= 1, "seed {seed}: {clusters:?}");
        clusters.len()
    };
    // The first phase disturbs the founding, and the second one a cluster that exists.
    for _ in 0..2 {
        for _ in 0..10 {
            for (at, name) in ALL.char_indices() {
                match random.random_range(0..12) {
                    0 => hosts.kill(&ALL[at..=at]),
                    1 | 2 if at != kept => hosts.wipe(&ALL[at..=at]),
                    3 | 4 => hosts.cut(name, &ALL.replace(|_| random.random(), "")),
                    5..8 => hosts.cut(name, ""),
                    _ => {}
                }
                if random.random_bool(0.8) {
                    hosts.start(&ALL[at..=at]);
                }
            }
            // A state lasts for a moment, or about as long as a founder searches.
            let millis = if random.random() { 0..1_000 } else { 7_000..9_500 };
            thread::sleep(Duration::from_millis(random.random_range(millis)));
            count(&hosts);
        }
        ALL.chars().for_each(|name| hosts.cut(name, ""));
        hosts.start(ALL);
        until("a cluster forms", TIMEOUT, || hosts.identity(kept_name, "cluster_id"));
        assert_eq!(count(&hosts), 1);
    }
}

#[test]
#[cfg(feature = "full")]
fn no_order_of_starts_wipes_and_partitions_founds_two_clusters() {
    let first = seed();
    thread::scope(|scope| {
        for seed in first..first + 4 {
            scope.spawn(move || run_schedule(seed));
        }
    });
}
