//! Other sites, TLS, rights and the audit log.

use std::fs;

use quorate_proto::v1::{Grant, Right};
use quorate_tests::cluster::{Certificates, TIMEOUT};
use quorate_tests::until;
use serde_json::{Value, json};

use super::{Curl, column, prepare};
use crate::security::{anonymous, kvctl as kvctl_as};

#[tokio::test(flavor = "multi_thread")]
async fn other_sites_are_refused_and_values_are_never_pages() {
    let Some((mut cluster, [node])) = prepare(&["--http-hosts=db.example"]) else { return };
    cluster.start_all().await;
    let page = node.header("Content-Type: text/html").header(&format!("Origin: {}", node.url));
    page.put("page.html", "<script>").is(201);
    for foreign in [
        "Origin: http://site.example",
        "Origin: http://127.0.0.1:1",
        "Origin: null",
        "Sec-Fetch-Site: cross-site",
        "Sec-Fetch-Site: same-site",
        "Host: site.example",
        "Host: localhost.site.example",
        "Host: 127.0.0.1.site.example",
    ] {
        node.header(foreign).get("/v1/kv/page.html").is(403);
        node.header(foreign).rpc("Kv/Put", r#"{"key":"YQ=="}"#).is(403);
    }
    node.with(&["--http2-prior-knowledge"])
        .header("Host: site.example")
        .get("/")
        .says(403, "--http-hosts");
    for own in ["Host: DB.example:8", "Host: localhost", "Host: [::1]:8"] {
        node.header(own).get("/v1/kv/a").is(404);
    }
    let value = node.get("/v1/kv/page.html").says(200, "<script>");
    assert_eq!(value.header("content-type"), "application/octet-stream");
    assert_eq!(value.header("x-content-type-options"), "nosniff");
    assert!(value.header("content-security-policy").contains("sandbox"));
    let linked = node.header("Sec-Fetch-Site: cross-site").get("/").is(200);
    assert!(linked.header("content-security-policy").contains("script-src 'self';"));
    assert!(node.get("/?start.js").header("content-type").starts_with("text/javascript"));
    node.get("/quorate/").says(404, "prefix");
    node.get("/console/../Cargo.toml").is(404);
    node.send("POST", "/dev/command", "kill 1").is(404);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_user_sees_only_its_keys_and_none_without_a_quorum() {
    let Some((mut cluster, [plain, _two, _three])) = prepare(&[]) else { return };
    let audit = cluster.directory().join("audit");
    cluster.secure();
    cluster.set_env(1, "QUORATE_AUDIT_DIR", audit.display().to_string());
    cluster.start_all().await;
    let own = |right| Grant::of_prefix(right, b"a/");
    cluster
        .add_user("ada", vec![own(Right::Read), own(Right::Write), Grant::of(Right::Monitor)])
        .await;
    kvctl_as(&cluster, &cluster.admin().unwrap(), "user password ada", "correct horse\n", 0);
    cluster.enable_auth().await;
    let [stranger, root] = [anonymous(&cluster), cluster.admin().unwrap()].map(|files| {
        let flags = Certificates::flags(&files);
        let flags = flags.iter().flat_map(|it| it.splitn(2, '=')).map(str::to_owned).collect();
        Curl { url: plain.url.replace("http", "https"), flags, _port: None }
    });
    plain.get("/").says(401, "https://");
    stranger.get("/").is(200);
    for path in ["/v1/kv/a/1", "/v1/kv", "/v1/watch"] {
        stranger.get(path).is(401);
    }
    stranger.rpc("Monitor/GetOverview", "").is(401);
    let login =
        stranger.rpc("Auth/Login", r#"{"user":"ada","password":"correct horse"}"#).is(200).json();
    let ada =
        stranger.header(&format!("Authorization: Bearer {}", login["token"].as_str().unwrap()));
    ada.put("a/1", "hunter2").is(201);
    ada.put("b/1", "").says(403, "\"OUTCOME_ATTEMPT_NOT_APPLIED\"");
    ada.get("/v1/kv?prefix=a/").says(200, "a/1");
    ada.get("/v1/kv").is(403);
    ada.get("/v1/watch?prefix=a/").is(403);
    ada.rpc("Monitor/GetDiagnostics", "").is(403);
    until("both keys are hot for root, and one for ada", TIMEOUT, || {
        root.put("a/1", "v");
        root.put("b/1", "v");
        let hot = |user: &Curl, request| {
            column(&user.rpc("Monitor/GetActivity", request).is(200).json()["hot_keys"], "key")
        };
        let (all, seen) =
            (hot(&root, ""), [hot(&ada, ""), hot(&ada, r#"{"local":true}"#)].concat());
        assert!(seen.iter().all(|key| key == "YS8x"), "{seen:?}");
        (all.len() == 2 && seen.len() == 2).then_some(())
    });
    until("root sees every cause of the load, and ada only her own", TIMEOUT, || {
        root.put("a/1", "v");
        ada.put("b/1", "").is(403);
        let names = |user: &Curl, request| {
            let activity = user.rpc("Monitor/GetActivity", request).is(200).json();
            [("users", "user"), ("addresses", "address"), ("prefixes", "prefix")]
                .map(|(list, name)| column(&activity[list], name))
        };
        let (whole, local) = (names(&ada, ""), names(&ada, r#"{"local":true}"#));
        for [users, addresses, prefixes] in [&whole, &local] {
            assert!(users.iter().all(|it| it == "ada") && addresses.is_empty(), "{users:?}");
            assert!(prefixes.iter().all(|it| it == "YS8="), "{prefixes:?}");
        }
        let all = names(&root, "").map(|it| it.len());
        (all == [2, 1, 2] && whole.map(|it| it.len()) == [1, 0, 1]).then_some(())
    });
    let refused = |list: &str| {
        let activity = root.rpc("Monitor/GetActivity", "").is(200).json();
        let mut rows = activity[list].as_array().into_iter().flatten();
        rows.any(|it| it["refused"].as_f64() > Some(0.0))
    };
    until("a stranger's requests count only for its address", TIMEOUT, || {
        stranger.get("/v1/kv/a/1").is(401);
        (!refused("users") && refused("addresses")).then_some(())
    });
    until("a request that is refused by its headers counts for its user", TIMEOUT, || {
        ada.rpc("Monitor/GetDiagnostics", "").is(403);
        refused("users").then_some(())
    });
    until("the writes are audited", TIMEOUT, || {
        let text = fs::read_to_string(audit.join("audit-00000000000000000001.jsonl")).ok()?;
        assert!(!text.contains("hunter2") && !text.contains("horse"));
        let brief = |it: Value| json!([it["principal"], it["call"], it["keys"], it["outcome"]]);
        let lines = Vec::from_iter(text.lines().filter_map(|it| it.parse().ok()).map(brief));
        let expected = [
            json!(["ada", "Put", ["a/1"], "OK"]),
            json!(["ada", "Put", ["b/1"], "PERMISSION_DENIED"]),
        ];
        expected.iter().all(|it| lines.contains(it)).then_some(())
    });

    cluster.kill_together(&[2, 3]);
    until("the users are unconfirmed", TIMEOUT, || {
        (ada.get("/v1/kv/a/1?consistency=stale").status == 503).then_some(())
    });
    for method in ["Monitor/GetActivity", "Monitor/ListEvents", "Monitor/GetDiagnostics"] {
        root.rpc(method, "").says(503, "AUTH_UNCONFIRMED");
    }
    let overview = ada.rpc("Monitor/GetOverview", "").says(200, "\"meta_serves\":false").json();
    assert_eq!(overview["problems"][0]["severity"], "PROBLEM_SEVERITY_CRITICAL");
    assert!(overview["nodes"][1]["silent_for"].is_string(), "{overview}");
}
