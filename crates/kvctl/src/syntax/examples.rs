//! The examples at the end of the help of everyday commands.

use std::collections::HashMap;

use clap::Command;
use clap::builder::StyledStr;

/// Shell scripts, each after a line `== COMMAND`. A test runs them in the order of the help.
const EXAMPLES: &str = include_str!("examples.txt");

/// Adds the examples to all commands below `root`.
pub fn with_examples(root: Command) -> Command {
    let scripts = EXAMPLES.split("\n==").filter_map(|section| section.split_once('\n')).collect();
    root.mut_subcommands(|command| add(command, "", &scripts))
}

fn add(mut command: Command, parents: &str, scripts: &HashMap<&str, &str>) -> Command {
    let path = format!("{parents} {}", command.get_name());
    if let Some(script) = scripts.get(path.as_str()) {
        let after = |notes: Option<&StyledStr>| {
            let notes = notes.map(|notes| format!("{notes}\n\n")).unwrap_or_default();
            format!("{notes}Examples:\n{}", script.trim_end())
        };
        if command.get_after_long_help().is_some() {
            let long = after(command.get_after_long_help());
            command = command.after_long_help(long);
        }
        let short = after(command.get_after_help());
        command = command.after_help(short);
    }
    command.mut_subcommands(|child| add(child, &path, scripts))
}
