//! Other names for commands and options, so that a word that works in one place works in all.

use clap::Command;

/// The nouns that get a `list`, each with the command that it stands for.
const LISTS: [(&str, &str); 6] = [
    ("node", "nodes"),
    ("shard", "shards"),
    ("move", "moves"),
    ("user", "users"),
    ("role", "roles"),
    ("token", "users"),
];

/// Rows of a parent command (empty for any), names that are declared below it, and the words that
/// each of those accepts.
type Synonyms = &'static [(&'static str, &'static str, &'static str)];

/// The main commands. Here `add` and `remove` change members, so they get no [`VERBS`].
const COMMANDS: Synonyms = &[
    ("", "put", "set"),
    ("", "del", "delete rm"),
    ("", "scan", "list ls"),
    ("", "incr", "increment"),
    ("", "load", "import"),
    ("", "dump", "export"),
    ("", "completion", "completions"),
];

const REMOVE: &str = "remove drop delete del rm";

const VERBS: Synonyms = &[
    ("", "create add", "create add"),
    ("", "remove drop", REMOVE),
    ("", "list", "ls"),
    ("", "show", "get describe"),
    ("", "alter", "set update"),
    ("", "on enable", "on enable"),
    ("", "off disable", "off disable"),
    ("", "put", "set"),
    ("lease", "grant", "create add"),
    ("lease", "keep-alive", "renew"),
    ("lease", "revoke", REMOVE),
    ("token", "revoke", REMOVE),
    ("mirror", "status", "list ls"),
    ("user", "password", "passwd"),
    ("user", "limit", "limits"),
];

const OPTIONS: Synonyms = &[
    ("", "endpoints", "endpoint"),
    ("", "if-absent absent", "if-absent absent"),
    ("", "if-revision expect-revision", "if-revision expect-revision"),
    ("", "expect", "if-value"),
    ("", "watch", "follow"),
    ("", "valid", "ttl"),
    ("", "role", "roles"),
    ("", "host", "hosts"),
    ("revert", "to", "at"),
    ("restore", "at", "to"),
];

/// Adds the `list` of each noun, and all synonyms.
pub fn extend(mut root: Command) -> Command {
    for (noun, plural) in LISTS {
        let list = root.find_subcommand(plural).map(|it| it.clone().name("list"));
        root = root.mut_subcommand(noun, |noun| noun.subcommands(list));
    }
    with_synonyms(root)
}

fn with_synonyms(command: Command) -> Command {
    let parent = command.get_name().to_owned();
    let verbs = if matches!(&*parent, "kvctl" | "explain") { COMMANDS } else { VERBS };
    let synonyms = |table: Synonyms, name: &str| -> Vec<&'static str> {
        let rows = table.iter().filter(|(of, names, _)| {
            (of.is_empty() || *of == parent) && names.split(' ').any(|it| it == name)
        });
        rows.flat_map(|(_, _, words)| words.split(' ')).filter(|word| *word != name).collect()
    };
    command
        .mut_args(|option| {
            let words = synonyms(OPTIONS, option.get_long().unwrap_or_default());
            option.aliases(words)
        })
        .mut_subcommands(|child| {
            let words = synonyms(verbs, child.get_name());
            with_synonyms(child.aliases(words))
        })
}
