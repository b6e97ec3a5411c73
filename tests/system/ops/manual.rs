//! Executes the commands of the README and the manual, and compares the output that they show.
//! docs/internals/contributing.md describes the conventions for code blocks.

#[path = "../../../crates/client/examples/crdt.rs"]
#[expect(dead_code, reason = "its `main` connects to the default ports")]
mod crdt_example;
mod dev;
mod go_example;
mod help_examples;
mod page;
mod recipes;
#[path = "../../../crates/client/examples/recipes.rs"]
mod recipes_example;
mod shell;
#[path = "../../../crates/client/examples/transactions.rs"]
#[expect(dead_code, reason = "its `main` connects to the default ports")]
mod transactions_example;

use std::collections::BTreeMap;
use std::process::Command;

use futures::future::join_all;
use quorate_client::{Client, ClientConfig};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::needs::{Need, met};
use quorate_tests::{Exit, WatchedProcess, binaries};
use rustix::process::Signal;

use dev::Dev;
use shell::Shell;

/// The pages whose examples share one `kvnode dev`.
const SHARED_PAGES: [&str; 14] = [
    "docs/tutorial.md",
    "docs/concepts.md",
    "docs/api.md",
    "docs/http.md",
    "docs/etcd.md",
    "docs/keyspaces.md",
    "docs/transactions.md",
    "docs/expiry.md",
    "docs/watch.md",
    "docs/leases.md",
    "docs/crdt.md",
    "docs/kvctl.md",
    "docs/backups.md",
    "docs/standby.md",
];

/// The page that `go_example` runs.
const GO_PAGE: &str = "docs/go.md";

/// Starts the cluster of the deployment page, with fewer shards to save time.
fn cluster() -> Shell {
    let mut shell = Shell::new();
    shell.expect("export QUORATE_SHARDS=8", &[]);
    shell.run("docs/deployment.md");
    shell
}

/// Follows pages that also use the HTTP API, on one `kvnode dev`.
fn follow_with_curl(test: &str, pages: &[&str]) {
    if met(test, Need::Curl) {
        let mut dev = Dev::start();
        pages.iter().for_each(|page| dev.follow(page));
        dev.stop();
    }
}

#[test]
fn quick_start() {
    let mut shell = Shell::new();
    let blocks = page::blocks(&page::read("README.md"));
    let mut steps: Vec<_> = blocks.iter().flat_map(page::Block::steps).collect();
    // Cargo has already built the binaries under test.
    assert!(page::read(".cargo/config.toml").contains("\nkvctl = \"run --bin kvctl --\"\n"));
    for step in &mut steps {
        step.command = step.command.replace("cargo kvctl ", "kvctl ");
    }
    let [dev, put, get, stale, test, demo, install] = &steps[..] else { panic!("{steps:#?}") };
    assert!(install.command.starts_with("cargo install "), "tests/install.sh runs it");
    assert!(page::read(".ci/run").contains(&test.command), "CI runs it");
    assert!(page::read(&demo.command).contains("--bin kvharness -- demo"));
    assert!(page::read(".ci/run").contains(&demo.command), "CI runs it");

    let arguments = dev.command.strip_prefix("cargo run --bin kvnode -- ").expect("it builds too");
    let mut dev = WatchedProcess::spawn(&mut shell.server(&format!("kvnode {arguments}")));
    if std::env::var_os("QUORATE_BIN_DIR").is_none() && cfg!(debug_assertions) {
        dev.line(&["not for benchmarks"]);
    }
    let kill = dev.line(&["kill -9 "]);
    dev.line(&["ready: 8 of 8 shards have leaders"]);
    [put, get, stale].into_iter().for_each(|step| shell.step(step));
    shell.expect("kvctl status", &["8 of 8 shards serve; 3 of 3 nodes answer"]);

    shell.expect(&kill, &[]);
    dev.line(&["n2 was killed (signal 9)"]);
    shell.step(get);
    shell.step(put);
    shell.expect("kvctl status || true", &["8 of 8 shards serve; 2 of 3 nodes answer..."]);
    dev.signal(Signal::INT);
    assert_eq!(dev.wait_exit(), Exit::Code(0));
}

#[test]
#[cfg(feature = "full")]
fn deployment_and_kvctl() {
    let mut shell = Shell::new();
    shell.run("docs/deployment.md");
    shell.expect("kvctl status", &["8 of 8 shards serve; 3 of 3 nodes answer"]);
    shell.run("docs/kvctl.md");
    shell.stop();
}

#[test]
#[cfg(feature = "full")]
fn http_api() {
    if !met("http_api", Need::Curl) {
        return;
    }
    let mut shell = Shell::new();
    shell.expect("kvnode dev &", &[]);
    shell.jobs[0].line(&["ready: "]);
    shell.run("docs/http.md");
    shell.stop();
}

#[test]
#[cfg(feature = "full")]
fn discovery() {
    Shell::new().run("docs/discovery.md");
}

#[test]
#[cfg(feature = "full")]
fn keyspaces() {
    follow_with_curl("keyspaces", &["docs/keyspaces.md"]);
}

