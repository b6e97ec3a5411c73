//! The JSON gateway, and `kvnode dev --etcd`.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::process::Command;

use quorate_tests::cluster::TIMEOUT;
use quorate_tests::http::{finish, send};
use quorate_tests::ports::lease_at;
use quorate_tests::{Exit, WatchedProcess, binaries, slots};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::{KEYSPACE, prepare, start, start_prepared};

/// Returns the status code and the body, or `None` if the server is unreachable.
pub fn http(address: &str, line: &str, body: &str) -> Option<(u16, String)> {
    send(address, line, "", body, TIMEOUT).and_then(finish).ok()
}

#[track_caller]
fn post(address: &str, path: &str, body: &str, code: u16) -> Value {
    let (found, text) = http(address, &format!("POST /v3/{path}"), body).expect("a response");
    assert_eq!(found, code, "{path}: {text}");
    text.parse().expect("JSON")
}

#[tokio::test(flavor = "multi_thread")]
async fn the_gateway_speaks_json_and_refuses_other_origins() {
    let cluster = start_prepared(prepare(1, &["--etcd-origins", "https://admin.example"])).await;
    let address = &cluster.etcd_endpoint(KEYSPACE, 1);
    let create = r#"{"create_request": {"key": "YQ=="}}"#;
    let mut events =
        send(address, "POST /v3/watch", "", create, TIMEOUT).expect("a stream").1.lines();
    let mut next = || events.next().expect("a line").unwrap().parse::<Value>().expect("JSON");
    assert_eq!(next()["result"]["created"], true);

    let granted = post(address, "lease/grant", r#"{"TTL": 600, "ID": "9"}"#, 200);
    assert_eq!((&granted["ID"], &granted["TTL"]), (&json!("9"), &json!("600")));
    assert_eq!(post(address, "lease/keepalive", r#"{"ID": 9}"#, 200)["result"]["TTL"], "600");
    let put =
        "\u{feff}{\"key\": \"YQ==\",\r\n \"value\": \"MQ==\", \"lease\": 9, \"other\": 1}\r\n";
    let at = post(address, "kv/put", put, 200)["header"]["revision"].clone();
    let kv = json!({
        "key": "YQ==", "value": "MQ==", "version": "1", "lease": "9",
        "create_revision": at, "mod_revision": at,
    });
    assert_eq!(next()["result"]["events"], json!([{ "kv": kv }]));
    let txn = json!({
        "compare": [{ "key": "YQ==", "target": "MOD", "result": "EQUAL", "mod_revision": at }],
        "success": [{ "requestRange": { "key": "YQ==" } }],
    });
    let done = post(address, "kv/txn", &txn.to_string(), 200);
    assert_eq!(done["responses"][0]["response_range"]["kvs"], json!([kv]));
    post(address, "kv/lease/revoke", r#"{"ID": 9}"#, 200);
    assert_eq!(next()["result"]["events"][0]["type"], "DELETE");

    let error = post(address, "kv/range", "", 400);
    assert_eq!(error["error"], "etcdserver: key is not provided");
    assert_eq!(error["code"], 3);
    for wrong in ["{", "[]", r#"{"key": "!"}"#, r#"{"key": "YQ==",}"#] {
        assert!(post(address, "kv/range", wrong, 400)["error"].to_string().contains("JSON"));
    }
    for (path, wrong, words) in [
        ("kv/put", r#"{"key": "YQ==", "value": "bar"}"#, "value must be in base64"),
        ("kv/range", r#"{"key": "YQ==", "sortOrder": "descend"}"#, "one of NONE, ASCEND, DESCEND"),
        ("watch", r#"{"create_request": {"key": "w"}}"#, "key must be in base64"),
    ] {
        assert!(post(address, path, wrong, 400)["error"].to_string().contains(words), "{wrong}");
    }
    assert_eq!(post(address, "maintenance/downgrade", "{}", 501)["code"], 12);
    let (_, lines) = http(address, "POST /v3/watch", &format!("{create} x")).expect("a response");
    assert!(lines.contains(r#""http_status":"Bad Request""#), "{lines}");
    for (page, code, words) in [
        ("/version", 200, r#""etcdserver":"3.6.0""#),
        ("/health", 200, r#""health":"true""#),
        ("/v3/kv/range", 405, "POST"),
        ("/v2/keys", 404, "v3"),
    ] {
        let (found, text) = http(address, &format!("GET {page}"), "").expect("a response");
        assert!(found == code && text.contains(words), "{page}: {found} {text}");
    }

    let condition = "If-None-Match: *\r\n";
    let sent = send(address, "POST /v3/kv/put", condition, r#"{"key": "Yg=="}"#, TIMEOUT);
    assert!(sent.expect("a response").0.contains(" 400 "));

    let put_from = |origin: &str| {
        let origin = format!("Origin: {origin}\r\n");
        send(address, "POST /v3/kv/put", &origin, r#"{"key": "Yg=="}"#, TIMEOUT)
            .expect("a response")
            .0
    };
    for origin in ["https://other.example", "https://admin.example.org", "null"] {
        let head = put_from(origin);
        assert!(head.contains(" 403 ") && !head.contains("allow-origin"), "{head}");
    }
    assert_eq!(post(address, "kv/range", r#"{"key": "Yg=="}"#, 200)["kvs"], Value::Null);
    let head = put_from("https://admin.example");
    assert!(head.contains(" 200 ") && head.contains("allow-origin: https://admin.example"));
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn each_watch_response_is_one_http_chunk() {
    let cluster = start(1).await;
    let address = &cluster.etcd_endpoint(KEYSPACE, 1);
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let body = r#"{"create_request": {"key": "YQ=="}}"#;
    let head = format!("POST /v3/watch HTTP/1.1\r\nHost: a\r\nContent-Length: {}", body.len());
    write!(stream, "{head}\r\n\r\n{body}").unwrap();
    // A chunk's header or end within a response would split its line.
    let lines = BufReader::new(stream).lines().map(Result::unwrap);
    let mut responses = lines.filter(|line| line.starts_with('{')).map(|it| it.parse::<Value>());
    responses.next().unwrap().unwrap();
    for length in [2_000, 1_000_000, 4] {
        let value = "A".repeat(length);
        post(address, "kv/put", &json!({ "key": "YQ==", "value": value }).to_string(), 200);
        let response = responses.next().unwrap().unwrap();
        assert!(response["result"]["events"][0]["kv"]["value"] == value);
    }
}

#[test]
#[cfg(feature = "full")]
fn a_dev_cluster_serves_the_api_on_every_node() {
    slots::reserve(3);
    let ports = lease_at(&[0, 1, 2, 50, 51, 52, 100, 101, 102, 60, 61, 62, 79]);
    let home = tempfile::tempdir().expect("a directory");
    let mut command = Command::new(binaries::path("kvnode"));
    command.args(["dev", "--base-port", &ports[0].number().to_string()]);
    command.args(["--etcd", &ports[9].address()]).env("XDG_DATA_HOME", home.path());
    let mut dev = WatchedProcess::spawn(&mut command);
    let get = dev.line(&["--keyspace etcd get a"]);
    dev.line(&["ready: "]);
    for port in &ports[9..12] {
        post(&port.address(), "kv/put", r#"{"key": "YQ==", "value": "MQ=="}"#, 200);
    }
    assert_eq!(Command::new("sh").args(["-c", &get]).output().expect("sh").stdout, b"1");
    dev.signal(Signal::TERM);
    assert_eq!(dev.wait_exit(), Exit::Code(0));
}
