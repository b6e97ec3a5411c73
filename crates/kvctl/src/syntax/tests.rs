//! Rules for every command. They parse in this process, because each needs hundreds of calls.

mod reference;

use std::ffi::OsString;
use std::sync::LazyLock;

use clap::error::ErrorKind;

use crate::command::{Cli, man};

/// Its width is fixed, because the tests may run on a terminal.
static TREE: LazyLock<clap::Command> = LazyLock::new(|| Cli::tree().term_width(100));

fn help(command: &str, flag: &str) -> String {
    let words = ["kvctl"].into_iter().chain(command.split_whitespace()).chain([flag]);
    let words: Vec<OsString> = words.map(OsString::from).collect();
    let shown = super::parse(|| TREE.clone(), &words).expect_err("clap shows help as an error");
    assert_eq!(shown.kind(), ErrorKind::DisplayHelp, "{command}: {shown}");
    shown.to_string()
}

/// The whole help of `kvctl` itself, or a command's own part, without the global options.
fn own_help(command: &str) -> String {
    if command.is_empty() {
        return help(command, "--help");
    }
    let text = help(command, "-h");
    let (own, global) = text.split_once("\nGlobal options:").unwrap();
    let after = global.split_once("\n\n").map_or("", |(_, after)| after);
    format!("{own}\n{after}").trim_end().to_owned() + "\n"
}

/// All commands, as the help lists them: "" is `kvctl` itself, `bench put` a command of a command.
static COMMANDS: LazyLock<Vec<String>> = LazyLock::new(commands);

fn commands() -> Vec<String> {
    let mut all = vec![String::new()];
    let mut at = 0;
    while let Some(parent) = all.get(at).cloned() {
        let text = help(&parent, "-h");
        let listed = text.lines().skip_while(|line| *line != "Commands:").skip(1);
        let names = listed.take_while(|line| line.is_empty() || line.starts_with(' '));
        // Tasks are indented less than commands, and wrapped lines more.
        let names = names.filter(|line| line.len() - line.trim_start().len() == 2);
        let names = names.filter_map(|line| line.split_whitespace().next());
        all.extend(names.map(|name| format!("{parent} {name}").trim_start().to_owned()));
        at += 1;
    }
    all
}

/// The pages come from the parser, so this also finds a command that is in no group of the help.
#[test]
fn the_help_and_the_man_pages_have_the_same_commands() {
    let out = tempfile::tempdir().unwrap();
    man::write(Cli::tree(), out.path()).unwrap();
    for command in &*COMMANDS {
        let name = format!("kvctl {command}").trim().replace(' ', "-");
        let page = out.path().join(format!("{name}.1"));
        assert!(std::fs::read_to_string(&page).unwrap().contains(".SH SYNOPSIS"), "{name}");
        std::fs::remove_file(page).unwrap();
    }
    let unlisted = Vec::from_iter(std::fs::read_dir(&out).unwrap());
    assert!(unlisted.is_empty(), "add these to syntax/groups.rs: {unlisted:?}");
}

#[test]
fn every_noun_takes_the_same_verbs() {
    let verbs = ["create add", "remove drop delete del rm", "list ls", "on enable", "off disable"];
    for command in COMMANDS.iter().filter(|it| !it.starts_with("explain")) {
        let Some((noun, verb)) = command.split_once(' ') else { continue };
        if COMMANDS.contains(&format!("{noun}s")) {
            assert!(COMMANDS.contains(&format!("{noun} list")), "{noun} has no list");
        }
        let same = verbs.iter().filter(|words| words.split(' ').any(|word| word == verb));
        for word in same.flat_map(|words| words.split(' ')) {
            assert_eq!(help(&format!("{noun} {word}"), "-h"), help(command, "-h"));
        }
    }
}

#[test]
fn every_command_takes_the_same_options() {
    for command in &*COMMANDS {
        let text = help(command, "-h");
        for (signs, options) in [
            (["  [PREFIX]", "  <PREFIX>"], ["--prefix=a", "--start=a --end=b"]),
            (["  --if-absent", "  --absent"], ["--if-absent", "--absent"]),
            (["  --if-revision", "  --expect-rev"], ["--if-revision=1", "--expect-revision=1"]),
        ] {
            for option in options.iter().filter(|_| signs.iter().any(|it| text.contains(it))) {
                assert_eq!(help(&format!("{command} {option}"), "-h"), text);
            }
        }
        if text.contains("[OPTIONS] <FILE>") || text.contains("[OPTIONS] [FILE]") {
            assert_eq!(help(&format!("{command} --file f"), "-h"), text);
        }
        assert_eq!(help(&format!("{command} --endpoint a"), "-h"), text);
    }
}
