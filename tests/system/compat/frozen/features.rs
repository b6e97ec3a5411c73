//! The JSON output and the data of named keyspaces, transactions, expiry, CRDTs, the change
//! history, leases, backups and the etcd API.

mod level_7;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::lease_client::LeaseClient;
use quorate_proto::etcdserverpb::request_op::Request;
use quorate_proto::etcdserverpb::{
    CompactionRequest, LeaseGrantRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    WatchCreateRequest,
};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::{Cluster, ClusterOptions, Exit, frozen, until};

use super::commands::see;
use super::{archive, data};
use crate::cluster::membership::kvctl;
use crate::durability::value_files;
use crate::etcd::gateway::http;
use crate::etcd::{KEYSPACE, Watch, connect, get, put, revision, wait_serving};

const JSON: &str = "json-features";
const DATA: &str = "features";

/// The files with a lease, a cut and the compaction revision, which replace these words.
const NOTES: [&str; 3] = ["LEASE", "CUT", "COMPACTED"];

/// Each command, and the arguments with which it succeeds in this order.
const SETUP: &[(&str, &str)] = &[
    ("keyspace create", "logs --partition range --split-at m --retention 7d"),
    ("keyspace create", "users --partition list --list eu=de,fr --shards 1"),
    ("keyspace create", "events --partition round-robin --lanes 2"),
    ("keyspace create", "counter --type counter --shards 1"),
    ("keyspace create", "bounded --type bounded --shards 1"),
    ("keyspace create", "set --type set --shards 1"),
    ("keyspace create", "register --type register --shards 1"),
    ("keyspace create", "lww --type lww --shards 1"),
    ("keyspace create", "map --type map --shards 1"),
    ("keyspace create", "k8s --etcd --retention 7d"),
    ("keyspace alter", "users --list eu=it --max-bytes 1GiB"),
    ("incr", "-k counter sealed 3 --copies all"),
    ("await", "-k counter sealed --increments 3"),
    ("seal", "-k counter sealed"),
    ("erase", "-k counter erased"),
];

/// Writes, in which `N` is the number of the round.
const WRITES: &[(&str, &str)] = &[
    ("put", "-k logs expires-N v --ttl 1year"),
    ("put", "-k logs leased-N v --lease LEASE"),
    ("put", "-k users de/N v --ack all"),
    ("append", "-k events N"),
    ("txn", "-k logs DIR/program.json"),
    ("incr", "-k counter key 2 --copies all"),
    ("incr", "-k bounded key 2 --copies all"),
    ("add", "-k set key kept-N removed --copies all"),
    ("remove", "-k set key removed --copies all"),
    ("put", "-k register key N --copies all"),
    ("put", "-k lww key N --copies all"),
    ("put", "-k map key v --field N --copies all"),
];

/// Writes in the formats of level 6: large values that a key and a change own, the takeover of a
/// key, a hold, a revision floor, an import and a demand for history.
const LEVEL_6_WRITES: &[(&str, &str)] = &[
    ("put", "-k logs large-N --file DIR/large"),
    ("put", "-k logs taken-N --file DIR/large"),
    ("put", "-k logs taken-N v --lease LEASE"),
    ("backup create", "DIR/backups-N --keyspaces logs"),
    ("keyspace create", "copy-N --shards 1"),
    ("keyspace drop", "copy-N --yes"),
    ("backup restore", "DIR/backups-N --keyspaces logs --as copy-N"),
    ("cut", "-k users"),
];

/// Reads whose results depend only on the stored data.
const READS: &[(&str, &str)] = &[
    ("dump", "-k logs"),
    ("scan", "-k logs --at CUT"),
    ("watch", "-k logs --after CUT --until now --ordered --previous"),
    ("dump", "-k users"),
    ("dump", "-k events"),
    ("scan", "-k counter --exact"),
    ("get", "-k bounded key --exact"),
    ("get", "-k set key --exact"),
    ("get", "-k register key --exact"),
    ("get", "-k lww key --exact"),
    ("get", "-k map key --exact"),
];

const OTHERS: &[(&str, &str)] = &[
    ("keyspaces", ""),
    ("keyspace show", "users"),
    ("keyspace show", "k8s"),
    ("explain", "-k counter get key --exact"),
    ("txns", ""),
    ("expire", "-k logs a 1h"),
    ("expire", "-k logs a never"),
    ("leases", "-k logs"),
    ("lease show", "-k logs LEASE"),
    ("lease keep-alive", "-k logs LEASE --once"),
    ("backup create", "DIR/backups --keyspaces logs --no-hold"),
    ("backup list", "DIR/backups"),
    ("backup verify", "DIR/backups"),
    ("backup restore", "DIR/backups --keyspaces logs --as restored"),
    ("backup prune", "DIR/backups --keep 1"),
    ("keyspace mode", "users read-only"),
    ("keyspace drop", "restored --yes"),
    ("lease revoke", "-k logs LEASE"),
];

