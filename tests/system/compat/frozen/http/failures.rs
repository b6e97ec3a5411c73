//! The responses that need a limit, an outage or authentication.

#![cfg(feature = "full")]

use std::collections::BTreeSet;

use quorate_tests::cluster::TIMEOUT;
use quorate_tests::ports::lease;
use quorate_tests::{Cluster, ClusterOptions, frozen, until};
use serde_json::{Value, json};

use super::{see_response, send, send_once};
use crate::cluster::membership::kvctl;

/// A key whose only replica is on n3.
const REMOTE: &str = "/v1/kv/a?keyspace=remote";

#[tokio::test(flavor = "multi_thread")]
async fn failures_keep_their_responses() {
    let mut cluster = Cluster::prepare(ClusterOptions::of(3, 1, &[]));
    let port = lease(1).remove(0);
    let address = &port.address();
    cluster.set_env(1, "QUORATE_HTTP_LISTEN", address);
    cluster.start_all().await;
    let mut seen = BTreeSet::new();
    // A node takes a moment to learn of a fault or a new limit.
    let mut see = |case: &str, status: u16, request: &mut dyn FnMut() -> (u16, String, String)| {
        let case = format!("{case} {status}");
        let (_, head, body) = until(&case, TIMEOUT, || {
            Some(request()).inspect(|it| println!("{} {}", it.0, it.2)).filter(|it| it.0 == status)
        });
        see_response(&mut seen, &case, &head, &body);
    };

    let large = |line, bytes| send_once(address, line, "", &"v".repeat(bytes));
    see("a value above the limit", 413, &mut || large("PUT /v1/kv/a", (1 << 20) + 1));
    see("a body above the limit", 413, &mut || large("POST /v1/rpc/Kv/Put", 16 << 20));

    kvctl(&cluster, "node label 3 remote=y", 0);
    kvctl(&cluster, "keyspace create remote --shards 1 --replicas 1 --place remote=y", 0);
    let remote =
        |method: &str| send_once(address, &format!("{method} {REMOTE}&timeout=300ms"), "", "");
    let await_n3 = || until("n3 serves", TIMEOUT, || (remote("PUT").0 == 200).then_some(()));
    for method in ["PUT", "GET"] {
        see(&format!("{method} with a leader that hangs"), 504, &mut || {
            await_n3();
            cluster.pause(3);
            let response = remote(method);
            cluster.resume(3);
            response
        });
    }
    see("PUT with a leader that dies", 500, &mut || {
        cluster.start_missing();
        await_n3();
        cluster.pause(3);
        std::thread::scope(|scope| {
            let in_flight = scope.spawn(|| send_once(address, &format!("PUT {REMOTE}"), "", ""));
            // The write is forwarded while this read times out.
            remote("GET");
            cluster.kill(3);
            in_flight.join().unwrap()
        })
    });
    for method in ["PUT", "GET"] {
        see(&format!("{method} without a leader"), 503, &mut || remote(method));
    }
    cluster.start_all().await;

    let rpc = |method: &str, header: &str, body: Value| {
        let (status, _, text) =
            send(address, &format!("POST /v1/rpc/Auth/{method}"), header, &body.to_string());
        assert_eq!(status, 200, "{text}");
        text.parse::<Value>().unwrap()
    };
    let [root, limited] = ["root", "limited"].map(|user| {
        let password = "correct horse";
        let account = json!({"user": user, "password": password, "roles": ["root"]});
        rpc("ChangeAuth", "", json!({"add_user": account}));
        let login = rpc("Login", "", json!({"user": user, "password": password}));
        format!("Authorization: Bearer {}", login["token"].as_str().unwrap())
    });
    kvctl(&cluster, "user limit limited --requests 1", 0);
    rpc("ChangeAuth", &root, json!({"enable": true}));
    let put = |header: &str| send_once(address, "PUT /v1/kv/a", header, "v");
    see("no token", 401, &mut || put(""));
    see("a wrong token", 401, &mut || put("Authorization: Bearer wrong"));
    see("a user above its rate limit", 429, &mut || put(&limited));
    frozen::check_since(4, "http-failures", seen);
}
