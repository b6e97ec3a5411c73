//! The help, completions and man pages as the program prints them.

use crate::{program, run};

pub fn help(command: &str, flag: &str) -> String {
    let mut program = program();
    program.args(command.split_whitespace()).arg(flag);
    let called = run(program, b"");
    assert_eq!(called.stderr, "");
    called.ends(0)
}

#[test]
fn a_completion_script_names_the_commands() {
    let mut program = program();
    program.args(["completion", "bash"]);
    let script = run(program, b"").ends(0);
    assert!(script.contains("kvctl__subcmd__locate") || script.contains("locate"), "{script}");
}

#[test]
fn man_pages_are_written_to_a_new_directory() {
    let directory = tempfile::tempdir().unwrap();
    let (out, mut program) = (directory.path().join("man1"), program());
    program.args(["man", "--out"]).arg(&out);
    run(program, b"").ends(0);
    let page = std::fs::read_to_string(out.join("kvctl-user-add.1")).unwrap();
    assert!(page.contains(".SH SYNOPSIS"), "{page}");
}

/// The resize hook of the Helm chart does nothing in this way.
#[test]
fn the_version_flag_ignores_other_arguments() {
    assert_eq!(help("--version cluster resize 3", "--unknown"), help("", "--version"));
}
