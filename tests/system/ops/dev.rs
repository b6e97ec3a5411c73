//! `kvnode dev` on a terminal: its printed commands, node restarts and data persistence.

#![cfg(feature = "full")]

use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Output};
use std::time::Instant;

use quorate_tests::binaries;
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::needs::{Need, met};
use quorate_tests::ports::{Port, lease_at};
use quorate_tests::process::{process_state, until_gone};
use quorate_tests::{Exit, WatchedProcess, slots, until};
use rustix::process::Signal;

/// The ports of three nodes, of their metrics, among them, and of the console.
const DISTANCES: [u16; 10] = [0, 1, 2, 50, 51, 52, 100, 101, 102, 79];

fn dev(home: &Path, ports: &[Port]) -> Command {
    slots::reserve(3);
    let mut command = Command::new(binaries::path("kvnode"));
    command.args(["dev", "--base-port", &ports[0].number().to_string()]);
    // The data goes where the user's data goes.
    command.env("XDG_DATA_HOME", home).env("NO_COLOR", "1");
    command
}

/// The process of a node, from a line of the program.
fn pid_in(line: &str) -> u32 {
    let rest = line.split("pid ").nth(1).expect("the line names a process");
    let digits: String = rest.chars().take_while(char::is_ascii_digit).collect();
    digits.parse().expect("a process id is a number")
}

fn introduced(dev: &mut WatchedProcess) -> Vec<u32> {
    (1..=3).map(|id| pid_in(&dev.line(&[&format!("n{id}  pid "), "metrics http://"]))).collect()
}

/// A line that the program printed to be copied, and is.
fn copied(dev: &mut WatchedProcess, parts: &[&str]) -> String {
    dev.line(parts).trim().to_owned()
}

fn sh(line: &str) -> Output {
    Command::new("sh").args(["-c", line]).output().expect("sh starts")
}

/// Runs a line that must succeed, and gives what it printed.
fn run(line: &str) -> String {
    let output = sh(line);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{line}: {}: {errors}", output.status);
    String::from_utf8(output.stdout).expect("the output is text")
}

#[test]
fn with_tls_the_printed_lines_get_in_and_no_others() {
    let (home, ports) = (tempfile::tempdir().expect("a directory"), lease_at(&DISTANCES));
    let mut dev = WatchedProcess::spawn(dev(home.path(), &ports).arg("--tls"));
    let exports = [(); 3].map(|()| copied(&mut dev, &["export KVCTL_"])).join("; ");
    let put = copied(&mut dev, &["put greeting hello"]);
    dev.line(&["ready: 8 of 8 shards have leaders"]);
    run(&format!("{exports}; {put}"));
    let refused = sh(&put);
    assert_eq!(refused.status.code(), Some(5));
    assert!(String::from_utf8_lossy(&refused.stderr).contains("this node needs TLS"));
    dev.signal(Signal::TERM);
    assert_eq!(dev.wait_exit(), Exit::Code(0));
}

#[test]
fn a_restart_after_a_split_counts_the_new_shards() {
    let (home, ports) = (tempfile::tempdir().expect("a directory"), lease_at(&DISTANCES));
    for shards in [8, 9] {
        let mut dev = WatchedProcess::spawn(&mut dev(home.path(), &ports));
        let put = copied(&mut dev, &["put greeting hello"]);
        dev.line(&[&format!("ready: {shards} of {shards} shards have leaders")]);
        if shards == 8 {
            // The change history needs no setup.
            let cut = put.replace("put greeting hello", "cut");
            until("a cut", TIMEOUT, || sh(&cut).status.success().then_some(()));
            let split = put.replace("put greeting hello", "shard split 1");
            until("the split", TIMEOUT, || sh(&split).status.success().then_some(()));
        }
        dev.signal(Signal::TERM);
        assert_eq!(dev.wait_exit(), Exit::Code(0));
    }
}

