//! Turns a rejected command line into the one that was clearly meant, or else adds a tip.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Command, Error};

/// Rows of a command (empty for any), words that it rejects, and what to use instead.
const TIPS: [(&str, &str, &str); 14] = [
    ("get", "--prefix --start --end", "`kvctl scan` reads a prefix or a range"),
    ("load", "--prefix", "--key-prefix puts a prefix before every key"),
    ("node", "add create", "a node adds itself when started with `kvnode start --join`"),
    ("grant", "--start --end", "use --range START END"),
    ("revoke", "--start --end", "use --range START END"),
    ("watch", "--at --from --since", "--after sets the time at which the watch starts"),
    ("watch", "--progress", "for a prefix that begins with a digit, use --prefix"),
    ("kvctl", "restore", "use `kvctl backup restore`"),
    ("kvctl", "keys", "`kvctl scan --keys-only` lists the keys, optionally those with a prefix"),
    ("kvctl", "count", "`kvctl scan --count` counts the keys, optionally those with a prefix"),
    ("kvctl", "persist", "`kvctl expire KEY never` removes the deadline of a key"),
    ("kvctl", "member members", "`kvctl nodes` lists the members, and `kvctl node` changes them"),
    ("kvctl", "snapshot", "use `kvctl backup create` to save, and `kvctl backup restore`"),
    ("", "--format --json", "-o selects the output format, as in -o json"),
];

/// Returns the words to try instead of those that caused `error`.
pub fn rephrase(
    root: Command,
    words: &[OsString],
    mut error: Error,
) -> Result<Vec<OsString>, Error> {
    let mut root = root.ignore_errors(true);
    let Ok(matches) = root.try_get_matches_from_mut(words) else { return Err(error) };
    let (mut command, mut matches, mut depth) = (&root, &matches, 0);
    while let Some((name, inner)) = matches.subcommand()
        && let Some(child) = command.find_subcommand(name)
    {
        (command, matches, depth) = (child, inner, depth + 1);
    }
    let rejected = error.get(ContextKind::InvalidSubcommand).or(error.get(ContextKind::InvalidArg));
    let rejected = rejected.map(ToString::to_string).unwrap_or_default();
    let (name, word) = (command.get_name(), rejected.split(' ').next().unwrap_or_default());
    let noun = name.strip_suffix('s').filter(|noun| {
        depth == 1
            && root.find_subcommand(noun).is_some_and(|it| it.find_subcommand(word).is_some())
    });
    let rephrased = match (error.kind(), noun) {
        (ErrorKind::InvalidSubcommand, _) if word == "help" => {
            words.iter().position(|it| it == "help").map(|at| {
                // After an option, `--help` could be a value, and the command would run.
                let names =
                    words[at + 1..].iter().take_while(|it| !it.as_bytes().starts_with(b"-"));
                words[..at].iter().chain(names).cloned().chain(["--help".into()]).collect()
            })
        }
        (ErrorKind::UnknownArgument, Some(noun)) => {
            let at = words.windows(2).position(|pair| pair == [name, word]);
            at.map(|at| [&words[..at], &[noun.into()], &words[at + 1..]].concat())
        }
        (ErrorKind::UnknownArgument, _) if names_only_argument(command, word) => {
            option_as_argument(words, word)
        }
        (ErrorKind::ValueValidation, _) if may_swallow_argument(command, word) => {
            release_argument(words, word)
        }
        _ => None,
    };
    if let Some(words) = rephrased {
        return Ok(words);
    }
    let tip = TIPS.iter().find(|(of, rejected, _)| {
        let is_unknown = error.kind() == ErrorKind::UnknownArgument;
        (*of == name || of.is_empty() && is_unknown) && rejected.split(' ').any(|it| it == word)
    });
    if let Some((_, _, tip)) = tip {
        error.remove(ContextKind::SuggestedSubcommand);
        error.remove(ContextKind::SuggestedArg);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![(*tip).into()]));
    }
    Err(error)
}

/// Returns whether `option` is the name of the command's only argument, as in `load --file`.
fn names_only_argument(command: &Command, option: &str) -> bool {
    let [only] = Vec::from_iter(command.get_positionals())[..] else { return false };
    let mut names = only.get_value_names().unwrap_or_default().iter();
    names.any(|name| option.strip_prefix("--") == Some(&name.to_lowercase()))
}

/// Returns whether `option` has an optional value, in a command that takes an argument.
fn may_swallow_argument(command: &Command, option: &str) -> bool {
    let mut options = command.get_opts().filter(|it| it.get_long() == option.strip_prefix("--"));
    options.any(|it| it.get_num_args() == Some((0..=1).into()))
        && command.get_positionals().next().is_some()
}

/// Removes `option`, and makes its value an argument.
fn option_as_argument(words: &[OsString], option: &str) -> Option<Vec<OsString>> {
    words.iter().enumerate().find_map(|(at, word)| {
        let (value, end) = match word.as_bytes().strip_prefix(option.as_bytes())? {
            [] => (words.get(at + 1)?.as_bytes(), at + 2),
            [b'=', value @ ..] => (value, at + 1),
            _ => return None,
        };
        let is_option = matches!(value, [b'-', _, ..]);
        let value = OsStr::from_bytes(value).to_owned();
        (!is_option).then(|| [&words[..at], &[value], &words[end..]].concat())
    })
}

/// Moves the word after `option` before it, unless it looks like a mistyped duration.
fn release_argument(words: &[OsString], option: &str) -> Option<Vec<OsString>> {
    let at = words.iter().position(|word| word == option)?;
    if words.get(at + 1)?.as_bytes().first().is_some_and(u8::is_ascii_digit) {
        return None;
    }
    let mut words = words.to_vec();
    words.swap(at, at + 1);
    Some(words)
}
