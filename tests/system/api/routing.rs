//! Any node serves any key or reports the request's outcome. The clients are Python scripts that
//! use only grpcio.

#![cfg(feature = "full")]

use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;

use quorate_tests::needs::{Need, met};
use quorate_tests::python::python;
use quorate_tests::raw::key_in;
use quorate_tests::{Cluster, ClusterOptions};

/// As many that each of five nodes can lead one that it would not lead by itself.
const SHARDS: u32 = 16;

/// Runs a program against five nodes, with three replicas of each shard, and does to them what it
/// orders.
async fn run(name: &str) {
    let options = ClusterOptions { nodes: 5, shards: SHARDS, ..ClusterOptions::default() };
    let mut cluster = Cluster::start(options).await;
    // The programs expect the map to stay as it is, however long they take. A later return of the
    // meta group to its preferred leader would take an epoch.
    assert!(cluster.kvctl(&["transfer", "meta", "preferred"]).status.success());
    assert!(cluster.kvctl(&["balance", "off"]).status.success());
    let tags: Vec<String> = (1..=SHARDS).map(|shard| key_in(shard.into(), SHARDS, "tag")).collect();
    let mut program = python(&cluster, name)
        .args(["--tags", &tags.join(",")])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("python3 starts");
    let mut orders = program.stdin.take().expect("its input");
    for line in BufReader::new(program.stdout.take().expect("its output")).lines() {
        let line = line.expect("text");
        println!("{line}");
        let Some(order) = line.strip_prefix("order ") else { continue };
        let (what, nodes) = order.split_once(' ').expect("an order names nodes");
        for node in nodes.split(' ').map(|node| node.parse().expect("a node id")) {
            match what {
                "kill" => drop(cluster.kill(node)),
                "start" => cluster.start_node(node),
                "pause" => cluster.pause(node),
                "resume" => cluster.resume(node),
                _ => panic!("no such order: {line}"),
            }
        }
        if what == "start" {
            cluster.wait_ready().await;
        }
        orders.write_all(b"done\n").expect("it waits for this");
    }
    assert!(program.wait().expect("it ends").success(), "{name} says why");
}

#[tokio::test(flavor = "multi_thread")]
async fn every_call_is_answered_at_every_level_by_every_node() {
    if met("every_call_is_answered_at_every_level_by_every_node", Need::PythonGrpc) {
        run("calls.py").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_knows_what_came_of_its_calls_when_nodes_fail() {
    if met("a_client_knows_what_came_of_its_calls_when_nodes_fail", Need::PythonGrpc) {
        run("trouble.py").await;
    }
}
