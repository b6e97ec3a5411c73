//! The released command-line interface: commands, flags, settings, exit codes and JSON.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::thread;
use std::time::Instant;

use parking_lot::Mutex;
use quorate_config::{CONFIG_VARIABLE, Key};
use quorate_fake_cluster::{FakeCluster, Step};
use quorate_proto::reason::{REASONS, ReasonRow};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::{Cluster, ClusterOptions, Exit, binaries, frozen, until};
use serde_json::Value;

/// A field that comes late, when nodes know each other's clocks.
const LAST_FIELD: &str = "kvctl nodes: .clock_ahead_ms number";

fn run(program: &str, arguments: &[&str]) -> Output {
    let mut command = Command::new(binaries::path(program));
    command.args(arguments).stdin(Stdio::null()).output().expect("the program starts")
}

#[test]
fn commands_flags_and_settings_keep_their_names() {
    let mut lines = Vec::new();
    for program in ["kvctl", "kvnode"] {
        add_command(&mut lines, program, &[]);
    }
    frozen::check("flags", lines);
    let settings =
        Key::ALL.map(|key| format!("{key} in the file, {} in the environment", key.env()));
    let file = format!("the file is named by {CONFIG_VARIABLE}");
    frozen::check("settings", settings.into_iter().chain([file]));
}

/// A command with its arguments, flags and their values, by its help; and the commands below it.
fn add_command(lines: &mut Vec<String>, program: &str, command: &[&str]) {
    let output = run(program, &[command, &["--help"]].concat());
    let help = String::from_utf8(output.stdout).expect("text");
    let name = [&[program], command].concat().join(" ");
    let (mut part, mut flag) = ("", String::new());
    for line in help.lines() {
        let text = line.trim_start();
        let indentation = line.len() - text.len();
        if text.is_empty() {
            continue;
        }
        // What an entry says of itself stands behind two spaces, or on the next lines.
        let entry = text.split("  ").next().unwrap_or_default();
        if indentation == 0 {
            part = text;
        } else if part == "Commands:" && indentation == 2 && entry != "help" {
            lines.push(format!("{name} {entry}"));
            add_command(lines, program, &[command, &[entry]].concat());
        } else if part == "Arguments:" && indentation == 2 {
            lines.push(format!("{name} {entry}"));
        } else if text.starts_with('-') && indentation < 8 {
            // The same options for all commands are listed once.
            let is_global = part == "Global options:" && !command.is_empty();
            let words = entry.split([' ', ',', '[']).filter(|word| word.starts_with('-'));
            let words: Vec<&str> = words.collect();
            let value = if entry.contains('<') { " VALUE" } else { "" };
            flag = format!("{name} {}{value}", words.join(" "));
            if is_global {
                flag.clear();
            } else {
                lines.push(flag.clone());
            }
        }
        let possible = text.split_once("[possible values: ").map(|(_, list)| list);
        let possible = possible.and_then(|list| list.split(']').next()).unwrap_or_default();
        let one = text.strip_prefix("- ").filter(|_| indentation >= 8);
        let one = one.and_then(|one| one.split(':').next());
        let values = possible.split(", ").filter(|value| !value.is_empty()).chain(one);
        if !flag.is_empty() {
            lines.extend(values.map(|value| format!("{flag}: {value}")));
        }
    }
}

/// By what scripted nodes answer, for a read and for a write. What is tried again ends with the
/// time that the command has.
#[test]
fn each_reason_keeps_its_exit_code() {
    let exit = |row: &ReasonRow, words: &[&str]| {
        let fake = FakeCluster::single();
        fake.always(1, Step::Refuse(row.reason));
        let arguments = [&["--endpoints", &fake.addresses[0], "--timeout", "3s"], words].concat();
        let code = run("kvctl", &arguments).status.code().expect("it ends by itself");
        format!("kvctl {} ends with {code} after {}", words[0], row.reason.name())
    };
    let calls =
        REASONS.iter().flat_map(|row| [(row, &["get", "k"][..]), (row, &["put", "k", "v"])]);
    // Most of the time they wait; on two cores not all of them at once.
    let (next, lines) = (Mutex::new(calls), Mutex::new(Vec::new()));
    thread::scope(|scope| {
        for _ in 0..24 {
            scope.spawn(|| {
                loop {
                    let call = next.lock().next();
                    let Some((row, words)) = call else { break };
                    let line = exit(row, words);
                    lines.lock().push(line);
                }
            });
        }
    });
    let lines = lines.into_inner();
    frozen::check("exit-codes", lines);
}

#[tokio::test(flavor = "multi_thread")]
async fn json_keeps_its_fields_and_their_types() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::default() };
    let mut cluster = Cluster::start(options).await;
    let mut seen = BTreeSet::new();
    see_inspect(&mut cluster, &mut seen).await;
    see_lost_answer(&mut seen);
    let began = Instant::now();
    while frozen::freezes().is_none() {
        see_kvctl(&cluster, &mut seen);
        let is_whole = |version: &PathBuf| frozen::broken(version, "json", &seen).is_empty();
        if frozen::versions().iter().all(is_whole) || began.elapsed() > TIMEOUT {
            break;
        }
    }
    if frozen::freezes().is_some() {
        let round = || {
            let mut round = BTreeSet::new();
            see_kvctl(&cluster, &mut round);
            round
        };
        let settled = until("the clocks are known", TIMEOUT, || {
            Some(round()).filter(|round| round.contains(LAST_FIELD))
        });
        // What the next round does not show depends on the moment.
        seen.extend(settled.intersection(&round()).cloned());
    }
    // A build outside a checkout has no commit. The suite `version` checks that field.
    seen.retain(|fact| !fact.ends_with(".commit string"));
    // A busy machine can make a node slow for more than a round.
    seen.retain(|fact| !fact.contains(".slow_cause") && !fact.contains(".problems[]"));
    frozen::check("json", seen);
}

