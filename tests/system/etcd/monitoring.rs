//! What etcd's monitoring sees: members, health, alarms, and metrics under etcd's names.

use std::fs;
use std::process::Command;
use std::time::Duration;

use quorate_client::api::{KeyspaceMode, SetModeRequest};
use quorate_proto::etcdserverpb::alarm_request::AlarmAction;
use quorate_proto::etcdserverpb::cluster_client::ClusterClient;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmType, DeleteRangeRequest, MemberListRequest, StatusRequest,
    WatchCreateRequest,
};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::disks::SmallDisk;
use quorate_tests::http::{finish, send};
use quorate_tests::needs::{Need, met};
use quorate_tests::ports::{Port, lease};
use quorate_tests::raw::within;
use quorate_tests::{Cluster, Exit, WatchedProcess, until, until_async};
use serde_json::{Value, json};
use tonic::{Code, Status};

use super::etcdctl::Etcdctl;
use super::gateway::http;
use super::{
    KEYSPACE, Watch, assert_fails, bytes, connect, get, leader, prepare, put, start, start_prepared,
};
use crate::cluster::membership::kvctl;
use crate::durability::damage::lose_in_keyspace;

fn page(cluster: &Cluster, id: u64, path: &str) -> (u16, String) {
    http(&cluster.etcd_endpoint(KEYSPACE, id), &format!("GET {path}"), "").unwrap_or_default()
}

fn wait_for_page(cluster: &Cluster, id: u64, path: &str, code: u16, words: &str) {
    until(&format!("{path} of node {id} has {words}"), TIMEOUT, || {
        let (found, text) = page(cluster, id, path);
        (found == code && text.contains(words)).then_some(())
    });
}

/// Returns the value of the series whose name and labels start with `series`.
fn metric(cluster: &Cluster, id: u64, series: &str) -> Option<f64> {
    let (_, text) = page(cluster, id, "/metrics");
    text.lines().find(|line| line.starts_with(series))?.rsplit(' ').next()?.parse().ok()
}

async fn alarm(
    cluster: &Cluster,
    id: u64,
    action: AlarmAction,
    time: Duration,
) -> Result<Vec<AlarmMember>, Status> {
    let request = within(time, AlarmRequest { action: action.into(), ..Default::default() });
    Ok(MaintenanceClient::new(connect(cluster, id)).alarm(request).await?.into_inner().alarms)
}

