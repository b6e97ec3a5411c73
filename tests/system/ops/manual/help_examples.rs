//! Runs the examples in the help of kvctl's everyday commands.

#![cfg(feature = "full")]

use std::assert_matches;
use std::process::Command;

use quorate_tests::{Exit, WatchedProcess, binaries};
use rustix::process::Signal;

/// The tasks of the main help whose commands are all everyday ones.
const TASKS: [&str; 4] =
    ["Read and write", "Watch and coordinate", "Manage keyspaces", "Inspect the cluster"];
/// The everyday commands of the other tasks.
const OTHERS: [&str; 7] = ["add", "remove", "await", "seal", "erase", "load", "dump"];
/// The commands whose examples also stand for their subcommands.
const WHOLE: [&str; 3] = ["explain", "bench", "debug"];
/// Ends a script whose last command does not exit.
const ENDLESS: &str = "  # until Ctrl-C";

fn help(command: &str, flag: &str) -> String {
    let mut kvctl = Command::new(binaries::path("kvctl"));
    let output = kvctl.args(command.split_whitespace()).arg(flag).output().expect("it starts");
    String::from_utf8(output.stdout).expect("text")
}

/// Returns the subcommands in a command's help, each with the task that it is listed under.
fn listed(command: &str) -> Vec<(String, String)> {
    let (text, mut task, mut found) = (help(command, "-h"), "", Vec::new());
    let lines = text.lines().skip_while(|line| *line != "Commands:").skip(1);
    for line in lines.take_while(|line| line.is_empty() || line.starts_with(' ')) {
        match (line.len() - line.trim_start().len(), line.split_whitespace().next()) {
            (1, _) => task = line.trim(),
            (2, Some(name)) => found.push((task.to_owned(), name.to_owned())),
            _ => {}
        }
    }
    found
}

/// Returns the examples of each everyday command, in the order of the help.
fn scripts() -> Vec<String> {
    let (all, mut commands) = (listed(""), Vec::new());
    for expected in TASKS.into_iter().chain(OTHERS) {
        assert!(all.iter().any(|(task, name)| task == expected || name == expected), "{expected}");
    }
    for (task, name) in all {
        if TASKS.contains(&task.as_str()) || OTHERS.contains(&name.as_str()) {
            commands.push(name.clone());
            if !WHOLE.contains(&name.as_str()) {
                commands.extend(listed(&name).iter().map(|(_, child)| format!("{name} {child}")));
            }
        }
    }
    let script = |command: &String| {
        let [short, long] = ["-h", "--help"].map(|flag| {
            let text = help(command, flag);
            let examples = text.split_once("\nExamples:\n").map_or("", |(_, rest)| rest);
            examples.trim_end().to_owned()
        });
        assert!(short.contains(&format!(" {command}")), "`kvctl {command}` has no example");
        assert_eq!(short, long, "{command}");
        short
    };
    commands.iter().map(script).collect()
}

#[test]
fn every_everyday_command_has_an_example() {
    assert!(scripts().len() > 40);
}

#[test]
fn every_example_works() {
    let mut shell = super::cluster();
    for script in scripts() {
        let (finite, endless) = match script.strip_suffix(ENDLESS) {
            Some(script) => script.rsplit_once('\n').unwrap_or(("", script)),
            None => (script.as_str(), ""),
        };
        shell.expect(&format!("set -e\n{finite}"), &[]);
        if !endless.is_empty() {
            let mut process = WatchedProcess::spawn(&mut shell.server(endless));
            let line = process.line(&[]);
            process.signal(Signal::INT);
            let exit = process.wait_exit();
            assert_matches!(exit, Exit::Code(0 | 130), "{endless}: {exit:?} after {line}");
        }
    }
}
