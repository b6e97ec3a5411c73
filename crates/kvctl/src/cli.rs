//! Global options, and the argument types and parsers that several commands share.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::builder::PossibleValue;
use clap::{Args, ValueEnum};
use quorate_client::WriteId;
use quorate_client::level::{LEVELS, LevelRow};

use crate::duration;
use crate::encoding::Encoding;
use crate::wire::ReadLevel;

/// The default endpoints, on which `kvnode dev` listens.
pub const DEFAULT_ENDPOINTS: &str = "127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403";

/// Environment variable with the endpoints, used when `--endpoints` is absent.
const ENDPOINTS_VARIABLE: &str = "KVCTL_ENDPOINTS";

/// Options that apply to every command.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Global options")]
pub struct GlobalArgs {
    // Uses `help` because rustdoc would treat the brackets as links. `GlobalArgs::resolve` reads
    // the environment, because clap would add options that it finds there to every usage line.
    #[arg(help = "Nodes to contact, as host:port, [v6]:port or http://host:port; repeated or \
        separated by commas. All are tried in parallel, and the first to respond is used \
        [env: KVCTL_ENDPOINTS] [default: 127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403]")]
    #[arg(long, global = true, value_name = "HOST:PORT", value_delimiter = ',')]
    pub endpoints: Vec<String>,

    /// Consistency level for reads
    #[arg(long, global = true, value_enum, value_name = "LEVEL")]
    #[arg(default_value_t, hide_possible_values = false)]
    pub consistency: Consistency,

    /// Maximum age of the data returned by a bounded read
    #[arg(long, global = true, value_name = "DURATION", value_parser = duration::parse)]
    pub max_staleness: Option<Duration>,

    /// Load and save the session token in FILE, for session reads across commands
    #[arg(long, global = true, value_name = "FILE")]
    pub session_token_file: Option<PathBuf>,

    /// Former name of --session-token-file
    #[arg(long, global = true, value_name = "FILE", alias = "session", hide_short_help = true)]
    #[arg(conflicts_with = "session_token_file")]
    token_file: Option<PathBuf>,

    /// Retry a write under its original id, so that it is applied only once
    #[arg(long, global = true, value_name = "HEX/N")]
    pub write_id: Option<WriteId>,

    /// Deprecated: the first part of --write-id
    #[arg(long, global = true, hide = true, requires = "sequence", conflicts_with = "write_id")]
    #[arg(value_name = "HEX", value_parser = session_id)]
    session_id: Option<bytes::Bytes>,

    /// Deprecated: the second part of --write-id
    #[arg(long, global = true, hide = true, requires = "session_id")]
    #[arg(value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    sequence: Option<u64>,

    /// Output format; the default depends on the command
    #[arg(short, long, global = true, value_enum, value_name = "FORMAT")]
    pub output: Option<Format>,

    /// Print the receipt to standard error (level, shard, index, node)
    #[arg(short, long, global = true)]
    pub verbose: bool,

    /// Timeout for the whole command [default: 5s], or for each request of scan, load, dump and
    /// bench [default: 30s]
    #[arg(long, global = true, value_name = "DURATION", value_parser = duration::parse_positive)]
    pub timeout: Option<Duration>,

    /// Timeout for opening a connection
    #[arg(long, global = true, value_name = "DURATION", value_parser = duration::parse_positive)]
    #[arg(default_value = "2s")]
    pub connect_timeout: Duration,

    #[arg(help = "Use TLS, and trust the CA certificates in this PEM file [env: KVCTL_CACERT]")]
    #[arg(long, global = true, value_name = "FILE", hide_short_help = true)]
    pub cacert: Option<PathBuf>,

    #[arg(help = "Client certificate; its common name is the user name [env: KVCTL_CERT]")]
    #[arg(long, global = true, value_name = "FILE", hide_short_help = true)]
    pub cert: Option<PathBuf>,

    #[arg(help = "Private key of the client certificate [env: KVCTL_KEY]")]
    #[arg(
        long = "key",
        id = "tls_key",
        global = true,
        value_name = "FILE",
        hide_short_help = true
    )]
    pub tls_key: Option<PathBuf>,

    #[arg(help = "Reject nodes whose certificates are in this revocation list [env: KVCTL_CRL]")]
    #[arg(long, global = true, value_name = "FILE", hide_short_help = true)]
    pub crl: Option<PathBuf>,

    /// Verify node certificates against NAME instead of the endpoint's host
    #[arg(long, global = true, value_name = "NAME", hide_short_help = true)]
    pub server_name: Option<String>,

    #[arg(help = "Read a bearer token or JWT from FILE; overrides a login or certificate \
        [env: KVCTL_BEARER_TOKEN or KVCTL_TOKEN, holding the token itself]")]
    #[arg(long, global = true, value_name = "FILE", hide_short_help = true)]
    pub bearer_file: Option<PathBuf>,
}

impl GlobalArgs {
    /// Applies deprecated flags, environment variables and the default endpoints.
    pub fn resolve(&mut self) {
        self.session_token_file = self.session_token_file.take().or(self.token_file.take());
        if let Some((session, sequence)) = self.session_id.take().zip(self.sequence) {
            self.write_id = Some(WriteId { session, sequence });
        }
        let GlobalArgs { cacert, cert, tls_key, crl, .. } = self;
        for (file, variable) in [
            (cacert, "KVCTL_CACERT"),
            (cert, "KVCTL_CERT"),
            (tls_key, "KVCTL_KEY"),
            (crl, "KVCTL_CRL"),
        ] {
            let named = std::env::var_os(variable).filter(|named| !named.is_empty());
            *file = file.take().or(named.map(PathBuf::from));
        }
        if self.endpoints.is_empty() {
            let named = std::env::var(ENDPOINTS_VARIABLE).ok().filter(|named| !named.is_empty());
            let named = named.as_deref().unwrap_or(DEFAULT_ENDPOINTS);
            self.endpoints = named.split(',').map(str::to_owned).collect();
        }
    }