fn raised(member_id: u64, kind: AlarmType) -> [AlarmMember; 1] {
    [AlarmMember { member_id, alarm: kind.into() }]
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn dead_nodes_stay_members_and_a_lost_leader_shows() {
    let mut cluster = start(3).await;
    let url = |id| vec![format!("http://{}", cluster.etcd_endpoint(KEYSPACE, id))];
    let all = [1, 2, 3].map(url);
    let survivor = leader(&cluster).await % 3 + 1;
    wait_for_page(&cluster, survivor, "/metrics", 200, "\netcd_server_has_leader 1\n");
    assert!(metric(&cluster, survivor, "etcd_server_leader_changes_seen_total").unwrap() >= 1.0);
    wait_for_page(&cluster, survivor, "/metrics", 200, "round_trip_time_seconds_count{To=");
    wait_for_page(&cluster, survivor, "/readyz?verbose", 200, "[+]linearizable_read ok");

    let others: Vec<u64> = cluster.ids().into_iter().filter(|id| *id != survivor).collect();
    cluster.kill_together(&others);
    wait_for_page(&cluster, survivor, "/metrics", 200, "\netcd_server_has_leader 0\n");
    let node = connect(&cluster, survivor);
    let status = MaintenanceClient::new(node.clone()).status(StatusRequest {}).await.unwrap();
    assert_eq!(status.into_inner().errors, ["etcdserver: no leader"]);
    let write = within(Duration::from_millis(300), put("a", ""));
    KvClient::new(node.clone()).put(write).await.expect_err("there is no leader");
    wait_for_page(&cluster, survivor, "/metrics", 200, "\netcd_server_proposals_failed_total 1\n");
    for path in ["/livez", "/livez/serializable_read", "/readyz?exclude=linearizable_read"] {
        assert_eq!(page(&cluster, survivor, path), (200, "ok\n".to_owned()), "{path}");
    }

    // This process never hears from the third node.
    cluster.kill(survivor);
    cluster.start_node(survivor);
    cluster.start_node(others[0]);
    let listed = until_async("the members are listed", TIMEOUT, || async {
        ClusterClient::new(node.clone()).member_list(MemberListRequest::default()).await.ok()
    });
    let members = listed.await.into_inner().members;
    assert_eq!(Vec::from_iter(members.into_iter().map(|it| it.client_ur_ls)), all);
}

async fn set_mode(cluster: &Cluster, mode: KeyspaceMode) {
    let client = cluster.client();
    let keyspace = client.describe_keyspace(KEYSPACE).await.unwrap().keyspace.unwrap();
    let keyspaces = vec![keyspace.version()];
    let request = SetModeRequest { keyspaces, mode: mode.into(), ..Default::default() };
    client.set_mode(request).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_or_an_import_is_live_but_neither_healthy_nor_ready() {
    let mut cluster = prepare(1, &[]);
    cluster.start_all().await;
    let assert_live = || {
        for path in ["/livez", "/health?serializable=true"] {
            assert_eq!(page(&cluster, 1, path).0, 200, "{path}");
        }
        assert_eq!(cluster.page(1, "/readyz").0, 200);
    };
    wait_for_page(&cluster, 1, "/health", 503, "BAD_KEYSPACE");
    assert_live();
    kvctl(&cluster, &format!("keyspace create {KEYSPACE} --etcd"), 0);

    set_mode(&cluster, KeyspaceMode::Restoring).await;
    wait_for_page(&cluster, 1, "/health", 503, "WRONG_MODE");
    wait_for_page(&cluster, 1, "/readyz", 503, "[-]serializable_read failed");
    assert_live();

    set_mode(&cluster, KeyspaceMode::Standby).await;
    wait_for_page(&cluster, 1, "/health", 503, r#""reason":"ALARM STANDBY""#);
    wait_for_page(&cluster, 1, "/readyz", 503, "[-]linearizable_read failed: STANDBY");
    wait_for_page(&cluster, 1, "/health?exclude=STANDBY", 200, "true");
    let alarms = alarm(&cluster, 1, AlarmAction::Get, TIMEOUT).await.unwrap();
    assert_eq!(alarms, raised(1, AlarmType::Standby));
    KvClient::new(connect(&cluster, 1)).range(get("a")).await.unwrap();
    assert_live();

    set_mode(&cluster, KeyspaceMode::Active).await;
    wait_for_page(&cluster, 1, "/health", 200, "true");
    wait_for_page(&cluster, 1, "/readyz", 200, "ok");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn etcdctl_reports_a_standby_as_unhealthy() {
    if !met("etcdctl_reports_a_standby_as_unhealthy", Need::Etcd) {
        return;
    }
    let cluster = start(1).await;
    set_mode(&cluster, KeyspaceMode::Standby).await;
    let ctl = Etcdctl::of(&cluster);
    ctl.wait_for("endpoint health", |it| it.contains("is unhealthy") && it.contains("Alarm"));
    assert!(ctl.run("endpoint status").contains("the keyspace is a standby"));
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_full_quota_shows_until_keys_are_deleted_and_the_alarm_is_disarmed() {
    let cluster = start(1).await;
    let node = connect(&cluster, 1);
    let (mut kv, value) = (KvClient::new(node.clone()), |series: &str| metric(&cluster, 1, series));
    assert_eq!(value("etcd_server_quota_backend_bytes"), None);
    kv.put(put("a", &"v".repeat(2_000))).await.unwrap();
    kvctl(&cluster, "keyspace alter k8s --max-bytes 1000B", 0);
    wait_for_page(&cluster, 1, "/health", 503, r#""reason":"ALARM NOSPACE""#);
    for path in ["/health?exclude=NOSPACE", "/readyz"] {
        assert_eq!(page(&cluster, 1, path).0, 200, "{path}");
    }
    let status = MaintenanceClient::new(node.clone()).status(StatusRequest {}).await.unwrap();
    assert_eq!(status.get_ref().errors[0], "memberID:1 alarm:NOSPACE ");
    assert_fails(kv.put(put("b", "")).await, Code::ResourceExhausted, "space exceeded");
    let used = cluster.client().describe_keyspace(KEYSPACE).await.unwrap().bytes.unwrap();
    assert_eq!(value("etcd_mvcc_db_total_size_in_bytes"), Some(used as f64));
    assert_eq!(value("etcd_server_quota_backend_bytes"), Some(1_000.0));
    let handled = |code: &str, method: &str| {
        value(&format!(r#"grpc_server_handled_total{{grpc_code="{code}",grpc_method="{method}","#))
    };
    assert_eq!([handled("OK", "Put"), handled("ResourceExhausted", "Put")], [Some(1.0); 2]);
    assert_eq!(value(r#"grpc_server_handling_seconds_count{grpc_method="Put","#), Some(2.0));
    kv.range(get("a")).await.unwrap();
    for series in ["etcd_network_client_grpc_received_bytes", "etcd_network_client_grpc_sent_bytes"]
    {
        assert!(value(series).unwrap() > 2_000.0, "{series}");
    }

    let refused = alarm(&cluster, 1, AlarmAction::Deactivate, Duration::from_secs(3)).await;
    assert_fails(refused, Code::FailedPrecondition, "kvctl keyspace alter k8s --max-bytes");
    kv.delete_range(DeleteRangeRequest { key: bytes("a"), ..Default::default() }).await.unwrap();
    alarm(&cluster, 1, AlarmAction::Deactivate, TIMEOUT).await.unwrap();
    kv.put(put("b", "")).await.unwrap();
    assert_eq!(page(&cluster, 1, "/health").0, 200);

    // The dashboard counts the streams that have started and not ended.
    let watch =
        Watch::open(&node, WatchCreateRequest { key: bytes("b"), ..Default::default() }).await;
    assert_eq!(value(r#"grpc_server_started_total{grpc_method="Watch","#), Some(1.0));
    let ended = || {
        ["OK", "Canceled", "Unknown"]
            .map(|code| handled(code, "Watch").unwrap())
            .iter()
            .sum::<f64>()
    };
    assert_eq!(ended(), 0.0);
    drop(watch);
    until("the stream has ended", TIMEOUT, || (ended() == 1.0).then_some(()));
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_full_disk_raises_an_alarm() {
    if !met("a_full_disk_raises_an_alarm", Need::LoopMount) {
        return;
    }
    let disk = SmallDisk::new(1 << 30);
    let mut cluster = prepare(1, &[]);
    cluster.set_data_dir(1, disk.path().join("data"));
    let cluster = start_prepared(cluster).await;
    disk.leave_free(128 << 20);
    wait_for_page(&cluster, 1, "/health", 503, "ALARM NOSPACE");
    let mut kv = KvClient::new(connect(&cluster, 1));
    assert_fails(kv.put(put("a", "")).await, Code::ResourceExhausted, "space exceeded");
    let listed = alarm(&cluster, 1, AlarmAction::Get, TIMEOUT).await.unwrap();
    assert_eq!(listed, raised(1, AlarmType::Nospace));
    disk.release_space();
    alarm(&cluster, 1, AlarmAction::Deactivate, TIMEOUT).await.unwrap();
    kv.put(put("a", "")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_damaged_replica_raises_an_alarm_on_its_node() {
    let mut cluster = start_prepared(prepare(3, &["--repair-after", "0ms"])).await;
    KvClient::new(connect(&cluster, 1)).put(put("lost", "v")).await.unwrap();
    cluster.wait_converged().await;
    let id = cluster.newest_map().await.unwrap().keyspace_named(KEYSPACE).unwrap().id;
    assert_eq!(cluster.stop(3), Exit::Code(0));
    drop(lose_in_keyspace(&cluster.node(3).data, id, "lost"));
    cluster.start_all().await;
    kvctl(&cluster, "verify", 1);
    wait_for_page(&cluster, 3, "/health", 503, "ALARM CORRUPT");
    wait_for_page(&cluster, 3, "/readyz", 503, "[-]data_corruption failed");
    let listed = alarm(&cluster, 3, AlarmAction::Get, TIMEOUT).await.unwrap();
    assert_eq!(listed, raised(3, AlarmType::Corrupt));
    wait_for_page(&cluster, 1, "/health", 200, r#""health":"true""#);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn etcdctl_follows_the_remedy_for_a_full_database() {
    if !met("etcdctl_follows_the_remedy_for_a_full_database", Need::Etcd) {
        return;
    }
    let cluster = start(1).await;
    let ctl = Etcdctl::of(&cluster);
    ctl.run(&format!("put a {}", "v".repeat(2_000)));
    kvctl(&cluster, "keyspace alter k8s --max-bytes 1000B", 0);
    ctl.wait_for("endpoint health", |text| text.contains("Active Alarm(s): NOSPACE"));
    assert_eq!(ctl.run("alarm list").trim(), "memberID:1 alarm:NOSPACE");
    ctl.run(&format!("compaction {}", ctl.revision("del a")));
    for line in ["defrag", "alarm disarm", "put b 1", "endpoint health"] {
        ctl.run(line);
    }
}

/// A Prometheus server that scrapes every etcd listener.
struct Prometheus {
    _process: WatchedProcess,
    port: Port,
}

impl Prometheus {
    fn start(cluster: &Cluster) -> Self {
        let targets = cluster.ids().into_iter().map(|id| cluster.etcd_endpoint(KEYSPACE, id));
        let targets: Vec<String> = targets.collect();
        let job = json!({ "job_name": "etcd", "static_configs": [{ "targets": targets }] });
        let config = json!({ "global": { "scrape_interval": "1s" }, "scrape_configs": [job] });
        let (directory, port) = (cluster.directory(), lease(1).remove(0));
        fs::write(directory.join("prometheus.yml"), config.to_string()).unwrap();
        let mut command = Command::new("prometheus");
        command.current_dir(directory).args([
            "--config.file=prometheus.yml",
            "--storage.tsdb.path=series",
            &format!("--web.listen-address={}", port.address()),
        ]);
        Self { _process: WatchedProcess::spawn(&mut command), port }
    }

    /// Returns the number of series that an expression selects, or `None` while starting.
    fn count(&self, expression: &str) -> Option<usize> {
        let form = "Content-Type: application/x-www-form-urlencoded\r\n";
        let escaped = expression.bytes().map(|byte| format!("%{byte:02x}"));
        let body = format!("query={}", Vec::from_iter(escaped).concat());
        let sent = send(&self.port.address(), "POST /api/v1/query", form, &body, TIMEOUT);
        let response: Value = sent.and_then(finish).ok()?.1.parse().ok()?;
        assert_eq!(response["status"], "success", "{response}");
        Some(response["data"]["result"].as_array()?.len())
    }

    fn wait_for(&self, expression: &str, series: usize) {
        until(expression, TIMEOUT, || (self.count(expression)? == series).then_some(()));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn prometheus_sees_a_nearly_full_quota_slow_syncs_and_no_leader() {
    // The series and thresholds of etcd's alerts, over a shorter time.
    const FULL: &str = "etcd_mvcc_db_total_size_in_bytes / etcd_server_quota_backend_bytes > 0.95";
    const SLOW: &str =
        "histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[10s])) > 0.5";
    const NO_LEADER: &str = "etcd_server_has_leader == 0";
    let test = "prometheus_sees_a_nearly_full_quota_slow_syncs_and_no_leader";
    if !met(test, Need::Prometheus) || !met(test, Need::Fuse) {
        return;
    }
    let mut cluster = prepare(3, &[]);
    cluster.use_slow_disks().unwrap();
    let mut cluster = start_prepared(cluster).await;
    let (prometheus, kv) = (Prometheus::start(&cluster), KvClient::new(connect(&cluster, 1)));
    prometheus.wait_for("etcd_server_has_leader == 1", 3);
    for expression in [FULL, SLOW, NO_LEADER] {
        prometheus.wait_for(expression, 0);
    }

    kvctl(&cluster, "keyspace alter k8s --max-bytes 100000B", 0);
    kv.clone().put(put("large", &"v".repeat(97_000))).await.unwrap();
    prometheus.wait_for(FULL, 3);
    assert_eq!(page(&cluster, 1, "/health").0, 200);

    cluster.slow_disk(3).set_sync(Duration::from_millis(700));
    let on_node_3 = format!(
        r#"{SLOW} and on(instance) up{{instance="{}"}}"#,
        cluster.etcd_endpoint(KEYSPACE, 3)
    );
    until_async("the slow syncs show", TIMEOUT, || async {
        kv.clone().put(put("small", "")).await.ok()?;
        (prometheus.count(&on_node_3)? == 1).then_some(())
    })
    .await;

    cluster.kill_together(&[2, 3]);
    prometheus.wait_for("up == 0", 2);
    prometheus.wait_for(NO_LEADER, 1);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn top_names_the_address_keyspace_and_prefixes_of_puts_and_ranges() {
    let cluster = &start(3).await;
    let node = &connect(cluster, leader(cluster).await % 3 + 1);
    until_async("the load is ranked", TIMEOUT, || async move {
        let mut kv = KvClient::new(node.clone());
        kv.put(put("/registry/leases/n1", "v")).await.ok()?;
        let mut range = get("/registry/pods/shop/last");
        range.range_end = bytes("/registry/pods0");
        kv.range(range).await.ok()?;
        let top = kvctl(cluster, "top -o tsv", 0);
        // Which of the reads, writes, ranges and refusals are above zero.
        let rates = |row: &str| {
            let cells = top.lines().find_map(|line| line.strip_prefix(row));
            Vec::from_iter(cells.unwrap_or_default().split('\t').map(|it| it != "0.0"))
        };
        (rates("prefix\t/registry/pods/\tk8s\t") == [true, false, true, false]
            && rates("prefix\t/registry/leases/\tk8s\t") == [false, true, false, false]
            && rates("keyspace\tk8s\t") == [true, true, true, false]
            && top.contains("address\t127.0.0.1\t"))
        .then_some(())
    })
    .await;
}
