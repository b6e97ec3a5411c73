//! Builds the command line that safely retries a write whose outcome is unknown.
//!
//! It is the original command plus the write's id, which lets the cluster deduplicate it. `load`
//! needs no id, because it skips records that are already stored.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;

use clap::ValueEnum as _;
use clap::parser::ValueSource;
use quorate_client::WriteId;

use super::Cli;
use crate::cli::GlobalArgs;
use crate::encoding::Encoding;

/// The line printed before the retry command.
pub const INTRODUCTION: &str =
    "To retry safely (the write is applied once, however often it is retried):";

/// Returns the shell-quoted arguments, adding `--write-id` unless they already specify an id.
pub fn command_line(words: &[OsString], id: &WriteId) -> String {
    // Only the parser can tell a flag from a key or a value that looks like one.
    let has_id = crate::syntax::parse(Cli::tree, words)
        .is_ok_and(|given| given.contains_id("write_id") || given.contains_id("session_id"));
    let mut line: Vec<String> = words.iter().map(|word| quote(word)).collect();
    if !has_id {
        line.insert(line.len().min(1), format!("--write-id {id}"));
    }
    line.join(" ")
}

/// Returns the command that retries one key of a multi-key `del`, with the options in `words`.
pub fn delete_line(
    words: &[OsString],
    global: &GlobalArgs,
    encoding: Encoding,
    key: &[u8],
    id: &WriteId,
) -> String {
    let mut line: Vec<OsString> = words.iter().take(1).cloned().collect();
    line.extend(["--endpoints".into(), global.endpoints.join(",").into(), "del".into()]);
    line.extend(delete_options(words).unwrap_or_default());
    // These may have come from the environment.
    for flag in global.credential_flags() {
        let name = flag.split_inclusive('=').next().unwrap_or_default();
        if !line.iter().any(|word| word.as_bytes().starts_with(name.as_bytes())) {
            line.push(flag.into());
        }
    }
    // An argument cannot contain NUL.
    let needs_hex = encoding.encode(key).contains(&0);
    let encoding = if needs_hex { Encoding::Hex } else { encoding };
    for word in line.iter_mut().filter(|_| needs_hex) {
        // The name of a lock is encoded like the key.
        if let Some(name) = word.as_bytes().strip_prefix(b"--lock=") {
            *word = format!("--lock={}", hex::encode(name)).into();
        }
    }
    if let Some(name) = encoding.to_possible_value().filter(|_| encoding != Encoding::Utf8) {
        line.extend(["--key-encoding".into(), name.get_name().into()]);
    }
    line.extend(["--".into(), OsStr::from_bytes(&encoding.encode(key)).to_owned()]);
    command_line(&line, id)
}

/// Returns the options of a `del` command, except those that select keys and endpoints.
fn delete_options(words: &[OsString]) -> Option<Vec<OsString>> {
    let mut command = Cli::tree();
    let matches = command.try_get_matches_from_mut(words).ok()?;
    let given = matches.subcommand_matches("del")?;
    let options = command.find_subcommand("del")?.get_arguments().filter_map(|argument| {
        let (id, long) = (argument.get_id().as_str(), argument.get_long()?);
        let replaced = matches!(long, "endpoints" | "prefix" | "yes" | "key-encoding");
        if replaced || given.value_source(id)? != ValueSource::CommandLine {
            return None;
        }
        let mut option = OsString::from(format!("--{long}"));
        if argument.get_action().takes_values() {
            option.extend([OsStr::new("="), given.get_raw(id)?.next()?]);
        }
        Some(option)
    });
    Some(options.collect())
}

/// Returns the command that repeats a load. It omits `--journal`, which must name a new file.
pub fn load_line(words: &[OsString]) -> String {
    let mut line = Vec::new();
    let mut words = words.iter();
    while let Some(word) = words.next() {
        match word.as_bytes() {
            b"--" => line.extend([word].into_iter().chain(&mut words).map(|word| quote(word))),
            b"--journal" => _ = words.next(),
            other if other.starts_with(b"--journal=") => {}
            _ => line.push(quote(word)),
        }
    }
    line.join(" ")
}