pub fn prepare() -> Cluster {
    let mut cluster = Cluster::prepare(ClusterOptions::of(3, 1, &["--memory", "256MiB"]));
    cluster.serve_etcd(KEYSPACE);
    cluster
}

fn expand(arguments: &str, directory: &Path) -> String {
    let line = NOTES
        .into_iter()
        .filter(|it| arguments.contains(it))
        .fold(arguments.to_owned(), |line, note| {
            line.replace(note, archive::read(directory, note).trim())
        });
    line.replace("DIR", &directory.display().to_string())
}

/// Runs commands, and adds their JSON fields to `seen`.
pub fn run(cluster: &Cluster, commands: &[(&str, &str)], seen: &mut BTreeSet<String>) {
    for (command, arguments) in commands {
        let arguments = expand(arguments, cluster.directory());
        let line = format!("{command} {arguments} -o json --timeout 60s");
        let mut output = until(&line, TIMEOUT, || {
            let output = cluster.kvctl(&line.split_whitespace().collect::<Vec<_>>());
            (output.status.code() != Some(3)).then_some(output)
        });
        assert!(output.status.success(), "{line}: {output:?}");
        output.stderr.clear();
        see(seen, &format!("kvctl {command}"), &output);
    }
}

/// Creates the keyspaces and the notes.
pub async fn set_up(cluster: &Cluster, seen: &mut BTreeSet<String>) {
    let note =
        |name: &str, text: &str| fs::write(cluster.directory().join(name), text).expect("a file");
    let program = r#"{"then": [{"op": "increment", "key": "a"}, {"op": "increment", "key": "z"}]}"#;
    note("program.json", program);
    run(cluster, SETUP, seen);
    run(cluster, &[("put", "-k logs a 10"), ("cut", "-k logs"), ("lease grant", "1d")], seen);
    note("LEASE", &kvctl(cluster, "-k logs lease grant 1d", 0));
    note("CUT", &kvctl(cluster, "-k logs cut", 0));

    let node = connect(cluster, 1);
    wait_serving(&node).await;
    let grant = LeaseGrantRequest { ttl: 86_400, id: 7 };
    LeaseClient::new(node.clone()).lease_grant(grant).await.expect("it is acknowledged");
    let mut kv = KvClient::new(node);
    kv.put(put("a", "compacted")).await.expect("it is acknowledged");
    let revision =
        revision(kv.put(put("a", "kept")).await.expect("it is acknowledged").into_inner().header);
    kv.compact(CompactionRequest { revision, physical: false }).await.expect("it is acknowledged");
    note("COMPACTED", &revision.to_string());
}

pub async fn write(cluster: &Cluster, round: &str, seen: &mut BTreeSet<String>) {
    for (command, arguments) in WRITES {
        run(cluster, &[(command, &arguments.replace('N', round))], seen);
    }
    // The events of one revision follow the operations, and not the keys.
    let puts = [PutRequest { lease: 7, ..put("z", round) }, put("a", round)];
    let success = puts.map(|it| RequestOp { request: Some(Request::RequestPut(it)) }).into();
    let txn = TxnRequest { success, ..Default::default() };
    KvClient::new(connect(cluster, 1)).txn(txn).await.expect("it is acknowledged");
}

fn write_level_6(cluster: &Cluster, round: &str) {
    fs::write(cluster.directory().join("large"), round.repeat(600)).expect("a file");
    for (command, arguments) in LEVEL_6_WRITES {
        run(cluster, &[(command, &arguments.replace('N', round))], &mut BTreeSet::new());
    }
}

/// The results of [`LEVEL_6_WRITES`] that [`READS`] do not print.
async fn attributes(cluster: &Cluster) -> Vec<String> {
    let (map, mut lines) = (cluster.newest_map().await.expect("the map"), Vec::new());
    for name in ["logs", "copy-1", "copy-2"] {
        let Some(keyspace) = map.keyspace_named(name) else { continue };
        lines.push(format!("{name}: revisions from {}", keyspace.min_revision));
        lines.extend(keyspace.holds.iter().map(|hold| format!("{name}: hold {}", hold.name)));
        let client = cluster.client().keyspace(name);
        for row in client.scan().timeout(TIMEOUT).collect().await.expect("a scan") {
            let (key, bytes, lease) = (row.key.escape_ascii(), row.value.len(), row.lease_id);
            let revisions = [row.create_revision, row.takeover_revision, row.revision];
            lines.push(format!("{name}: {key} has {bytes} bytes, lease {lease}, {revisions:?}"));
        }
    }
    lines
}

