//! The JSON output of the commands that manage nodes, shards, users and certificates.

#![cfg(feature = "full")]

use std::collections::BTreeSet;

use quorate_tests::cluster::TIMEOUT;
use quorate_tests::named::fill;
use quorate_tests::{Cluster, ClusterOptions, frozen, until};

use super::commands::see;
use crate::security::owns;

const KIND: &str = "json-admin";

/// Each command, and the arguments with which it succeeds in this order.
const COMMANDS: &[(&str, &str)] = &[
    ("role add", "app"),
    ("grant", "app read,write --prefix b/"),
    ("revoke", "app write --prefix b/fixed/"),
    ("user add", "grace --role app"),
    ("user roles", "grace --add ada"),
    ("user password", "grace"),
    ("user limit", "grace --requests 500 --bytes 100000 --in-flight 8"),
    ("token create", "grace job --valid 1h"),
    ("users", ""),
    ("roles", ""),
    ("whoami", ""),
    ("auth status", ""),
    ("auth rotate-key", ""),
    ("token revoke", "grace job"),
    ("user remove", "grace"),
    ("role remove", "app"),
    ("auth disable", ""),
    ("auth enable", ""),
    ("balance off", ""),
    ("verify", ""),
    ("node label", "1 zone=a"),
    ("node admit", "4"),
    ("node decommission", "1 --dry-run"),
    ("cluster set replicas", "1 --dry-run"),
    ("cluster set leader-zones", "a --dry-run"),
    ("cluster set replica-zones", "--any --dry-run"),
    ("balance plan", ""),
    ("shard split", "1"),
    ("shard merge", "5 6"),
    ("moves", ""),
    ("events", ""),
    ("cert ca", "--dir DIR"),
    ("cert node", "1 --dir DIR"),
    ("cert client", "ada --dir DIR"),
];

#[tokio::test(flavor = "multi_thread")]
async fn json_keeps_its_fields_and_their_types() {
    let mut cluster = Cluster::prepare(ClusterOptions::of(4, 4, &[]));
    cluster.secure();
    cluster.start_all().await;
    fill(&cluster.client(), "a/", 8).await;
    cluster.add_user("ada", owns("a/")).await;
    cluster.enable_auth().await;
    cluster.settle().await.expect("nothing moves");
    let certificates = cluster.directory().join("issued").display().to_string();

    let mut seen = BTreeSet::new();
    for (command, arguments) in COMMANDS {
        let line = format!("{command} {arguments} -o json --timeout 60s");
        let words = line.split_whitespace().map(|it| if it == "DIR" { &certificates } else { it });
        let words: Vec<&str> = words.collect();
        let mut output = until(&line, TIMEOUT, || {
            let output = cluster.kvctl_with_input(&words, b"correct horse\n");
            // Exit code 3 means "not applied", for example during an election.
            (output.status.code() != Some(3)).then_some(output)
        });
        assert!(output.status.success(), "{line}: {output:?}");
        // Progress messages depend on timing.
        output.stderr.clear();
        see(&mut seen, &format!("kvctl {command}"), &output);
    }
    frozen::check_since(2, KIND, seen);
}