fn see_lost_answer(seen: &mut BTreeSet<String>) {
    let fake = FakeCluster::single();
    fake.always(1, Step::Hang);
    let put = ["--endpoints", &fake.addresses[0], "--timeout=1s", "-o=json", "put", "k", "v"];
    see(seen, "kvctl put", &run("kvctl", &put));
}

async fn see_inspect(cluster: &mut Cluster, seen: &mut BTreeSet<String>) {
    cluster.client().put("k", "v").await.expect("it is acknowledged");
    assert_eq!(cluster.stop(1), Exit::Code(0));
    let data = cluster.node(1).data.to_str().expect("text").to_owned();
    for how in ["--output=json", "--entries"] {
        let output = run("kvnode", &["inspect", "--data-dir", &data, how]);
        see(seen, &format!("kvnode inspect {how}"), &output);
    }
    cluster.start_all().await;
}

/// Each command once, with an answer of each sort.
fn see_kvctl(cluster: &Cluster, seen: &mut BTreeSet<String>) {
    let directory = cluster.directory();
    let operations = directory.join("batch.jsonl");
    let batch = r#"{"op": "put", "key": "{b}1", "value": "v"}
{"op": "increment", "key": "{b}2"}
{"op": "check", "key": "{b}3", "if_absent": true}
{"op": "get", "key": "{b}1"}
{"op": "delete", "key": "{b}4"}
"#;
    fs::write(&operations, batch).expect("a file");
    let operations = operations.to_str().expect("text");
    let records = directory.join("load.tsv");
    fs::write(&records, "loaded\tv\n").expect("a file");
    let records = records.to_str().expect("text");
    for words in [
        &["put", "k", "v"][..],
        &["put", "k", "v", "--if-absent"],
        &["put", "", "v"],
        &["put", "ff", "ff", "--key-encoding", "hex", "--value-encoding", "hex"],
        &["get", "ff", "--key-encoding", "hex"],
        &["get", "k"],
        &["get", "absent"],
        &["get", "k", "absent"],
        &["cas", "k", "--expect", "v", "--value", "w"],
        &["cas", "k", "--expect", "v", "--value", "w"],
        &["incr", "n", "2"],
        &["incr", "k"],
        &["batch", operations],
        &["scan"],
        &["scan", "--keys-only"],
        &["scan", "--count"],
        &["dump", "--format", "jsonl"],
        &["load", records],
        &["locate", "k"],
        &["status"],
        &["shards"],
        &["nodes"],
        &["health"],
        &["limits"],
        &["version"],
        &["transfer", "1", "preferred"],
        &["del", "k"],
        &["del", "--prefix", "loaded", "--yes"],
        &["bench", "put", "--count", "20", "--keys", "9"],
        &["bench", "get", "--count", "20", "--keys", "9"],
        &["bench", "mixed", "--count", "20", "--keys", "9"],
    ] {
        let output = cluster.kvctl(&[words, &["-o", "json"]].concat());
        let command = if words[0] == "bench" { &words[..2] } else { &words[..1] };
        see(seen, &format!("kvctl {}", command.join(" ")), &output);
    }
}

/// Adds the fields of each object that a command has printed, on either side.
pub fn see(seen: &mut BTreeSet<String>, command: &str, output: &Output) {
    for (side, text) in [("", &output.stdout), (" (stderr)", &output.stderr)] {
        for line in String::from_utf8_lossy(text).lines() {
            see_line(seen, &format!("{command}{side}"), line);
        }
    }
}

/// Adds the fields of one printed object.
pub fn see_line(seen: &mut BTreeSet<String>, command: &str, line: &str) {
    match serde_json::from_str::<Value>(line) {
        Ok(object) => add_fields(seen, &format!("{command}: "), &object),
        Err(_) => panic!("{command} prints something other than JSON: {line}"),
    }
}

/// Checks the output of a command whose setting only another suite has.
pub fn check_json_since(first: u32, command: &str, printed: &Value) {
    let mut seen = BTreeSet::new();
    add_fields(&mut seen, &format!("kvctl {command}: "), printed);
    frozen::check_since(first, &format!("json-{}", command.replace(' ', "-")), seen);
}

fn add_fields(seen: &mut BTreeSet<String>, path: &str, value: &Value) {
    let kind = match value {
        // It says that there is none; what it would be is said elsewhere.
        Value::Null => return,
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(items) => {
            items.iter().for_each(|item| add_fields(seen, &format!("{path}[]"), item));
            "list"
        }
        Value::Object(fields) => {
            for (name, field) in fields {
                add_fields(seen, &format!("{path}.{name}"), field);
            }
            "object"
        }
    };
    seen.insert(format!("{path} {kind}"));
}