#[test]
#[cfg(feature = "full")]
fn single_node() {
    let mut shell = Shell::new();
    let start = "kvnode start --data-dir d --listen";
    let mut node =
        WatchedProcess::spawn_on_terminal(&mut shell.server(&format!("{start} 127.0.0.1:7401")));
    let ready = node.line(&["ready: 8 of 8 shards have leaders"]);
    assert!(!ready.starts_with('{'), "the log is text on a terminal: {ready}");
    shell.expect("kvctl put greeting hello", &["OK"]);
    shell.expect("kvctl status", &["...UNDER_REPLICATED..."]);
    node.signal(Signal::TERM);
    assert_eq!(node.wait_exit(), Exit::Code(0));

    let (code, printed) = shell.output(&format!("{start} 0.0.0.0:0"));
    assert!(code == Some(2) && printed.contains("--insecure"), "{printed}");
}

#[test]
fn configuration() {
    Shell::new().run("docs/configuration.md");
}

#[test]
#[cfg(feature = "full")]
fn tutorial_and_concepts() {
    let mut dev = Dev::start();
    dev.follow("docs/tutorial.md");
    dev.follow("docs/concepts.md");
    dev.stop();
}

#[test]
#[cfg(feature = "full")]
fn one_after_another() {
    let needs = [Need::Curl, Need::Etcd, Need::PythonGrpc];
    if needs.into_iter().all(|need| met("one_after_another", need)) {
        let mut dev = Dev::start();
        SHARED_PAGES.into_iter().for_each(|page| dev.follow(page));
        dev.stop();
    }
}

#[test]
fn no_two_pages_create_the_same_keyspace() {
    let mut creators = BTreeMap::new();
    for path in page::all() {
        for step in page::blocks(&page::read(&path)).iter().flat_map(page::Block::steps) {
            let Some((_, rest)) = step.command.split_once("keyspace create ") else { continue };
            let name = rest.split(' ').next().unwrap();
            let creator = creators.entry(name.to_owned()).or_insert_with(|| path.clone());
            assert_eq!(*creator, path, "both create {name}");
        }
    }
    assert!(creators.len() > 10, "{creators:?}");
}

#[test]
fn api_from_python() {
    if !met("api_from_python", Need::PythonGrpc) {
        return;
    }
    let mut shell = cluster();
    shell.run_with("docs/api.md", |_, heading| heading != "grpcurl");
    // The example must fail over from its first endpoint.
    shell.jobs.remove(0);
    shell.expect("PYTHONPATH=stubs python3 example.py", &["2 ...", "2 replayed"]);
}

#[test]
#[cfg(feature = "full")]
fn api_from_grpcurl() {
    if met("api_from_grpcurl", Need::Grpcurl) {
        cluster().run_with("docs/api.md", |_, heading| heading == "grpcurl");
    }
}

#[test]
fn rust_examples_are_the_compiled_ones() {
    let mut blocks = page::blocks(&page::read("docs/rust.md"));
    blocks.retain(|block| block.language == "rust");
    for name in ["hello", "transactions", "crdt", "recipes"] {
        let compiled = page::read(&format!("crates/client/examples/{name}.rs"));
        let before = blocks.len();
        blocks.retain(|block| !compiled.contains(&block.text));
        assert!(blocks.len() < before, "the page shows nothing of {name}.rs");
    }
    let headings: Vec<_> = blocks.into_iter().map(|block| block.heading).collect();
    assert!(headings.is_empty(), "these examples are not compiled: {headings:?}");
}

#[test]
#[cfg(feature = "full")]
fn transactions_and_expiry() {
    follow_with_curl("transactions_and_expiry", &["docs/transactions.md", "docs/expiry.md"]);
}

#[test]
#[cfg(feature = "full")]
fn leases_and_watch() {
    follow_with_curl("leases_and_watch", &["docs/leases.md", "docs/watch.md"]);
}

#[tokio::test]
#[cfg(feature = "full")]
async fn transactions_from_rust() {
    let mut shell = cluster();
    shell.expect("kvctl put a 100", &["OK"]);
    let config = ClientConfig::new([shell.with_leased_ports("127.0.0.1:7401")]).unwrap();
    let client = Client::new(config.timeout(TIMEOUT));

    let transfer = |_| transactions_example::transfer(&client, "a".into(), "b".into(), 30);
    let transfers = join_all((0..5).map(transfer)).await;
    assert_eq!(transfers.into_iter().map(Result::unwrap).filter(|moved| *moved).count(), 3);
    shell.expect("kvctl get a b", &["a 10", "b 90"]);

    // The guests write different keys, so only the count of the range prevents overbooking.
    let reserve = async |guest| match transactions_example::reserve(&client, guest).await {
        Ok(left) => left.to_string(),
        Err(error) => error.to_string(),
    };
    let mut results = join_all(["a", "b", "c", "d", "e"].map(&reserve)).await;
    results.sort();
    assert_eq!(results, ["0", "1", "2", "sold out", "sold out"]);
    shell.expect("kvctl dump seat/ | grep -c expires_at_ms", &["3"]);
}

