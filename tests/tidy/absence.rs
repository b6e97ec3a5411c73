//! Rules of absence: what a crate must not name.

use super::sources::{Source, assert_none, hits, sources};

#[test]
fn the_raft_core_is_pure() {
    let banned = [
        "tokio",
        "tonic",
        "sled",
        "Instant",
        "SystemTime",
        "thread",
        "rand",
        "HashMap",
        "HashSet",
        "std::fs",
        "std::net",
        "std::env",
        "println!",
        "f32",
        "f64",
    ];
    let found = hits(&sources("crates/raft/src"), &banned);
    assert_none("crates/raft names no I/O, clock, thread, randomness or unordered map", &found);
}

#[test]
fn apply_is_deterministic() {
    let banned =
        ["HashMap", "HashSet", "Instant", "SystemTime", "rand", "tokio", "thread", "f32", "f64"];
    let all = sources("crates/server/state-machine/src");
    let code = all.iter().filter(|source| !source.is_test());
    assert_none(
        "the state machine has no clock, randomness, unordered map or float",
        &hits(code, &banned),
    );
}

#[test]
fn one_module_names_sled() {
    let all: Vec<Source> = ["crates", "tests"].into_iter().flat_map(sources).collect();
    let code = all.iter().filter(|source| {
        !source.is_test() && !source.path.starts_with("crates/server/storage/src/database")
    });
    let found = hits(code, &["sled::", "use sled"]);
    assert_none("only crates/server/storage/src/database names sled", &found);
}

#[test]
fn only_the_platform_crate_uses_linux_interfaces() {
    // The harness and kvbench are not shipped.
    let exempt = ["crates/common/platform/", "crates/testing/harness/", "crates/testing/bench/"];
    let all = sources("crates");
    let code = all.iter().filter(|source| {
        !source.is_test() && !exempt.iter().any(|path| source.path.starts_with(path))
    });
    let found = hits(code, &["os::linux", "target_os", "Boottime", "\"/proc", "\"/sys"]);
    assert_none("Linux-only code belongs in crates/common/platform, with a fallback", &found);
}

#[test]
fn sled_is_used_within_its_rules() {
    let banned = [
        ".apply_batch",
        ".transaction",
        ".checksum",
        ".compare_and_swap",
        ".fetch_and_update",
        ".update_and_fetch",
        ".clear_tree",
        "sled::Batch",
        ".flush_async",
        ".export(",
        ".import(",
    ];
    let found = hits(&sources("crates/server/storage/src"), &banned);
    assert_none("plain inserts and removes only: the rest takes a process-wide lock", &found);
}

#[test]
fn no_queue_is_unbounded() {
    let all = sources("crates");
    let code = all.iter().filter(|source| !source.is_test());
    let found =
        hits(code, &["unbounded_channel", "UnboundedSender", "unbounded", "mpsc::channel()"]);
    assert_none("every queue is bounded", &found);
}

#[test]
fn prost_types_are_derived_in_proto_alone() {
    let all = sources("crates");
    let code = all.iter().filter(|source| !source.path.starts_with("crates/proto/"));
    let found =
        hits(code, &["prost::Oneof", "prost::Enumeration", "derive(Message", "::prost::Message)"]);
    assert_none("nothing outside of crates/proto derives prost types", &found);
}

#[test]
fn statuses_stay_at_the_edge() {
    // The services of peers and the listeners are gRPC as well; the probes are clients of a
    // node; the proto crate owns the mapping of failures; the nodes of the testkit serve,
    // and processes of the harness are clients; kvbench has a server that does nothing.
    let edge = [
        "crates/server/service/src",
        "crates/server/controller/src/calls.rs",
        "crates/server/controller/src/orders.rs",
        "crates/server/transport/src",
        "crates/server/node/src/net/",
        "crates/kvnode/src/dev/probe.rs",
        "crates/kvnode/src/health_probe.rs",
        "crates/testing/bench/src/bin/kvbench/noop.rs",
        "crates/client/",
        "crates/testing/harness/",
        "crates/proto/",
        "crates/testing/fake-cluster/",
        "crates/server/node/src/cluster/bootstrap",
    ];
    let all = sources("crates");
    let code = all.iter().filter(|source| {
        !source.is_test() && !edge.iter().any(|edge| source.path.starts_with(edge))
    });
    let found =
        hits(code, &["tonic::Status", "tonic::Code", "Status::new", "Status::with_details"]);
    assert_none("a gRPC status is seen by services and clients alone", &found);
}

/// Durations are exempt, because they have no `Display` and their `Debug` form is `1.5s`.
#[test]
fn log_fields_have_no_debug_output() {
    let durations = ["?took", "took = ?", "after = ?"];
    let mut found = Vec::new();
    for source in sources("crates").iter().filter(|source| !source.is_test()) {
        for (number, line) in source.code() {
            let line = durations.iter().fold(line.to_owned(), |line, it| line.replace(it, ""));
            let mut fields = line.split([' ', '(']).filter_map(|word| word.strip_prefix('?'));
            if fields.any(|name| name.starts_with(char::is_lowercase)) {
                found.push(format!("{}:{number}", source.path));
            }
        }
    }
    assert_none("log a name or the `Display` form", &found);
}
