//! Names that a crate must not use.
//!
//! Single types and methods are banned in the crate's `.clippy.toml`. These searches cover what
//! Clippy cannot express: whole crates and modules, strings, and rules from which tests are exempt.

use super::crates::{dependencies, manifest, members};
use super::sources::{assert_none, crate_name, crate_sources, hits, sources, sources_outside};

#[test]
fn the_raft_core_is_pure() {
    let banned = [
        "tokio", "tonic", "sled", "thread", "rand", "std::fs", "std::net", "std::env", "println!",
        "f32", "f64",
    ];
    let found = hits(&crate_sources("raft"), &banned);
    assert_none("the Raft core uses no I/O, threads, randomness or floats", &found);
}

#[test]
fn apply_is_deterministic() {
    let found = hits(&crate_sources("state-machine"), &["rand", "tokio", "thread"]);
    assert_none("the state machine uses no randomness or concurrency", &found);
}

#[test]
fn the_state_machine_and_the_storage_name_no_seeded_bug() {
    let code: Vec<_> = ["state-machine", "storage"].into_iter().flat_map(crate_sources).collect();
    let found = hits(&code, &["Bug", "Bugs", "bugs"]);
    assert_none("a seeded bug of these crates is a patch in tests/bugs", &found);
}

#[test]
fn no_crate_has_a_branch_for_a_seeded_bug() {
    let found = hits(&sources_outside(&["bugs"]), &["Bug::"]);
    assert_none("a seeded bug is a patch in tests/bugs", &found);
}

#[test]
fn one_module_names_sled() {
    let mut code = sources_outside(&[]);
    code.retain(|source| !source.path.contains("/storage/src/database"));
    assert_none("only storage::database uses sled", &hits(&code, &["sled::", "use sled"]));
}

#[test]
fn only_the_platform_module_uses_linux_interfaces() {
    // These test tools are not shipped.
    let mut code = sources_outside(&["harness", "bench", "testkit"]);
    let platform = ["crates/common/util/src/platform.rs", "crates/common/util/src/platform/"];
    code.retain(|source| !platform.iter().any(|path| source.path.starts_with(path)));
    let found = hits(&code, &["os::linux", "target_os", "Boottime", "procfs", "\"/proc", "\"/sys"]);
    assert_none("Linux-only code belongs in util::platform, with a fallback", &found);
}

#[test]
fn pinned_paths_are_neither_printed_nor_resolved() {
    let mut code: Vec<_> = ["storage", "datadir"].into_iter().flat_map(crate_sources).collect();
    // The offline tools also handle ordinary paths.
    code.retain(|source| !source.path.contains("/offline/"));
    let found = hits(&code, &[".display()", "canonicalize"]);
    assert_none("a pinned path is used as it is, and printed with `Shown`", &found);
}

#[test]
fn no_queue_is_unbounded() {
    let banned = ["unbounded_channel", "UnboundedSender", "unbounded", "mpsc::channel()"];
    assert_none("every queue is bounded", &hits(&sources_outside(&[]), &banned));
}

#[test]
fn only_the_proto_crate_derives_prost_types() {
    let all = sources("crates");
    let code = all.iter().filter(|source| !source.path.starts_with("crates/proto/"));
    let found =
        hits(code, &["prost::Oneof", "prost::Enumeration", "derive(Message", "::prost::Message)"]);
    assert_none("only the proto crate derives prost types", &found);
}

#[test]
fn statuses_stay_at_the_edge() {
    // These crates serve or call gRPC methods; `proto` maps failures to statuses.
    let edge = [
        "bench",
        "client",
        "controller",
        "crdt-replica",
        "etcd",
        "fake-cluster",
        "gateway",
        "harness",
        "kvnode",
        "listener",
        "proto",
        "router",
        "service",
        "shard-leader",
        "tests",
        "transport",
        "watch",
    ];
    let mut found = members(&manifest("Cargo.toml"));
    found.retain(|it| dependencies(it).contains("tonic") && !edge.contains(&crate_name(it)));
    // This crate needs tonic only to open connections.
    found.retain(|member| crate_name(member) != "tls");
    found.extend(hits(&crate_sources("tls"), &["Status", "Code"]));
    assert_none("only gRPC servers and clients depend on tonic and use its status", &found);
}

/// Durations are exempt, because they have no `Display` and their `Debug` form is `1.5s`.
#[test]
fn log_fields_have_no_debug_output() {
    let durations = ["?took", "took = ?", "after = ?"];
    let mut found = Vec::new();
    for source in sources_outside(&[]) {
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

/// Returns the lines of the server that use one of `names` outside the `allowed` files.
fn in_server_except(allowed: &[&str], names: &[&str]) -> Vec<String> {
    let mut code = sources_outside(&[]);
    code.retain(|it| it.path.starts_with("crates/server/"));
    code.retain(|it| !allowed.iter().any(|file| it.path.ends_with(file)));
    hits(&code, names)
}

#[test]
fn one_module_connects_to_peers() {
    let found = in_server_except(&["router/src/connections.rs"], &["connect_lazy"]);
    assert_none("only router::connections opens a connection for calls", &found);
}

#[test]
fn shards_are_called_through_one_function() {
    // These ask a node about itself.
    let allowed = [
        "controller/src/context.rs",
        "controller/src/map_fetcher.rs",
        "router/src/time.rs",
        "service/src/auth/records.rs",
        "service/src/cluster/forward.rs",
    ];
    let found = in_server_except(&allowed, &["connections.request"]);
    assert_none("a request for a shard goes through peers::call", &found);
}

#[test]
fn one_module_interprets_proposals() {
    let found = in_server_except(&["router/src/proposal.rs"], &["ProposalOutcome"]);
    assert_none("only router::proposal turns the outcome of a proposal into a result", &found);
}

#[test]
fn fixed_limits_are_budgets() {
    // These order writes or pace a producer, and are shared by no two users.
    let allowed = [
        "admission/src/throttle.rs",
        "crdt-replica/src/spool.rs",
        "node/src/bootstrap/ask.rs",
        "router/src/stream.rs",
        "service/src/kv/pipeline.rs",
    ];
    assert_none("a limit is an admission::Budget", &in_server_except(&allowed, &["Semaphore"]));
}

#[test]
fn every_api_uses_the_same_entrance() {
    let steps = [".screen(", ".count_as_stream(", "RequestBody::new", "ResponseBody::new"];
    let found = in_server_except(&["listener/src/entrance.rs"], &steps);
    assert_none("only listener::entrance screens and limits a request", &found);
}
