//! The audit log of a running node, including external changes to its file.

use std::fs;

use quorate_client::api::kv_client::KvClient;
use quorate_client::api::{GetRequest, PutRequest};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::{Cluster, ClusterOptions, Exit, until_async};
use serde_json::{Value, json};

use super::{anonymous, assert_has, kvctl, owns};

#[tokio::test(flavor = "multi_thread")]
async fn the_audit_log_has_who_did_what_and_shows_what_was_done_to_it() {
    let mut cluster = Cluster::prepare(ClusterOptions::of(1, 1, &[]));
    let directory = cluster.directory().join("audit");
    cluster.secure();
    cluster.set_env(1, "QUORATE_AUDIT_DIR", directory.display().to_string());
    cluster.start_all().await;
    cluster.add_user("ada", owns("a/")).await;
    cluster.enable_auth().await;
    let kv = |tls| KvClient::new(Cluster::channel_to(&cluster.endpoint(1), Some(&tls)));
    let mut ada = kv(cluster.certificates().of_user("ada"));
    let put = |key: &'static str| PutRequest {
        key: key.into(),
        value: "hunter2".into(),
        ..Default::default()
    };
    let get = |key: &'static str| GetRequest { key: key.into(), ..Default::default() };
    ada.get(get("a/1")).await.expect("a read, which gets no line");
    ada.put(put("a/1\n")).await.expect("a put");
    ada.get(get("b/1")).await.expect_err("it is not its key");
    kv(anonymous(&cluster)).put(put("a/2")).await.expect_err("it is not known");

    let file = directory.join("audit-00000000000000000001.jsonl");
    let (text, anchor) = until_async("the last line is anchored", TIMEOUT, || async {
        let anchor = cluster.client().audit_anchor(1).await.ok()?;
        let text =
            fs::read_to_string(&file).ok().filter(|text| text.contains("UNAUTHENTICATED"))?;
        (anchor.line == text.lines().count() as u64).then_some((text, anchor.line))
    })
    .await;
    let lines: Vec<Value> = text.lines().map(|line| line.parse().expect("JSON")).collect();
    let brief =
        |line: &Value| json!([line["principal"], line["call"], line["keys"], line["outcome"]]);
    let expected = [
        json!([null, "ChangeAuth", null, "OK"]),
        json!(["ada", "Put", ["a/1\\n"], "OK"]),
        json!(["ada", "Get", ["b/1"], "PERMISSION_DENIED"]),
        json!([null, "Put", null, "UNAUTHENTICATED"]),
    ];
    assert_eq!(lines[lines.len() - 4..].iter().map(brief).collect::<Vec<_>>(), expected, "{text}");
    let written = &lines[lines.len() - 3];
    assert_eq!(written["address"], "127.0.0.1");
    assert!(written["auth_revision"].as_u64() > Some(0) && written["map_epoch"].as_u64() > Some(0));
    assert!(!text.contains("hunter2"));

    let admin = cluster.admin().expect("TLS");
    let verify = |cluster: &Cluster, flag: &str, code| {
        kvctl(cluster, &admin, &format!("audit verify {} {flag}", directory.display()), "", code)
    };
    assert_has(&verify(&cluster, "--node 1", 0), &format!("anchored through line {anchor}"));
    fs::write(&file, text.replace("PERMISSION_DENIED", "OK")).expect("it is written");
    assert_has(&verify(&cluster, "--node 1", 1), &format!("line {} was altered", anchor - 1));
    let cut: String = text.split_inclusive('\n').take(lines.len() - 2).collect();
    fs::write(&file, cut).expect("it is written");
    assert_has(&verify(&cluster, "--offline", 0), "not compared with an anchor");
    assert_has(&verify(&cluster, "--node 1", 1), "the end was cut off");

    // The next process continues the chain where it ends, and that hides nothing.
    assert_eq!(cluster.stop(1), Exit::Code(0));
    cluster.start_all().await;
    until_async("the fault is anchored", TIMEOUT, || async {
        cluster.client().audit_anchor(1).await.ok().filter(|anchor| !anchor.faults.is_empty())
    })
    .await;
    assert_has(&verify(&cluster, "--node 1", 1), "the node found at a start");
}
