//! The main help, which lists the commands by task.

use clap::Command;

/// Each task with its commands.
const GROUPS: [(&str, &str); 10] = [
    ("Read and write", "put get del scan cas incr expire ttl append batch txn explain"),
    ("Watch and coordinate", "watch cut lease leases lock elect"),
    ("Use CRDTs", "add remove await seal erase reclaim"),
    ("Manage keyspaces", "keyspace keyspaces apply"),
    ("Import, export and back up", "load dump backup revert mirror etcd"),
    (
        "Inspect the cluster",
        "status health top nodes shards moves events txns locate limits verify bench debug",
    ),
    ("Change the cluster", "node shard move transfer balance cluster time"),
    ("Log in", "login logout whoami passwd"),
    ("Control access", "auth user users role roles grant revoke token cert audit"),
    ("About kvctl", "version completion man"),
];

/// Replaces the list of commands, for which clap has only one heading. Use the result only for
/// help: its commands are hidden from completions and suggestions.
pub fn with_grouped_help(root: Command) -> Command {
    let (header, literal) = (root.get_styles().get_header(), root.get_styles().get_literal());
    let width = root.get_subcommands().map(|it| it.get_name().len()).max().unwrap_or(0);
    let mut list = format!("{header}Commands:{header:#}\n");
    for (task, names) in GROUPS {
        list += &format!(" {header}{task}{header:#}\n");
        for command in names.split(' ').filter_map(|name| root.find_subcommand(name)) {
            let (name, about) = (command.get_name(), command.get_about().unwrap_or_default());
            list += &format!("  {literal}{name:width$}{literal:#}  {about}\n");
        }
        list.push('\n');
    }
    let head = "{about-with-newline}\n{usage-heading} {usage}\n\n";
    root.help_template([head, &list, "{all-args}{after-help}"].concat())
        .override_usage("kvctl [OPTIONS] <COMMAND>")
        .mut_subcommands(|command| command.hide(true))
}