/// Quotes a word for a shell, using `$'…'` (bash, zsh, ksh, POSIX 2024) for control characters and
/// invalid UTF-8. `shlex` leaves those bytes unescaped, so its output is unsafe to print.
fn quote(word: &OsStr) -> String {
    let plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_./:=,@%+".contains(byte);
    match word.to_str() {
        // zsh expands a word that begins with `=`.
        Some(text) if text.starts_with(|c| c != '=') && text.as_bytes().iter().all(plain) => {
            text.to_owned()
        }
        Some(text) if !text.chars().any(char::is_control) => {
            format!("'{}'", text.replace('\'', r"'\''"))
        }
        _ => {
            let mut quoted = String::from("$'");
            for &byte in word.as_bytes() {
                match byte {
                    b'\'' | b'\\' => quoted.extend(['\\', char::from(byte)]),
                    b' '..=b'~' => quoted.push(char::from(byte)),
                    // Octal, because a hexadecimal escape would swallow digits that follow it.
                    _ => quoted.push_str(&format!("\\{byte:03o}")),
                }
            }
            quoted.push('\'');
            quoted
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStringExt as _;

    use clap::Parser as _;

    use super::*;

    fn id() -> WriteId {
        WriteId { session: bytes::Bytes::from(vec![0xab; 24]), sequence: 7 }
    }

    #[test]
    fn the_flags_of_the_first_release_are_accepted_and_kept() {
        let session = "ab".repeat(24);
        let words = ["kvctl", "--session-id", &session, "--sequence=7", "--session=f", "del", "k"];
        let mut global = Cli::try_parse_from(words).unwrap().global;
        global.resolve();
        assert_eq!((global.write_id, global.session_token_file), (Some(id()), Some("f".into())));
        assert_eq!(again(&words), "kvctl --session-id ID --sequence=7 --session=f del k");
    }

    fn again(words: &[&str]) -> String {
        let words: Vec<OsString> = words.iter().map(OsString::from).collect();
        command_line(&words, &id()).replace(&"ab".repeat(24), "ID")
    }

    #[test]
    fn a_retry_has_the_same_words_and_the_write_id() {
        assert_eq!(
            again(&["kvctl", "--endpoints", "h:1", "put", "k", "it's new"]),
            r"kvctl --write-id ID/7 --endpoints h:1 put k 'it'\''s new'"
        );
        for command in ["put -- --write-id v", "cas k --expect --sequence --value --session-id=1"] {
            let words: Vec<_> = ["kvctl"].into_iter().chain(command.split(' ')).collect();
            assert_eq!(again(&words), format!("kvctl --write-id ID/7 {command}"));
        }
        assert_eq!(
            again(&["./kvctl", "put", "--write-id", &id().to_string(), "=k", ""]),
            "./kvctl put --write-id ID/7 '=k' ''"
        );
    }

    #[test]
    fn a_load_is_the_same_without_its_journal() {
        let words = ["kvctl", "load", "--journal", "j", "--journal=k", "a file"];
        assert_eq!(load_line(&words.map(OsString::from)), "kvctl load 'a file'");
        let words = ["kvctl", "load", "--", "--journal"];
        assert_eq!(load_line(&words.map(OsString::from)), "kvctl load -- --journal");
    }

    #[test]
    fn one_key_of_several_is_deleted_by_its_own_write() {
        let line = |key: &[u8]| {
            let words = ["kvctl", "--endpoints=h:1,i:2", "del", "a", "--if-absent", "b", "--crl=c"];
            let words = words.map(OsString::from);
            let line =
                delete_line(&words, &Cli::parse_from(&words).global, Encoding::Utf8, key, &id());
            line.split_once("/7 ").unwrap().1.to_owned()
        };
        assert_eq!(line(b"-k 1"), "--endpoints h:1,i:2 del --if-absent --crl=c -- '-k 1'");
        assert_eq!(
            line(b"\0a"),
            "--endpoints h:1,i:2 del --if-absent --crl=c --key-encoding hex -- 0061"
        );
    }

    #[test]
    fn a_shell_reads_every_byte_back() {
        let word = OsString::from_vec((1..=255).collect());
        let quoted = quote(&word);
        // `sh` need not support $'…'; bash does.
        let Ok(output) = std::process::Command::new("bash")
            .arg("-c")
            .arg(format!("printf %s {quoted}"))
            .output()
        else {
            assert!(quoted.starts_with("$'\\001"));
            return;
        };
        assert_eq!(output.stdout, word.as_bytes());
    }
}
