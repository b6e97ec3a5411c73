//! Arguments of the commands on single keys.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{ArgGroup, Args};

use super::Encodings;

/// Arguments of `put`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("content").required(true).args(["value", "stdin", "file"]))]
#[command(override_usage = "kvctl put [OPTIONS] <KEY> <VALUE|--stdin|--file FILE>")]
pub struct PutArgs {
    /// Key to write
    pub key: OsString,

    /// Value to store; if it looks like an option, put -- before it
    #[arg(allow_hyphen_values = true)]
    pub value: Option<OsString>,

    /// Read the value from standard input
    #[arg(long)]
    pub stdin: bool,

    /// Read the value from FILE
    #[arg(long, value_name = "FILE")]
    pub file: Option<PathBuf>,

    /// Write only if the key is absent
    #[arg(long, conflicts_with = "if_revision")]
    pub if_absent: bool,

    /// Write only if the key is at revision N (0: absent)
    #[arg(long, value_name = "N")]
    pub if_revision: Option<u64>,

    #[command(flatten)]
    pub encodings: Encodings,
}

/// Arguments of `get`.
#[derive(Debug, Args)]
pub struct GetArgs {
    /// Keys to read; several keys print one line each (key, tab, value)
    #[arg(required = true, value_name = "KEY")]
    pub keys: Vec<OsString>,

    #[command(flatten)]
    pub encodings: Encodings,
}

/// Arguments of `del`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("what").required(true).args(["keys", "prefix"]))]
#[command(override_usage = "kvctl del [OPTIONS] <KEY...|--prefix PREFIX>")]
pub struct DelArgs {
    /// Keys to delete
    #[arg(value_name = "KEY")]
    pub keys: Vec<OsString>,

    /// Delete all keys that begin with PREFIX, which may be empty; counts them first, and asks for
    /// confirmation on a terminal
    #[arg(long, value_name = "PREFIX", conflicts_with_all = ["if_absent", "if_revision"])]
    pub prefix: Option<OsString>,

    /// Do not ask for confirmation
    #[arg(short, long, requires = "prefix")]
    pub yes: bool,

    /// Succeed only if the key is absent; deletes nothing
    #[arg(long, conflicts_with = "if_revision")]
    pub if_absent: bool,

    /// Delete only if the key is at revision N
    #[arg(long, value_name = "N")]
    pub if_revision: Option<u64>,

    #[command(flatten)]
    pub encodings: Encodings,
}

/// Arguments of `cas`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("expected").required(true)
    .args(["expect", "absent", "expect_revision"]))]
#[command(override_usage = "kvctl cas [OPTIONS] <KEY> \
    <--expect VALUE|--absent|--expect-revision N> --value VALUE")]
pub struct CasArgs {
    /// Key to write
    pub key: OsString,

    /// Require the key to have this value
    #[arg(long, value_name = "VALUE", allow_hyphen_values = true)]
    pub expect: Option<OsString>,

    /// Require the key to be absent
    #[arg(long)]
    pub absent: bool,

    /// Require the key to be at revision N
    #[arg(long, value_name = "N")]
    pub expect_revision: Option<u64>,

    /// Value to store
    #[arg(long, value_name = "VALUE", allow_hyphen_values = true)]
    pub value: OsString,

    #[command(flatten)]
    pub encodings: Encodings,
}

/// Arguments of `incr`.
#[derive(Debug, Args)]
pub struct IncrArgs {
    /// Key to increment
    pub key: OsString,

    /// Number to add; may be negative
    #[arg(default_value_t = 1, allow_negative_numbers = true)]
    pub by: i64,

    #[command(flatten)]
    pub encodings: Encodings,
}

/// Arguments of `batch`.
#[derive(Debug, Args)]
#[command(after_help = "\
Each line is one operation, a JSON object:
  {\"op\": \"put\", \"key\": K, \"value\": V}
  {\"op\": \"delete\", \"key\": K}                (or \"del\")
  {\"op\": \"increment\", \"key\": K, \"by\": N}    (or \"incr\"; without by: 1)
  {\"op\": \"check\", \"key\": K, CONDITION}
  {\"op\": \"get\", \"key\": K}
put, delete and increment take a CONDITION too: \"if_absent\": true, \"if_revision\": N or
\"if_value\": V. Instead of key, value and if_value: key_base64, value_base64, if_value_base64.

Example; the keys share the hash tag 42 and therefore the shard:
kvctl batch <<'END'
{\"op\": \"check\", \"key\": \"{42}owner\", \"if_value\": \"Ada\"}
{\"op\": \"put\", \"key\": \"{42}name\", \"value\": \"Analytical Engine\"}
{\"op\": \"increment\", \"key\": \"{42}visits\", \"by\": 1}
END")]
pub struct BatchArgs {
    /// File with the operations, or - for standard input
    #[arg(default_value = "-")]
    pub file: PathBuf,
}

/// Arguments of `locate`.
#[derive(Debug, Args)]
pub struct LocateArgs {
    /// Key to locate; it need not exist
    pub key: OsString,

    /// Encoding of the key
    #[arg(long, value_enum, value_name = "ENCODING", default_value_t)]
    pub key_encoding: crate::encoding::Encoding,
}
