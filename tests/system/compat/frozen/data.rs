//! Current nodes open released data directories and return every write at its revision.
//!
//! Each fixture comes from three nodes killed together, with a checkpoint and a log tail per shard.
//! The nodes' clocks are set back to that time, because the sessions would otherwise have expired.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use quorate_client::{Client, WriteId};
use quorate_tests::{Cluster, ClusterOptions, Exit, binaries, frozen};
use serde_json::Value;
use xxhash_rust::xxh3::xxh3_64;

use super::archive::{self, read};
use crate::compat::upgrade::keyspaces::add_keyspace;

/// The file with the id of a session whose responses the nodes have stored.
const SESSION: &str = "session";

/// What was done in that session, by sequence; the last one was never sent.
const IN_SESSION: [&str; 6] = ["put", "count", "{batch}1", "not-a-number", "deleted-0", "barred"];

/// A shard, so that it has rows of everything, and another one.
const SHARDS: u32 = 2;

fn options(store: &str) -> ClusterOptions {
    let arguments = ["--log-store", store, "--memory", "128MiB"].map(str::to_owned).to_vec();
    ClusterOptions { shards: SHARDS, arguments, ..ClusterOptions::default() }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn data_with_the_log_in_sled_is_as_it_was() {
    data_is_as_it_was("sled").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn data_with_the_log_in_files_is_as_it_was() {
    data_is_as_it_was("file").await;
}

async fn data_is_as_it_was(store: &str) {
    let kind = format!("data-{store}");
    if let Some(version) = frozen::freezes() {
        freeze(&version, store, &kind).await;
    }
    for version in frozen::versions() {
        let unpacked = archive::unpack(&version, &kind);
        let mut now = BTreeSet::from_iter(inspected(unpacked.path(), 3));
        let mut cluster = Cluster::prepare(options(store));
        archive::start(&mut cluster, unpacked.path()).await;
        now.extend(served(&cluster, unpacked.path()).await);
        frozen::check_version(&version, &kind, &now);

        let put = cluster.client().put("put", "again").await.expect("it takes writes");
        assert!(put.found && put.applied);
        add_keyspace(&cluster).await;
        cluster.wait_converged().await;
    }
}

/// What `kvnode inspect` finds in the directories, a line for each replica.
pub fn inspected(data: &Path, nodes: u64) -> Vec<String> {
    let mut lines = Vec::new();
    for id in 1..=nodes {
        let directory = data.join(format!("n{id}"));
        let inspect = |more: &str| {
            let mut inspect = Command::new(binaries::path("kvnode"));
            inspect.arg("inspect").arg("--data-dir").arg(&directory).arg(more);
            let output = inspect.output().expect("kvnode starts");
            let said = String::from_utf8_lossy(&output.stderr);
            assert_eq!(output.status.code(), Some(0), "{}: {said}", directory.display());
            String::from_utf8(output.stdout).expect("text")
        };
        let report: Value = serde_json::from_str(&inspect("--output=json")).expect("an object");
        for group in report["groups"].as_array().expect("a list") {
            lines.push(format!(
                "n{id} shard {}: term {}, voted for {}, log {} to {}, checkpoint {} at {}, \
                 {} rows, {} sessions, digest {}",
                group["shard"],
                group["term"],
                group["vote"],
                group["log"]["first"],
                group["log"]["last"],
                group["checkpoint"]["number"],
                group["checkpoint"]["index"],
                group["rows"],
                group["sessions"],
                group["digest"],
            ));
        }
        lines.push(format!("n{id}: {} committed entries", inspect("--entries").lines().count()));
    }
    lines
}

/// One line for each row, with its value and revisions.
pub async fn rows(client: &Client) -> Vec<String> {
    let rows = client.scan().collect().await.expect("a scan");
    let shown = |bytes: &[u8]| match bytes.len() {
        0..40 => format!("\"{}\"", bytes.escape_ascii()),
        long => format!("{long} bytes of xxh3 {:016x}", xxh3_64(bytes)),
    };
    rows.iter()
        .map(|row| {
            let (key, value) = (shown(&row.key), shown(&row.value));
            let (revision, created, time) = (row.revision, row.create_revision, row.log_time);
            format!("{key} = {value} at {revision}, created at {created}, log time {time}")
        })
        .collect()
}

/// What clients see: every row, and the answers that the session's writes got.
async fn served(cluster: &Cluster, data: &Path) -> Vec<String> {
    let client = cluster.client();
    let mut lines = rows(&client).await;
    for (key, sequence) in IN_SESSION.into_iter().zip(1..) {
        let write = write_id(data, sequence);
        let answer = client.cancel(key, &write).await.expect("the session lives");
        let failure = answer.failure.as_ref().map_or("no failure", |of| of.reason().name());
        lines.push(format!(
            "answer {sequence} to {key}: {}, applied {} at {}, found {}, number {}, {failure}",
            answer.result().as_str_name(),
            answer.applied,
            answer.revision,
            answer.found,
            answer.number,
        ));
    }
    let again = client.put("put", "in a session").write_id(write_id(data, 1)).await;
    let again = again.expect("its answer is remembered");
    lines.push(format!("put again: replayed {} at {}", again.replayed, again.revision));
    lines
}

fn write_id(data: &Path, sequence: u64) -> WriteId {
    format!("{}/{sequence}", read(data, SESSION)).parse().expect("a session and a sequence")
}

/// Makes the data of a version with the nodes of today, and writes down what they acknowledged.
async fn freeze(version: &Path, store: &str, kind: &str) {
    let mut cluster = Cluster::start(options(store)).await;
    let data = cluster.directory().to_owned();
    let client = cluster.client();
    let session = client.open_session().await.expect("a session").session_id;
    fs::write(data.join(SESSION), hex(&session)).expect("a file");
    write(&client, &data).await;
    // The end writes a checkpoint; and the next one has versions over those of the first.
    for round in 0..2 {
        for id in cluster.ids() {
            cluster.send_sigterm(id);
        }
        for id in cluster.ids() {
            assert_eq!(cluster.wait_exit(id), Exit::Code(0), "node {id}");
        }
        cluster.start_all().await;
        write_more(&client, round).await;
    }
    cluster.wait_converged().await;
    let mut lines = served(&cluster, &data).await;
    cluster.kill_all();
    lines.extend(inspected(&data, 3));
    frozen::write(version, kind, lines);
    archive::pack(&cluster, &[SESSION], version, kind);
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Rows of every kind: short, empty and long ones, counters, a Batch, deletes, and in a session
/// each kind of answer.
async fn write(client: &Client, data: &Path) {
    for number in 0..20 {
        for name in ["kept", "changed", "deleted"] {
            let put = client.put(format!("{name}-{number}"), format!("{name} {number}"));
            put.await.expect("it is acknowledged");
        }
    }
    client.put("empty", "").await.expect("it is acknowledged");
    client.put([0, 1, 0xfe, 0xff].to_vec(), [0xff; 3].to_vec()).await.expect("it is acknowledged");
    client.put("k".repeat(4096), "of the longest key").await.expect("it is acknowledged");
    client.put("pieces", "piece ".repeat(5_000)).await.expect("it is acknowledged");
    client.put("one-shot", "v").one_shot().await.expect("it is acknowledged");
    client.put("without", "a session").without_session().await.expect("it is acknowledged");

    let write = |sequence| write_id(data, sequence);
    client.put("put", "in a session").write_id(write(1)).await.expect("it is acknowledged");
    client.increment("count", 41).write_id(write(2)).await.expect("it is acknowledged");
    let batch = client.batch().put("{batch}1", "one").increment("{batch}2", 2).get("{batch}3");
    batch.write_id(write(3)).await.expect("it is acknowledged");
    client.put("not-a-number", "x").await.expect("it is acknowledged");
    let refused = client.increment("not-a-number", 1).write_id(write(4)).await;
    refused.expect_err("it is not a number");
    client.delete("deleted-0").write_id(write(5)).await.expect("it is acknowledged");
}

async fn write_more(client: &Client, round: u32) {
    for number in 0..10 {
        let changed = client.put(format!("changed-{number}"), format!("in round {round}"));
        changed.await.expect("it is acknowledged");
        let deleted = client.delete(format!("deleted-{}", number + 10 * round));
        deleted.await.expect("it is acknowledged");
    }
    client.increment("count", 1).await.expect("it is acknowledged");
}
