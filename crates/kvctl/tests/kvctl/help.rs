//! Snapshots of every help text, so that interface changes are visible.
//!
//! After an intended change, `cargo bless` rewrites the files.

use std::path::Path;
use std::sync::LazyLock;

use crate::{program, run};

pub fn help(command: &str, flag: &str) -> String {
    let mut program = program();
    program.args(command.split_whitespace()).arg(flag);
    let called = run(program, b"");
    assert_eq!(called.stderr, "");
    called.ends(0)
}

/// The whole help of `kvctl` itself, or a command's own part, without the global options.
pub fn own_help(command: &str) -> String {
    if command.is_empty() {
        return help(command, "--help");
    }
    let text = help(command, "-h");
    let (own, global) = text.split_once("\nGlobal options:").unwrap();
    let after = global.split_once("\n\n").map_or("", |(_, after)| after);
    format!("{own}\n{after}").trim_end().to_owned() + "\n"
}

/// All commands, as the help lists them: "" is `kvctl` itself, `bench put` a command of a command.
pub static COMMANDS: LazyLock<Vec<String>> = LazyLock::new(commands);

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

#[test]
fn help_is_golden() {
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/kvctl/help");
    let bless = std::env::var_os("QUORATE_BLESS").is_some();
    let commands = &*COMMANDS;
    for command in commands {
        let name = if command.is_empty() { "kvctl".into() } else { command.replace(' ', "-") };
        let path = golden.join(format!("{name}.txt"));
        let shown = own_help(command);
        if bless {
            std::fs::write(&path, &shown).unwrap();
        }
        let expected = std::fs::read_to_string(&path).unwrap_or_default();
        assert_eq!(shown, expected, "the help of `kvctl {command}` is not {}", path.display());
    }
    let files = std::fs::read_dir(&golden).unwrap().count();
    assert_eq!(files, commands.len(), "a golden file belongs to no command");
}

#[test]
fn a_completion_script_names_the_commands() {
    let mut program = program();
    program.args(["completion", "bash"]);
    let script = run(program, b"").ends(0);
    assert!(script.contains("kvctl__subcmd__locate") || script.contains("locate"), "{script}");
}

/// The pages come from the parser, so this also finds a command that is in no group of the help.
#[test]
fn the_help_and_the_man_pages_have_the_same_commands() {
    let directory = tempfile::tempdir().unwrap();
    let (out, mut program) = (directory.path().join("man1"), program());
    program.args(["man", "--out"]).arg(&out);
    run(program, b"").ends(0);
    for command in &*COMMANDS {
        let name = format!("kvctl {command}").trim().replace(' ', "-");
        let page = out.join(format!("{name}.1"));
        assert!(std::fs::read_to_string(&page).unwrap().contains(".SH SYNOPSIS"), "{name}");
        std::fs::remove_file(page).unwrap();
    }
    let unlisted = Vec::from_iter(std::fs::read_dir(&out).unwrap());
    assert!(unlisted.is_empty(), "add these to syntax/groups.rs: {unlisted:?}");
}

/// The resize hook of the Helm chart does nothing in this way.
#[test]
fn the_version_flag_ignores_other_arguments() {
    assert_eq!(help("--version cluster resize 3", "--unknown"), help("", "--version"));
}