#[tokio::test]
#[cfg(feature = "full")]
async fn crdt() {
    if !met("crdt", Need::Curl) {
        return;
    }
    let mut dev = Dev::start();
    dev.follow("docs/crdt.md");
    let config = ClientConfig::new([dev.shell.with_leased_ports("127.0.0.1:7401")]).unwrap();
    assert_eq!(crdt_example::shop(&Client::new(config.timeout(TIMEOUT))).await.unwrap(), ["tea"]);
    dev.stop();
}

#[test]
#[cfg(feature = "full")]
fn etcd_api() {
    if !met("etcd_api", Need::Etcd) {
        return;
    }
    let mut shell = Shell::new();
    shell.run_with("docs/etcd.md", |shell, heading| {
        match (heading, shell.jobs.first_mut()) {
            ("Try it", Some(dev)) => _ = dev.line(&["ready: "]),
            _ => shell.stop(),
        }
        true
    });
    shell.stop();
}

#[test]
#[cfg(feature = "full")]
fn security() {
    let mut shell = Shell::new();
    shell.expect("export QUORATE_SHARDS=8", &[]);
    shell.run("docs/security.md");
    shell.run("docs/permissions.md");
}

#[test]
#[cfg(feature = "full")]
fn operations() {
    let mut shell = cluster();
    shell.expect("kvctl put greeting hello", &["OK"]);
    shell.run_with("docs/operations.md", |shell, heading| {
        if heading == "Replace a node" {
            shell.jobs.remove(2);
        }
        true
    });
    shell.expect("kvctl get greeting", &["hello"]);
}

#[test]
#[cfg(feature = "full")]
fn recovery() {
    let mut shell = cluster();
    shell.expect("kvctl put greeting hello && kvctl verify", &["OK"]);
    shell.stop();
    let mut has_recovered = false;
    shell.run_with("docs/recovery.md", |shell, heading| {
        // Only a stopped node can be inspected.
        if heading == "Inspect a data directory" {
            shell.expect("kvctl get greeting", &["hello"]);
            shell.stop();
            has_recovered = true;
        }
        true
    });
    assert!(has_recovered, "the recovered data was not checked");
}

#[test]
#[cfg(feature = "full")]
fn disaster_recovery() {
    let mut shell = cluster();
    shell.run_with("docs/backups.md", |shell, heading| {
        // The continuous backup and the rebuilt cluster are no longer needed.
        if heading == "Verify and prune" {
            shell.jobs.truncate(3);
        }
        true
    });
    shell.run_with("docs/standby.md", |shell, heading| {
        match heading {
            "Promote after a loss" => shell.jobs[..3].iter().for_each(|it| it.signal(Signal::STOP)),
            "Fail back" => {
                shell.jobs[..3].iter().for_each(|node| node.signal(Signal::CONT));
                assert_eq!(shell.jobs[4].wait_exit(), Exit::Code(5), "the mirror is fenced");
            }
            _ => {}
        }
        true
    });
}

#[test]
fn every_user_page_with_commands_has_a_test() {
    for path in page::all().into_iter().filter(|path| !path.contains("/internals/")) {
        let blocks = page::blocks(&page::read(&path));
        if blocks.iter().any(|block| !block.is_skipped && !block.steps().is_empty()) {
            assert!(include_str!("manual.rs").contains(&format!("{path:?}")), "{path} is not run");
        }
    }
}

/// Covers what is not executed: commands in the prose and in skipped blocks.
#[test]
#[cfg(feature = "full")]
fn subcommands_and_flags_exist() {
    let mut cache = BTreeMap::new();
    let mut help_of = |words: &[&str]| -> String {
        let help = cache.entry(words.join(" ")).or_insert_with(|| {
            let mut command = Command::new(binaries::path(words[0]));
            let output = command.args(&words[1..]).arg("--help").output().expect("it starts");
            String::from_utf8(output.stdout).expect("text")
        });
        help.clone()
    };
    for path in page::all() {
        let text = page::read(&path);
        let inline = page::inline_code(&text);
        let skipped = page::blocks(&text).into_iter().filter(|block| block.is_skipped);
        for line in skipped.flat_map(|block| block.steps()).map(|step| step.command).chain(inline) {
            let words: Vec<&str> = line.split_whitespace().collect();
            let ["kvctl" | "kvnode", ..] = words[..] else { continue };
            let mut help = help_of(&words[..1]);
            for (at, word) in words.iter().enumerate().skip(1) {
                if !help.contains("\nCommands:") || !word.starts_with(char::is_lowercase) {
                    break;
                }
                help = help_of(&words[..=at]);
                assert!(!help.is_empty(), "{path}: `{line}`: no subcommand {word}");
            }
            for flag in words.iter().filter(|word| word.starts_with("--")) {
                let mut known = help.split(|c: char| !c.is_alphanumeric() && c != '-');
                assert!(known.any(|word| word == *flag), "{path}: `{line}`: no flag {flag}");
            }
        }
    }
}