/// One line for each result of a read.
pub async fn served(cluster: &Cluster, directory: &Path) -> Vec<String> {
    let mut lines = Vec::new();
    for (command, arguments) in READS {
        let line = format!("{command} {}", expand(arguments, directory));
        let output = until(&line, TIMEOUT, || {
            Some(cluster.kvctl(&line.split(' ').collect::<Vec<_>>()))
                .filter(|it| it.status.success())
        });
        let text = String::from_utf8(output.stdout).expect("text");
        assert!(!text.is_empty(), "{line}");
        lines
            .extend(text.lines().map(|line| format!("{command} {arguments}: {}", line.trim_end())));
    }
    kvctl(cluster, "-k counter incr sealed", 5);
    kvctl(cluster, &expand("-k logs lease keep-alive LEASE --once", directory), 0);

    let (node, compacted) =
        (connect(cluster, 1), expand("COMPACTED", directory).parse().expect("a revision"));
    wait_serving(&node).await;
    for revision in [compacted - 1, compacted, 0] {
        let all = RangeRequest { range_end: "\0".into(), revision, ..get("\0") };
        let found = KvClient::new(node.clone()).range(all).await;
        let found = found.map(|it| it.into_inner().kvs).map_err(|it| it.message().to_owned());
        lines.push(format!("etcd range at {revision}: {found:?}"));
    }
    let (key, range_end, start_revision) = ("\0".into(), "\0".into(), compacted);
    let all = WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
    let ((mut watch, _), mut events) = (Watch::open(&node, all).await, Vec::new());
    while events.len() < 5 {
        events.extend(watch.next().await.events.into_iter().flat_map(|it| it.kv));
    }
    lines.extend(events.iter().enumerate().map(|(at, kv)| format!("etcd event {at}: {kv:?}")));
    lines
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn json_keeps_its_fields_and_their_types() {
    let (mut cluster, mut seen) = (prepare(), BTreeSet::new());
    cluster.start_all().await;
    set_up(&cluster, &mut seen).await;
    write(&cluster, "1", &mut seen).await;
    let reads: Vec<_> = READS.iter().copied().filter(|(command, _)| *command != "dump").collect();
    run(&cluster, &reads, &mut seen);
    run(&cluster, OTHERS, &mut seen);
    frozen::check_since(3, JSON, seen);

    let (_, page) = http(&cluster.etcd_endpoint(KEYSPACE, 1), "GET /metrics", "").expect("a page");
    let types = page.lines().filter_map(|line| line.strip_prefix("# TYPE "));
    frozen::check_since(5, "etcd-metrics", types.map(str::to_owned));
}

#[tokio::test(flavor = "multi_thread")]
async fn released_data_opens() {
    if let Some(version) = frozen::freezes() {
        freeze(&version).await;
    }
    for version in frozen::sample_since(3) {
        let (unpacked, mut cluster) = (archive::unpack(&version, DATA), prepare());
        let mut now = BTreeSet::from_iter(data::inspected(unpacked.path(), 3));
        let port = level_7::serve_http(&mut cluster);
        archive::start(&mut cluster, unpacked.path()).await;
        now.extend(served(&cluster, unpacked.path()).await);
        now.extend(attributes(&cluster).await);
        now.extend(level_7::served(&cluster, &port).await);
        frozen::check_version(&version, DATA, &now);
        cluster.wait_converged().await;
    }
}

async fn freeze(version: &Path) {
    let (mut cluster, seen) = (prepare(), &mut BTreeSet::new());
    let port = level_7::serve_http(&mut cluster);
    cluster.start_all().await;
    set_up(&cluster, seen).await;
    level_7::set_up(&cluster);
    write(&cluster, "1", seen).await;
    write_level_6(&cluster, "1");
    level_7::write(&cluster, &port, "1").await;
    // A clean shutdown writes checkpoints. The changes after it are only in the logs.
    for id in cluster.ids() {
        assert_eq!(cluster.stop(id), Exit::Code(0), "node {id}");
        assert!(!value_files::files(&cluster, id).is_empty(), "node {id} has no value file");
    }
    cluster.start_all().await;
    write(&cluster, "2", seen).await;
    write_level_6(&cluster, "2");
    level_7::write(&cluster, &port, "2").await;
    let mut lines = served(&cluster, cluster.directory()).await;
    lines.extend(attributes(&cluster).await);
    lines.extend(level_7::served(&cluster, &port).await);
    cluster.wait_converged().await;
    cluster.kill_all();
    lines.extend(data::inspected(cluster.directory(), 3));
    frozen::write(version, DATA, lines);
    archive::pack(&cluster, &NOTES, version, DATA);
}