#[test]
fn an_added_node_leads_shards_and_returns_with_the_cluster() {
    let home = tempfile::tempdir().expect("a directory");
    let ports = lease_at(&[&DISTANCES[..], &[3, 53, 103]].concat());
    slots::reserve(4);
    for is_first in [true, false] {
        let mut dev = WatchedProcess::spawn_on_terminal(dev(home.path(), &ports).arg("--tls"));
        dev.line(&["ready: 8 of 8 shards have leaders"]);
        if is_first {
            let taken = TcpListener::bind(ports[DISTANCES.len()].address()).expect("a leased port");
            dev.type_in("add\n");
            dev.line(&["n4 cannot be added: node 4 cannot listen on"]);
            drop(taken);
            dev.type_in("add\n");
            dev.line(&["n4 started, pid "]);
        }
        until("n4 leads two of the eight shards", TIMEOUT, || {
            dev.forget();
            dev.type_in("status\n");
            let of_node = dev.line(&["n4  127.0.0.1:"]);
            dev.line(&["shards have leaders"]);
            of_node.contains("ready, leads 2").then_some(())
        });
        dev.type_in("quit\n");
        assert_eq!(dev.wait_exit(), Exit::Code(0));
    }
}

/// Asks the program for the status until the line of a node, and the count of shards with leaders,
/// say this.
fn until_status(dev: &mut WatchedProcess, node: &str, said: &str, led: &str) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        dev.forget();
        dev.type_in("status\n");
        let of_node = dev.line(&[&format!("{node}  127.0.0.1:")]);
        let of_shards = dev.line(&["shards have leaders"]);
        if of_node.contains(said) && of_shards.starts_with(led) {
            return;
        }
        let wanted = format!("{node} … {said}, and {led}");
        assert!(Instant::now() < deadline, "not {wanted}, but {of_node}, and {of_shards}");
    }
}

#[test]
fn a_user_breaks_and_mends_a_cluster_from_its_terminal() {
    let home = tempfile::tempdir().expect("a directory");
    let ports = lease_at(&DISTANCES);
    let mut dev_1 = WatchedProcess::spawn_on_terminal(&mut dev(home.path(), &ports));
    let pids = introduced(&mut dev_1);
    dev_1.line(&["data ", &home.path().join("quorate/dev").display().to_string()]);
    let put = copied(&mut dev_1, &["kvctl", "put greeting hello"]);
    let get = copied(&mut dev_1, &["kvctl", "get greeting"]);
    let status = copied(&mut dev_1, &["kvctl", "status"]);
    let kill = copied(&mut dev_1, &["kill -9 "]);
    dev_1.line(&["type help for commands"]);
    dev_1.line(&["ready: 8 of 8 shards have leaders"]);

    run(&put);
    assert_eq!(run(&get), "hello");
    assert!(run(&status).contains("8 of 8 shards serve"), "{status}");

    // A node is killed from outside, with the printed line, and started again from inside.
    assert_eq!(kill, format!("kill -9 {}", pids[1]));
    run(&kill);
    dev_1.line(&["n2 was killed (signal 9); start 2 starts it again"]);
    assert_eq!(run(&get), "hello", "two of three go on");
    until_status(&mut dev_1, "n2", "not running  no response", "8 of 8");
    dev_1.type_in("start 2\n");
    let second = pid_in(&dev_1.line(&["n2 started, pid "]));
    assert_ne!(second, pids[1]);
    until_status(&mut dev_1, "n2", &format!("running, pid {second}  ready"), "8 of 8");

    // Another is killed from inside.
    dev_1.type_in("kill 3\n");
    dev_1.line(&["n3 was killed (signal 9); start 3 starts it again"]);
    until_gone(&pids[2..]);
    run(&put.replace("hello", "hello-2"));
    dev_1.type_in("start 3\n");
    let third = pid_in(&dev_1.line(&["n3 started, pid "]));
    until_status(&mut dev_1, "n3", &format!("running, pid {third}  ready"), "8 of 8");

    // One is paused: the others answer for it, and it continues.
    dev_1.type_in("pause 1\n");
    dev_1.line(&["n1 is paused; start 1 resumes it"]);
    until("n1 is stopped", TIMEOUT, || (process_state(pids[0]) == Some('T')).then_some(()));
    assert_eq!(run(&get), "hello-2");
    dev_1.type_in("start 1\n");
    dev_1.line(&[&format!("n1 resumed, pid {}", pids[0])]);
    until_status(&mut dev_1, "n1", "running, pid", "8 of 8");

    // Mistakes are sentences and change nothing.
    dev_1.type_in("kill 9\n");
    dev_1.line(&["there is no node 9; the nodes are 1 to 3"]);

    dev_1.type_in("quit\n");
    for id in 1..=3 {
        dev_1.line(&[&format!("n{id} exited")]);
    }
    assert_eq!(dev_1.wait_exit(), Exit::Code(0));
    until_gone(&[pids[0], second, third]);

    // The next one finds the data.
    let mut dev_2 = WatchedProcess::spawn_on_terminal(&mut dev(home.path(), &ports));
    let pids = introduced(&mut dev_2);
    dev_2.line(&["ready: 8 of 8 shards have leaders"]);
    assert_eq!(run(&get), "hello-2");
    dev_2.type_in("quit\n");
    assert_eq!(dev_2.wait_exit(), Exit::Code(0));
    until_gone(&pids);
}

