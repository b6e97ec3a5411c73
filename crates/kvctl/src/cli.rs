//! Global options, and the argument types and parsers that several commands share.

pub mod crdt;
pub mod history;
pub mod lease;
pub mod node;
pub mod range;

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{NonEmptyStringValueParser, PossibleValue};
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, ValueEnum};
pub use quorate_cli_format::output::format::{Encodings, Format};
pub use quorate_cli_format::records::RecordFormat;
use quorate_client::WriteId;
use quorate_client::level::{LEVELS, LevelRow};

use crate::duration;
use crate::wire::{AckLevel, ReadLevel};

/// The default endpoints, on which `kvnode dev` listens.
pub const DEFAULT_ENDPOINTS: &str = "127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403";

/// Environment variable with the endpoints, used when `--endpoints` is absent.
const ENDPOINTS_VARIABLE: &str = "KVCTL_ENDPOINTS";

/// The environment variables for the bearer token, in order of precedence. The second is the former
/// name.
pub const TOKEN_VARIABLES: [&str; 2] = ["KVCTL_BEARER_TOKEN", "KVCTL_TOKEN"];

/// Options that apply to every command.
#[derive(Clone, Debug, Default, Args)]
#[command(next_help_heading = "Global options")]
pub struct GlobalArgs {
    // Uses `help` because rustdoc would treat the brackets as links. `GlobalArgs::resolve` reads
    // the environment, because clap would add options that it finds there to every usage line.
    #[arg(help = "Nodes to contact, as host:port, [v6]:port or http://host:port; repeated or \
        separated by commas. The port defaults to 7401. All are tried in parallel, and the first \
        to respond is used \
        [env: KVCTL_ENDPOINTS] [default: 127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403]")]
    #[arg(long, global = true, value_name = "HOST:PORT", value_delimiter = ',')]
    pub endpoints: Vec<String>,

    // An empty name is rejected, because it usually comes from an unset shell variable.
    #[arg(help = "Keyspace of the keys [env: KVCTL_KEYSPACE] [default: default]")]
    #[arg(short, long, global = true, value_name = "NAME")]
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    pub keyspace: Option<String>,

    /// Whether the keyspace came from the environment.
    #[arg(skip)]
    pub keyspace_is_inherited: bool,

    /// Whether these options are for a second cluster, which must not get the environment's token.
    #[arg(skip)]
    pub is_other_cluster: bool,

    /// The names of the arguments on the command line, including those of subcommands.
    #[arg(skip)]
    given: Vec<String>,

    /// Those of them that have an empty value.
    #[arg(skip)]
    pub empty: Vec<String>,

    /// Consistency level for reads [default: the keyspace's level, or linearizable]
    #[arg(long, global = true, value_enum, value_name = "LEVEL", hide_possible_values = false)]
    pub consistency: Option<Consistency>,

    #[arg(help = "Prefer replicas with these labels for CRDT keyspaces and for session, bounded \
        and stale reads; broadest first, as in region=eu,zone=a [env: KVCTL_LOCALITY]")]
    #[arg(long, global = true, value_name = "LABELS", hide_short_help = true)]
    locality: Option<String>,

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

    /// Timeout for the whole command, or for each request of one that keeps running [default: 5s;
    /// 30s for longer ones, such as scan, load, dump, backup and cut --strict]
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

    #[arg(help = "Verify node certificates against NAME instead of the endpoint's host \
        [env: KVCTL_SERVER_NAME]")]
    #[arg(long, global = true, value_name = "NAME", hide_short_help = true)]
    pub server_name: Option<String>,

