//! Terminal-only output: prompts, receipts, colours and progress.

use std::process::Command;

use quorate_fake_cluster::{Calls, FakeCluster, Row, Step};
use quorate_tests::{Exit, WatchedProcess};

use crate::{call, program};

/// The program on a terminal of its own.
fn on_terminal(fake: &FakeCluster, words: &[&str]) -> WatchedProcess {
    WatchedProcess::spawn_on_terminal(&mut command(fake, words))
}

fn command(fake: &FakeCluster, words: &[&str]) -> Command {
    let mut command = program();
    command.env_remove("NO_COLOR").env("TERM", "xterm");
    command.arg("--endpoints").arg(&fake.addresses[0]).args(words);
    command
}

fn with_keys(keys: &[&str]) -> FakeCluster {
    let fake = FakeCluster::single();
    for (key, revision) in keys.iter().zip(1..) {
        let row = Row { value: "v".into(), revision, create_revision: revision };
        fake.state().store.rows.insert(key.to_string().into(), row);
    }
    fake
}

#[test]
fn a_read_that_may_be_old_says_so() {
    let fake = with_keys(&["k"]);
    let mut stale = on_terminal(&fake, &["get", "k", "--consistency", "stale"]);
    stale.line(&["stale", "shard 1"]);
    assert_eq!(stale.wait_exit(), Exit::Code(0));

    let mut current = on_terminal(&fake, &["get", "k"]);
    assert_eq!(current.wait_exit(), Exit::Code(0));
    let mut said = current.rest();
    // On a machine that is busy elsewhere it may have had to wait.
    said.retain(|line| !line.contains("waiting for"));
    assert_eq!(said, ["v"], "a value ends its line, and nothing else is said");

    let piped = call(&fake, &["get", "k", "--consistency", "stale"]);
    assert_eq!(piped.stderr, "");
    assert_eq!(piped.ends(0), "v");
}

#[test]
fn a_prefix_is_removed_when_the_question_is_answered_with_yes() {
    let fake = with_keys(&["a/1", "a/2", "b"]);
    for (answer, code, left) in [("n", 1, 3), ("", 1, 3), ("y", 0, 1)] {
        let mut asked = on_terminal(&fake, &["del", "--prefix", "a/"]);
        asked.type_in(&format!("{answer}\n"));
        asked.line(&["Remove 2 keys that begin with a/? [y/N]"]);
        assert_eq!(asked.wait_exit(), Exit::Code(code), "{answer:?}");
        assert_eq!(fake.state().store.rows.len(), left, "{answer:?}");
    }
}

#[test]
fn colours_are_for_terminals_whose_user_wants_them() {
    let fake = with_keys(&[]);
    let shown = |change: fn(&mut Command)| {
        let mut command = command(&fake, &["shards"]);
        change(&mut command);
        let mut shards = WatchedProcess::spawn_on_terminal(&mut command);
        shards.line(&["SHARD", "LEADER"])
    };
    assert!(shown(|_| {}).contains("\x1b["));
    let plain = shown(|command| {
        command.env("NO_COLOR", "1");
    });
    assert!(!plain.contains('\x1b'), "{plain:?}");
    let dumb = shown(|command| {
        command.env("TERM", "dumb");
    });
    assert!(!dumb.contains('\x1b'), "{dumb:?}");
    assert!(!call(&fake, &["shards"]).text().contains('\x1b'));
}

#[test]
fn a_load_shows_how_far_it_is() {
    let fake = with_keys(&[]);
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("records");
    let records: String = (0..100).map(|number| format!("k{number}\tv\n")).collect();
    std::fs::write(&file, records).unwrap();
    let mut load = on_terminal(&fake, &["load", file.to_str().unwrap(), "--rate", "50"]);
    load.line(&[" records  ", "/s  ", " left"]);
    assert_eq!(load.wait_exit(), Exit::Code(0));
    load.line(&["100 records stored in "]);
}

#[test]
fn a_command_that_waits_says_for_what() {
    let fake = with_keys(&["k"]);
    fake.state().always.insert((1, Calls::Reads), Step::Hang);
    let words = ["get", "k", "--timeout", "2s"];
    let mut waits = on_terminal(&fake, &words);
    waits.line(&["waiting for"]);
    assert_eq!(waits.wait_exit(), Exit::Code(3));
    let piped = call(&fake, &words);
    assert!(!piped.stderr.contains("waiting for"), "{piped:?}");
    piped.ends(3);
}

#[test]
fn the_value_that_fails_a_condition_is_escaped() {
    let (fake, value) = (with_keys(&[]), "x\x1b[2J\u{9b}y");
    call(&fake, &["put", "k", value]).ends(0);
    for (words, shown) in [
        (&["put", "k", "v", "--if-absent"][..], r"x\x1b[2J\xc2\x9by"),
        (&["cas", "k", "--absent", "--value=v"], r"x\x1b[2J\xc2\x9by"),
        (&["del", "k", "--if-absent"], r"x\x1b[2J\xc2\x9by"),
        (&["put", "k", "v", "--if-absent", "-ojson"], r"x\u001b[2J\u009by"),
    ] {
        let mut failed = on_terminal(&fake, words);
        failed.line(&[shown]);
        assert_eq!(failed.wait_exit(), Exit::Code(1));
    }
    assert_eq!(call(&fake, &["put", "k", "v", "--if-absent"]).ends(1), value);
}
