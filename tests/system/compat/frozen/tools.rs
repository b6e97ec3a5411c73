//! The JSON output of mirrors, locks, elections and the remaining maintenance commands.

#![cfg(feature = "full")]

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use quorate_tests::cluster::TIMEOUT;
use quorate_tests::{Cluster, ClusterOptions, WatchedProcess, binaries, frozen, until};

use super::commands::see_line;
use super::features::run;
use crate::cluster::membership::kvctl;

const KIND: &str = "json-tools";

/// Each command, and the arguments with which it succeeds in this order.
const COMMANDS: &[(&str, &str)] = &[
    ("keyspace create", "stock --type bounded --shards 1"),
    ("keyspace create", "queue --partition round-robin --lanes 1"),
    ("incr", "-k stock key 2"),
    ("reclaim", "-k stock key --yes"),
    ("time accept", "0"),
    ("role add", "app"),
    ("auth export", "DIR/users.json"),
    ("role remove", "app"),
    ("auth import", "DIR/users.json"),
    ("bench transfer", "--count 5 --keys 4"),
    ("bench append", "-k queue --count 5"),
    ("backup create", "DIR/backups --keyspaces default"),
    ("keyspace show", "default"),
    ("put", "added v"),
    ("revert", "added --from DIR/backups --to now --dry-run"),
    ("revert", "added --from DIR/backups --to now"),
    ("backup holds", ""),
    ("backup release", "DIR/backups"),
    ("backup keygen", "DIR/backup.key"),
    ("apply", "DIR/apply.toml"),
    ("debug bundle", "DIR/bundle.json"),
    ("events --all", ""),
    ("top", ""),
];

/// Starts a command that runs until it is dropped, and adds the fields of its line with `text`.
fn start(
    cluster: &Cluster,
    (command, arguments): (&str, &str),
    text: &str,
    seen: &mut BTreeSet<String>,
) -> WatchedProcess {
    let line = format!("--endpoints {} -o json {command} {arguments}", cluster.endpoints());
    let mut process =
        WatchedProcess::spawn(Command::new(binaries::path("kvctl")).args(line.split(' ')));
    see_line(seen, &format!("kvctl {command}"), &process.line(&[text]));
    process
}

#[tokio::test(flavor = "multi_thread")]
async fn json_keeps_its_fields_and_their_types() {
    let (cluster, mut seen) =
        (Cluster::start(ClusterOptions::of(1, 1, &[])).await, BTreeSet::new());
    fs::write(cluster.directory().join("apply.toml"), "[keyspaces.shop]\nshards = 1\n").unwrap();
    // A node records elections only when it takes a sample.
    until("the first election is an event", TIMEOUT, || {
        kvctl(&cluster, "events --all", 0).contains("became the leader").then_some(())
    });
    run(&cluster, COMMANDS, &mut seen);
    // Its deeper fields depend on the moment, and are those of frozen messages.
    seen.retain(|it| {
        !it.starts_with("kvctl top:") || (it.matches('.').count() <= 2 && !it.contains("[]"))
    });

    let source = format!("default --from {} --as copy", cluster.endpoints());
    let _mirror = start(&cluster, ("mirror run", &source), "following", &mut seen);
    let failover =
        [("mirror status", ""), ("mirror switchover", &source), ("mirror promote", "default")];
    run(&cluster, &failover, &mut seen);

    let _lock = start(&cluster, ("lock", "lock"), "held", &mut seen);
    let _leader = start(&cluster, ("elect", "election value"), "held", &mut seen);
    run(&cluster, &[("elect --once", "election")], &mut seen);

    frozen::check_since(3, KIND, seen);
}