    #[arg(help = "Read a bearer token or JWT from FILE; overrides a login or certificate \
        [env: KVCTL_BEARER_FILE; or KVCTL_BEARER_TOKEN or KVCTL_TOKEN, holding the token itself]")]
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
        if self.keyspace.is_none() {
            self.keyspace = variable("KVCTL_KEYSPACE");
            self.keyspace_is_inherited = self.keyspace.is_some();
        }
        self.locality = self.locality.take().or_else(|| variable("KVCTL_LOCALITY"));
        self.server_name = self.server_name.take().or_else(|| variable("KVCTL_SERVER_NAME"));
        if self.bearer_file.is_none()
            && TOKEN_VARIABLES.into_iter().all(|it| variable(it).is_none())
        {
            self.bearer_file = variable("KVCTL_BEARER_FILE").map(PathBuf::from);
        }
        if self.endpoints.is_empty() {
            let named = variable(ENDPOINTS_VARIABLE);
            let named = named.as_deref().unwrap_or(DEFAULT_ENDPOINTS);
            self.endpoints = named.split(',').map(str::to_owned).collect();
        }
    }

    /// Returns whether the endpoints are the default ones, which only guess where nodes are.
    pub fn guesses_endpoints(&self) -> bool {
        self.endpoints.join(",") == DEFAULT_ENDPOINTS
    }

    /// Returns options for a second cluster, without any of this one's credentials.
    pub fn for_other_cluster(&self, endpoints: Vec<String>) -> GlobalArgs {
        let GlobalArgs { connect_timeout, output, .. } = *self;
        GlobalArgs { endpoints, connect_timeout, output, is_other_cluster: true, ..Self::default() }
    }

    /// Sets the environment in which a nested kvctl has the same cluster, keyspace and user.
    pub fn export_to(&self, command: &mut std::process::Command) {
        // The command may change its directory.
        let path = |file: &Option<PathBuf>| Some(std::path::absolute(file.as_ref()?).ok()?.into());
        let text = |text: &Option<String>| text.as_ref().map(OsString::from);
        let variables: [(&str, Option<OsString>); _] = [
            (ENDPOINTS_VARIABLE, Some(self.endpoints.join(",").into())),
            ("KVCTL_KEYSPACE", text(&self.keyspace)),
            ("KVCTL_LOCALITY", text(&self.locality)),
            ("KVCTL_SERVER_NAME", text(&self.server_name)),
            ("KVCTL_CACERT", path(&self.cacert)),
            ("KVCTL_CERT", path(&self.cert)),
            ("KVCTL_KEY", path(&self.tls_key)),
            ("KVCTL_CRL", path(&self.crl)),
            ("KVCTL_BEARER_FILE", path(&self.bearer_file)),
        ];
        command.envs(variables.into_iter().filter_map(|(name, value)| Some((name, value?))));
        if self.bearer_file.is_some() {
            for name in TOKEN_VARIABLES {
                command.env_remove(name);
            }
        }
    }

    /// Records which arguments are on the command line.
    pub fn record_given(&mut self, matches: &ArgMatches) {
        let ids = matches.ids().map(clap::Id::as_str);
        let given = ids.filter(|id| matches.value_source(id) == Some(ValueSource::CommandLine));
        for id in given {
            let mut values = matches.try_get_raw(id).ok().flatten().into_iter().flatten();
            if values.any(|value| value.is_empty()) {
                self.empty.push(id.replace('_', "-"));
            }
            self.given.push(id.replace('_', "-"));
        }
        if let Some((_, matches)) = matches.subcommand() {
            self.record_given(matches);
        }
    }

    /// Returns whether the command line has the option `--name`.
    pub fn has_option(&self, name: &str) -> bool {
        self.given.iter().any(|given| given == name)
    }

    /// Returns the read level, or `None` for the keyspace's default.
    pub fn level(&self) -> Option<ReadLevel> {
        self.consistency.map(Consistency::level)
    }

    /// Returns the labels of `--locality`.
    pub fn locality(&self) -> Result<Vec<(&str, &str)>, &'static str> {
        let labels = self.locality.as_deref().unwrap_or_default().split_terminator(',');
        let pairs = labels.map(|label| {
            label.trim().split_once('=').filter(|(key, value)| !key.is_empty() && !value.is_empty())
        });
        let malformed = "--locality and KVCTL_LOCALITY take labels such as region=eu,zone=a";
        pairs.collect::<Option<_>>().ok_or(malformed)
    }

    /// Returns the command line, for use in a retry command. It names a keyspace that came from the
    /// environment, so that a retry in another shell cannot write elsewhere.
    pub fn command_line(&self) -> Vec<OsString> {
        let mut words: Vec<OsString> = std::env::args_os().collect();
        if let Some(name) = self.keyspace.as_ref().filter(|_| self.keyspace_is_inherited) {
            words.insert(words.len().min(1), format!("--keyspace={name}").into());
        }
        words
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

/// Returns an environment variable, unless it is unset or empty.
fn variable(name: &str) -> Option<String> {
    let value = std::env::var_os(name).filter(|value| !value.is_empty())?;
    Some(value.to_string_lossy().into_owned())
}

/// The option that all writing commands share.
#[derive(Clone, Copy, Debug, Args)]
pub struct WriteArgs {
    /// Replicas to wait for; with leader, a failover can lose the write [default: the keyspace's
    /// level, or quorum]
    #[arg(long, value_enum, value_name = "LEVEL")]
    ack: Option<Ack>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Ack {
    All,
    Quorum,
    Leader,
}

impl WriteArgs {
    /// Returns the level to send with writes.
    pub fn ack(self) -> AckLevel {
        match self.ack {
            None => AckLevel::Unspecified,
            Some(Ack::All) => AckLevel::All,
            Some(Ack::Quorum) => AckLevel::Quorum,
            Some(Ack::Leader) => AckLevel::Leader,
        }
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

impl ValueEnum for Consistency {
    fn value_variants<'a>() -> &'a [Self] {
        &Consistency::ALL
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        let row = self.0;
        Some(PossibleValue::new(row.name).help(row.guarantee))
    }
}

/// Parses a shard id. `meta` yields 0.
pub fn shard_id(text: &str) -> Result<u64, String> {
    match text {
        "meta" => Ok(0),
        _ => text.parse().map_err(|_| "expected a shard id such as 3, or meta".into()),
    }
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