    /// Returns the TLS and credential flags, for use in a retry command.
    pub fn credential_flags(&self) -> Vec<String> {
        let shown = |file: &Option<PathBuf>| file.as_ref().map(|file| file.display().to_string());
        let flags = [
            ("cacert", shown(&self.cacert)),
            ("cert", shown(&self.cert)),
            ("key", shown(&self.tls_key)),
            ("crl", shown(&self.crl)),
            ("server-name", self.server_name.clone()),
            ("bearer-file", shown(&self.bearer_file)),
        ];
        flags.into_iter().filter_map(|(flag, value)| Some(format!("--{flag}={}", value?))).collect()
    }
}

/// A value of `--consistency`.
#[derive(Clone, Copy, Debug)]
pub struct Consistency(&'static LevelRow);

impl Consistency {
    const ALL: [Consistency; LEVELS.len()] = {
        let mut all = [Consistency(&LEVELS[0]); LEVELS.len()];
        let mut place = 0;
        while place < LEVELS.len() {
            all[place] = Consistency(&LEVELS[place]);
            place += 1;
        }
        all
    };

    /// Returns the level to send with reads.
    pub fn level(self) -> ReadLevel {
        self.0.level
    }
}

impl Default for Consistency {
    fn default() -> Self {
        Consistency(ReadLevel::default().row())
    }
}

impl ValueEnum for Consistency {
    fn value_variants<'a>() -> &'a [Self] {
        &Consistency::ALL
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        let row = self.0;
        Some(PossibleValue::new(row.name).help(row.guarantee))
    }
}

/// File formats of records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum RecordFormat {
    /// One record per line, fields separated by tabs
    Tsv,
    /// Comma-separated values, quoted as in RFC 4180
    Csv,
    /// One JSON object per line
    Jsonl,
}

impl RecordFormat {
    /// Infers the format from a file extension, defaulting to TSV.
    pub fn from_path(path: &Path) -> RecordFormat {
        match path.extension().unwrap_or_default().to_ascii_lowercase().to_str() {
            Some("csv") => RecordFormat::Csv,
            Some("jsonl" | "ndjson" | "json") => RecordFormat::Jsonl,
            _ => RecordFormat::Tsv,
        }
    }
}

/// Output formats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Raw bytes
    Raw,
    /// One line per result, fields separated by tabs, with \t \n \r \\ \xHH escapes
    Tsv,
    /// A table with headings
    Table,
    /// One JSON object per line
    Json,
}

/// Parses a shard id. `meta` yields 0.
pub fn shard_id(text: &str) -> Result<u64, String> {
    match text {
        "meta" => Ok(0),
        _ => text.parse().map_err(|_| "expected a shard id such as 3, or meta".into()),
    }
}

/// Parses a node id. `preferred` yields 0.
pub fn node_id(text: &str) -> Result<u64, String> {
    if text == "preferred" {
        return Ok(0);
    }
    let number = text.strip_prefix('n').unwrap_or(text).parse();
    let number = number.ok().filter(|id| *id != 0);
    number.ok_or_else(|| "expected a node id such as n2 or 2, or preferred".into())
}

/// Parses the session part of a write id.
fn session_id(text: &str) -> Result<bytes::Bytes, String> {
    let id = format!("{text}/1").parse::<WriteId>();
    id.map(|id| id.session).map_err(|_| "expected a session id of 48 to 128 hex digits".into())
}

/// Arguments of the commands that support `--watch`.
#[derive(Debug, Args)]
pub struct WatchArgs {
    /// Refresh every DURATION (default 1s) until interrupted
    #[arg(long, value_name = "DURATION", num_args = 0..=1, default_missing_value = "1s")]
    #[arg(value_parser = duration::parse_positive)]
    pub watch: Option<Duration>,
}

/// Encodings of keys and values in arguments and in output.
#[derive(Clone, Copy, Debug, Args)]
pub struct Encodings {
    /// Encoding of keys in arguments and in raw, tsv and table output
    #[arg(long, value_enum, value_name = "ENCODING", default_value_t)]
    pub key_encoding: Encoding,

    /// Encoding of values in arguments and in raw, tsv and table output
    #[arg(long, value_enum, value_name = "ENCODING", default_value_t)]
    pub value_encoding: Encoding,
}

impl Encodings {
    /// Decodes a key argument.
    pub fn key(&self, argument: &OsString) -> Result<bytes::Bytes, String> {
        use std::os::unix::ffi::OsStrExt as _;
        let key = self.key_encoding.decode(argument.as_bytes());
        let key = key.map_err(|error| format!("the key {} {error}", argument.display()))?;
        if key.is_empty() { Err("the key must not be empty".into()) } else { Ok(key) }
    }

    /// Decodes a value from an argument or a file.
    pub fn value(&self, argument: &[u8]) -> Result<bytes::Bytes, String> {
        self.value_encoding.decode(argument).map_err(|error| format!("the value {error}"))
    }
}