#[test]
fn ctrl_c_ends_the_nodes_in_order() {
    if !met("ctrl_c_ends_the_nodes_in_order", Need::Setsid) {
        return;
    }
    let home = tempfile::tempdir().expect("a directory");
    let ports = lease_at(&DISTANCES);
    let mut dev = WatchedProcess::spawn_controlled(&dev(home.path(), &ports));
    let pids = introduced(&mut dev);
    dev.line(&["ready: 8 of 8 shards have leaders"]);
    dev.type_in("\x03");
    dev.line(&["stopping the nodes"]);
    // The signal reached the program alone: each node ends because it was asked to.
    for id in 1..=3 {
        assert!(dev.line(&[&format!("n{id} exited")]).ends_with("exited"), "n{id} ends well");
    }
    assert_eq!(dev.wait_exit(), Exit::Code(0));
    until_gone(&pids);
}

#[test]
fn killed_itself_it_leaves_no_node_and_loses_nothing() {
    let home = tempfile::tempdir().expect("a directory");
    let ports = lease_at(&DISTANCES);
    let mut first = WatchedProcess::spawn(&mut dev(home.path(), &ports));
    let pids = introduced(&mut first);
    let put = copied(&mut first, &["kvctl", "put greeting hello"]);
    let get = copied(&mut first, &["kvctl", "get greeting"]);
    first.line(&["ready: 8 of 8 shards have leaders"]);
    run(&put);
    first.signal(Signal::KILL);
    assert_eq!(first.wait_exit(), Exit::Signal(9));
    until_gone(&pids);

    let mut second = WatchedProcess::spawn(&mut dev(home.path(), &ports));
    let pids = introduced(&mut second);
    second.line(&["ready: 8 of 8 shards have leaders"]);
    assert_eq!(run(&get), "hello");
    second.signal(Signal::TERM);
    assert_eq!(second.wait_exit(), Exit::Code(0));
    until_gone(&pids);
}

#[test]
fn a_port_that_is_taken_is_a_sentence_and_exit_13() {
    let home = tempfile::tempdir().expect("a directory");
    let ports = lease_at(&DISTANCES);
    let taken = ports[4].address();
    let _held = TcpListener::bind(&taken).expect("the port is leased");
    let output = dev(home.path(), &ports).output().expect("kvnode starts");
    assert_eq!(output.status.code(), Some(13));
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(said.contains(&format!("node 2 cannot listen on {taken}")), "{said}");
    assert!(said.contains("--base-port"), "{said}");
    assert!(!home.path().join("quorate").exists(), "nothing was begun");
}
