//! The console of `kvnode dev`, and the playground's controls.

#![cfg(feature = "full")]

use std::net::TcpListener;
use std::process::Command;

use quorate_tests::cluster::TIMEOUT;
use quorate_tests::needs::{Need, met};
use quorate_tests::ports::lease_at;
use quorate_tests::{Exit, WatchedProcess, binaries, http, slots, until};
use rustix::process::Signal;

use super::{Curl, column};

#[test]
fn the_console_outlives_every_node_and_needs_no_particular_port() {
    slots::reserve(3);
    if !met("http", Need::Curl) {
        return;
    }
    let ports = lease_at(&[0, 79, 1, 2, 50, 51, 52, 100, 101, 102]);
    let _taken = TcpListener::bind(ports[1].address()).unwrap();
    let command = || {
        let mut command = Command::new(binaries::path("kvnode"));
        command.args([
            "dev",
            "--ephemeral",
            "--shards=1",
            "--base-port",
            &ports[0].number().to_string(),
        ]);
        command
    };
    let mut refused = WatchedProcess::spawn(command().args(["--http", &ports[1].address()]));
    refused.line(&["cannot serve the console", "--http"]);
    assert_ne!(refused.wait_exit(), Exit::Code(0));

    let mut dev = WatchedProcess::spawn(&mut command());
    let url = dev.line(&["console http://"]).trim().replace("console ", "");
    let console = Curl { url, flags: Vec::new(), _port: None };
    dev.line(&["ready: "]);
    console.put("a", "1").is(201);
    // The node responds before the proxy has forwarded the whole body.
    let address = console.url.trim_start_matches("http://").trim_end_matches('/');
    let sent = http::send(address, "PUT /v1/kv/a", "", &"x".repeat(16 << 20), TIMEOUT).unwrap();
    assert_eq!(http::finish(sent).unwrap().0, 413);
    console.header("Origin: http://site.example").send("POST", "/dev/command", "kill 1").is(403);
    console.header("Host: site.example").send("POST", "/dev/command", "kill 1").is(403);
    console.send("POST", "/dev/command", "quit").is(400);
    for (line, effect) in [
        ("kill 1", "n1 was killed"),
        ("kill 2", "n2 was killed"),
        ("kill 3", "n3 was killed"),
        ("start 2", "n2 started"),
        ("start 3", "n3 started"),
    ] {
        console.send("POST", "/dev/command", line).is(202);
        dev.line(&[effect]);
        console.get("/").is(200);
    }
    assert_eq!(
        column(&console.get("/dev/nodes").json()["nodes"], "state"),
        ["stopped", "running", "running"]
    );
    until("the key is back", TIMEOUT, || (console.get("/v1/kv/a").body == "1").then_some(()));
    console.header("Quorate-Dev-Node: 1").get("/v1/kv/a").is(503);
    console.header("Quorate-Dev-Node: 3").rpc("Cluster/GetInfo", "").says(200, "\"node_id\":\"3\"");
    dev.signal(Signal::TERM);
    assert_eq!(dev.wait_exit(), Exit::Code(0));
}
