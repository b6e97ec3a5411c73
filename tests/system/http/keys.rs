//! Plain keys, listings, and methods as JSON.

use std::fs;
use std::io::Write;
use std::net::{Shutdown, TcpStream};

use futures::future::try_join_all;
use quorate_proto::method::Method;
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::{http, until};
use serde_json::json;

use super::{Curl, column, prepare};
use crate::cluster::membership::kvctl;

#[tokio::test(flavor = "multi_thread")]
async fn a_ttl_is_set_kept_and_removed() {
    let Some((mut cluster, [node])) = prepare(&[]) else { return };
    cluster.start_all().await;
    let patch = |query: &str| node.send("PATCH", &format!("/v1/kv/a{query}"), "");
    let deadline = || node.get("/v1/kv/a").is(200).header("quorate-expires-ms").to_owned();
    patch("?ttl=5m").is(404);
    let created = node.put("a", "1").is(201);
    let changed = patch("?ttl=5m").is(200);
    assert_ne!(changed.header("etag"), created.header("etag"));
    let first = deadline();
    assert_ne!(first, "");

    node.put("a?keep_ttl=true", "2").is(200);
    node.put("a?keep_ttl&ttl=1h", "3").is(200);
    patch("?ttl=1h&keep_ttl").is(200);
    let outdated = node.header(&format!("If-Match: {}", created.header("etag")));
    outdated.send("PATCH", "/v1/kv/a?ttl=never", "").is(412);
    patch("").says(400, "ttl=never");
    patch("?ttl=1ms").says(400, "minimum of 1 s");
    node.send("PATCH", "/v1/kv/a?ttl=1h", "4").says(400, "no body");
    assert_eq!(deadline(), first);

    patch("?ttl=never").is(200);
    assert_eq!((&*deadline(), &*node.get("/v1/kv/a").body), ("", "3"));
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_have_etags_conditions_and_limits() {
    let Some((mut cluster, [node])) = prepare(&[]) else { return };
    cluster.start_all().await;
    node.put("brief?ttl=1", "v").is(201);
    node.get("/v1/kv/a").is(404);
    for absent in ["If-Match: *", "If-Match: \"0\"", "If-Match: \"5\""] {
        node.header(absent).put("a", "0").says(412, "OUTCOME_ATTEMPT_NOT_APPLIED");
    }
    let created = node.header("If-None-Match: *").put("a", "1").is(201);
    let old = created.header("etag");
    node.header(&format!("If-None-Match: W/{old}")).get("/v1/kv/a").is(304);
    for false_one in [format!("If-Match: W/{old}"), format!("If-None-Match: {old}")] {
        assert_eq!(node.header(&false_one).put("a", "0").is(412).header("etag"), old);
    }
    node.header(&format!("If-Match: \"99999\", {old}")).put("a", "2").is(200);
    node.header(&format!("If-Match: {old}")).send("DELETE", "/v1/kv/a", "").is(412);
    node.header("If-Match: abc").put("a", "0").says(400, "If-Match");
    let written = node.header("If-Match: *").put("a", "3").is(200);
    let read = node.get(&format!("/v1/kv/a?session={}", written.header("quorate-session")));
    assert_eq!((&*read.body, read.header("etag")), ("3", written.header("etag")));
    assert_eq!(node.get("/v1/kv/a").header("quorate-consistency"), "linearizable");
    assert_eq!(node.with(&["-I"]).get("/v1/kv/a").is(200).header("content-length"), "1");
    node.header("If-Match: *").send("DELETE", "/v1/kv/a", "").says(200, "\"found\":true");

    kvctl(&cluster, "keyspace create other --shards 1", 0);
    node.put("a?keyspace=other", "elsewhere").is(201);
    for (query, cause) in [
        ("keyspac=other", "takes keyspace"),
        ("ttl=0", "positive"),
        ("ttl=1&ttl=2", "twice"),
        ("keyspace=none", "BAD_KEYSPACE"),
    ] {
        node.put(&format!("a?{query}"), "0")
            .says(400, cause)
            .says(400, "OUTCOME_ATTEMPT_NOT_APPLIED");
    }
    node.get("/v1/kv/a?consistency=weak").says(400, "linearizable");
    assert_eq!(
        node.send("POST", "/v1/kv/a", "0").is(405).header("allow"),
        "GET, HEAD, PUT, PATCH, DELETE"
    );
    node.get("/v1/kv/a").is(404);

    let file = cluster.directory().join("value");
    let value = Vec::from_iter((0..=255).cycle().take(3 << 20));
    for (bytes, status, text) in [
        (1 << 20, 201, "revision"),
        ((1 << 20) + 1, 413, "max-value-size"),
        (3 << 20, 413, "max-value-size"),
    ] {
        fs::write(&file, &value[..bytes]).unwrap();
        node.put("%FF/../a+b", &format!("@{}", file.display())).says(status, text);
    }
    assert!(cluster.client().get(&b"\xff/../a+b"[..]).await.unwrap().value == value[..1 << 20]);
    assert!(node.command("/v1/kv/%FF/../a+b").output().unwrap().stdout == value[..1 << 20]);
    until("the key expires", TIMEOUT, || (node.get("/v1/kv/brief").status == 404).then_some(()));
    assert_eq!(cluster.metric(1, "quorate_http_responses_total{status=\"413\"}"), 2.0);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_part_of_a_value_is_never_written() {
    let Some((mut cluster, [node])) = prepare(&[]) else { return };
    cluster.start_all().await;
    let (address, good) = (node.url.trim_start_matches("http://"), node.put("a", "good").is(201));
    let frame = |kind, flags, stream, data: &[u8]| {
        [&[0, 0, data.len() as u8, kind, flags, 0, 0, 0, stream], data].concat()
    };
    let headers = frame(1, 4, 1, b"\x02\x03PUT\x86\x04\x08/v1/kv/a\x01\x09localhost");
    let http2 = [
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
        frame(4, 0, 0, b""),
        headers,
        frame(0, 0, 1, b"bad"),
    ]
    .concat();
    let reset_without_error = frame(3, 0, 1, &[0; 4]);
    let buffered = |bytes: f64| {
        until("the node has the bytes", TIMEOUT, || {
            (cluster.metric(1, "quorate_queue_bytes{queue=\"bodies\"}") == bytes).then_some(())
        });
    };
    for (start, end) in [
        (&b"PUT /v1/kv/a HTTP/1.1\r\nContent-Length: 9\r\n\r\nbad"[..], None),
        (b"PUT /v1/kv/a HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nbad\r\n", None),
        (&http2, Some(&reset_without_error)),
    ] {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.write_all(start).unwrap();
        buffered(3.0);
        match end {
            Some(end) => stream.write_all(end).unwrap(),
            None => stream.shutdown(Shutdown::Write).unwrap(),
        }
        buffered(0.0);
    }
    node.header("Content-Range: bytes 1-3/4").put("a", "bad").says(400, "Content-Range");
    node.send("DELETE", "/v1/kv/a", "keyspace=other").says(400, "no body");
    // This client reads nothing until it has sent everything.
    for (line, status) in [("PUT /v1/kv/a", 413), ("PUT /v1/kv/a?typo", 400)] {
        let sent = http::send(address, line, "", &"x".repeat(16 << 20), TIMEOUT).unwrap();
        assert_eq!(http::finish(sent).unwrap().0, status);
    }
    node.header(&format!("If-Match: {}", good.header("etag"))).put("a", "better").is(200);
}

/// Returns the keys and prefixes of all pages, sorted.
fn list(node: &Curl, query: &str) -> Vec<String> {
    let (mut cursor, mut all) = (Some(String::new()), Vec::new());
    while let Some(next) = cursor {
        let page = node.get(&format!("/v1/kv?{query}&cursor={next}")).is(200).json();
        all.extend([column(&page["keys"], "key"), column(&page["prefixes"], "prefix")].concat());
        cursor = page["next"].as_str().map(str::to_owned);
    }
    all.sort();
    all
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_listing_is_the_same_at_every_page_size() {
    let Some((mut cluster, [node])) = prepare(&["--default-retention=10m"]) else { return };
    cluster.start_all().await;
    let longest = format!("t/{}", "l".repeat(4094));
    let mut keys = Vec::from_iter((0..300).map(|it| format!("t/big/{it:03}")));
    keys.extend(["t/", "t/a", "t/a/b", "t/big0", &longest, "t/z//"].map(String::from));
    keys.sort();
    let client = cluster.client();
    for some in keys.chunks(16) {
        let puts = some.iter().map(|key| client.put(key.clone(), vec![b'v'; 8192]).into_future());
        try_join_all(puts).await.unwrap();
    }
    node.put("%FF%FF", "v").is(201);
    for limit in [1, 2, 1000] {
        let listed = list(&node, &format!("prefix=t/&delimiter=/&limit={limit}"));
        assert_eq!(listed, ["t/", "t/a", "t/a/", "t/big/", "t/big0", &longest, "t/z/"]);
    }
    assert_eq!(list(&node, "prefix=t/&limit=80"), keys);
    assert_eq!(list(&node, "prefix=t/&values=true"), keys);
    assert!(node.get("/v1/kv?values=true").body.len() < 1_200_000);
    assert_eq!(list(&node, "contains=99"), ["t/big/099", "t/big/199", "t/big/299"]);
    assert_eq!(list(&node, "prefix=t/big/&start=t/big/298&end=u"), ["t/big/298", "t/big/299"]);
    assert!(list(&node, "prefix=t/&end=a").is_empty());
    let binary = node.get("/v1/kv?prefix=%FF&delimiter=%FF").json();
    assert_eq!(binary, json!({ "keys": [], "prefixes": [{ "prefix_base64": "//8=" }] }));

    let page = node.get("/v1/kv?consistency=snapshot&limit=1").is(200).json();
    node.put("t/later", "v").is(201);
    assert_eq!(list(&node, &format!("prefix=t/&at={}", page["at"].as_str().unwrap())), keys);
    node.get("/v1/kv?at=1800000000").says(400, "a time from an earlier response");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn every_unary_method_is_described_and_passes_the_middleware() {
    let Some((mut cluster, [node])) = prepare(&[]) else { return };
    cluster.start_all().await;
    let reply = node.get("/v1/openapi.json").says(200, "Reads one key.");
    let document = reply.json();
    for target in reply.body.split("\"$ref\":\"#").skip(1).filter_map(|it| it.split('"').next()) {
        assert!(document.pointer(target).is_some(), "{target}");
    }
    for method in Method::ALL.iter().filter(|it| it.service() != "Etcd") {
        let name = format!("{}/{}", method.service(), method.name());
        let streams =
            ["MultiGet", "Scan", "Pipeline", "Watch", "ExportCrdt"].contains(&method.name());
        assert_eq!(document["paths"][format!("/v1/rpc/{name}")].is_null(), streams, "{name}");
        let (status, text) = if streams { (404, "streams") } else { (501, "REASON_NOT_OFFERED") };
        node.rpc(&name, r#"{"requiredFeatures":[999]}"#).says(status, text);
    }
    for (body, cause) in [
        (r#"{"key":"YQ==","conditon":{"absent":true}}"#, "conditon"),
        (r#"{"key":"YQ==","condition":{"absent":true,"revision":0}}"#, "oneof"),
        (r#"{"key":"hello"}"#, "base64"),
        (r#"{"key":"YQ=="}{"key":"Yg=="}"#, "trailing"),
    ] {
        node.rpc("Kv/Put", body).says(400, cause).says(400, "NOT_APPLIED");
    }
    let create = "\u{feff}{\"key\":\"YQ==\",\r\n\"condition\":{\"absent\":true}}\r\n";
    node.rpc("Kv/Put", create).says(200, "\"applied\":true");
    node.rpc("Kv/Put", create).says(200, "\"applied\":false");
}
