//! Argument parsing and subcommand dispatch.

use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, CommandFactory, Parser, Subcommand};
use quorate_config::{
    self as config, ConfigArgs, ConfigError, Environment, HostPort, Layers, LogStore, Resolved,
};
use quorate_node::{Fatal, Migrated, secret};
use quorate_proto::version::{self, FEATURE_LEVEL, VERSION};

use crate::dev::{self, DevArgs};
use crate::health_probe::{self, ProbeKind};
use crate::inspect::{self, InspectArgs};
use crate::recover::{self, RecoverCommand};
use crate::{reload, telemetry};

/// The Quorate server: a sharded, Raft-replicated key-value store
#[derive(Debug, Parser)]
#[command(name = "kvnode", version, max_term_width = 100)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a local cluster for development
    ///
    /// On a terminal, type `help` for the commands that kill nodes and cut the links between them.
    Dev(DevArgs),
    /// Run a node
    Start(Box<StartArgs>),
    /// Check a node's health; exits with 0 if healthy and 1 if not
    Health(HealthArgs),
    /// Inspect a stopped node's data directory; exits with 1 if it is damaged
    Inspect(InspectArgs),
    /// Migrate a stopped node's Raft log to another store
    MigrateLog(MigrateLogArgs),
    /// Recover a cluster that has permanently lost its quorum
    #[command(subcommand)]
    Recover(RecoverCommand),
    /// Generate the shared secret that authenticates nodes to each other
    Secret(SecretArgs),
    /// Regain access to a cluster whose administrators are locked out
    #[command(subcommand)]
    Auth(AuthCommand),
    /// Show the configuration
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Print the completion script for a shell
    Completion {
        /// Shell to generate the script for
        shell: clap_complete::Shell,
    },
    /// Write a man page for every command
    Man {
        /// Directory for the pages, such as ~/.local/share/man/man1
        #[arg(long, value_name = "DIR", value_parser = config::path_parser())]
        out: PathBuf,
    },
    /// Print the version
    Version {
        /// Also print the commit, the format level and the build target
        #[arg(short, long)]
        verbose: bool,
    },
}

#[derive(Debug, Args)]
struct StartArgs {
    #[command(flatten)]
    settings: ConfigArgs,
    /// Exit when standard input is closed, which indicates that the parent process has exited
    #[arg(long, hide = true)]
    exit_with_parent: bool,
    /// For `kvnode dev` only: a file that lists the ports that this node cannot reach
    #[arg(long, hide = true, requires = "exit_with_parent")]
    dev_firewall: Option<PathBuf>,
    /// For tests only: offset the wall clock by this many milliseconds
    #[arg(long, hide = true, default_value_t = 0, allow_negative_numbers = true)]
    clock_offset_ms: i64,
    /// For tests only: make the wall clock drift by this many microseconds per second
    #[arg(long, hide = true, default_value_t = 0, allow_negative_numbers = true)]
    clock_drift_ppm: i64,
    /// For tests only: override the feature level of this node
    #[arg(long, hide = true)]
    feature_level: Option<u32>,
}

#[derive(Debug, Args)]
struct MigrateLogArgs {
    /// Data directory of a stopped node
    #[arg(long, value_name = "DIR")]
    #[arg(value_parser = config::path_parser())]
    data_dir: PathBuf,
    /// Destination store: file (faster) or sled
    #[arg(long, value_name = "STORE", default_value = "file")]
    to: LogStore,
}

#[derive(Debug, Args)]
struct SecretArgs {
    /// Output file; an existing file is never overwritten [default: standard output]
    #[arg(long, value_name = "FILE")]
    #[arg(value_parser = config::path_parser())]
    out: Option<PathBuf>,
    /// Succeed without changes if the file already contains a secret
    #[arg(long, requires = "out")]
    if_absent: bool,
}

#[derive(Debug, Subcommand)]
enum AuthCommand {
    /// Mark a stopped node for an auth reset; auth is disabled once a majority of the meta group
    /// has restarted with the mark
    Reset {
        /// Data directory of a stopped node
        #[arg(long, value_name = "DIR")]
        #[arg(value_parser = config::path_parser())]
        data_dir: PathBuf,
    },
}

#[derive(Debug, Subcommand)]
enum ConfigCommand {
    /// Print each setting's effective value and source, and the memory budget
    Show(Box<ConfigArgs>),
}

#[derive(Debug, Args)]
struct HealthArgs {
    /// Check readiness: the node accepts requests [default]
    #[arg(long, conflicts_with = "live")]
    ready: bool,
    /// Check liveness: the node's threads are making progress, even if it is not ready
    #[arg(long)]
    live: bool,
    /// Check that the node is ready and has caught up since its start, so the next one may stop
    #[arg(long, conflicts_with_all = ["ready", "live"])]
    caught_up: bool,
    /// Check that the node can serve what other nodes can, so a load balancer may use it. With
    /// --caught-up, this is the readiness probe of the Helm chart
    #[arg(long, conflicts_with_all = ["ready", "live"])]
    serving: bool,
    /// Client address of the node [default: the listen setting from the environment or --config]
    #[arg(long, value_name = "HOST:PORT", alias = "endpoints")]
    endpoint: Option<String>,
    /// The node's TOML configuration file [env: QUORATE_CONFIG]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// How long to wait for a response: 2s, 500ms, or a number of seconds [default: 2s]
    #[arg(long, value_name = "DURATION", value_parser = timeout)]
    timeout: Option<Duration>,
}

/// Parses the arguments, runs the subcommand and returns its exit code.
pub fn main() -> ExitCode {
    match run(Cli::parse()) {
        Ok(code) => {
            quorate_node::log::flush();
            ExitCode::from(code)
        }
        Err(fatal) => {
            fatal.report();
            ExitCode::from(fatal.code())
        }
    }
}

fn run(cli: Cli) -> Result<u8, Fatal> {
    match cli.command {
        Command::Dev(args) => dev::run(&args),
        Command::Start(args) => start(*args).map(|()| 0),
        Command::Health(args) => health(args),
        Command::Inspect(args) => inspect::run(args),
        Command::MigrateLog(args) => migrate_log(&args).map(|()| 0),
        Command::Recover(command) => {
            recover::run(&command, print)?;
            Ok(0)
        }
        Command::Secret(args) => secret(&args).map(|()| 0),
        Command::Auth(AuthCommand::Reset { data_dir }) => {
            let node = quorate_node::auth_file::mark_reset(&data_dir)?;
            print(&format!(
                "node {node} is marked; restart it. Once a majority of the meta group has \
                 restarted with the mark, auth is disabled and every client that passes TLS has \
                 full access. Users and roles are kept.\n"
            ));
            Ok(0)
        }
        Command::Config(ConfigCommand::Show(args)) => show(*args),
        Command::Completion { shell } => {
            // Buffered, because the generator panics on a closed pipe.
            let mut script: Vec<u8> = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "kvnode", &mut script);
            print(&String::from_utf8_lossy(&script));
            Ok(0)
        }
        Command::Man { out } => std::fs::create_dir_all(&out)
            .and_then(|()| clap_mangen::generate_to(Cli::command(), &out))
            .map(|()| 0)
            .map_err(|error| Fatal::Usage(format!("{}: {error}", out.display()))),
        Command::Version { verbose } => {
            print(&format!("kvnode {VERSION}\n"));
            if verbose {
                let commit =
                    Some(version::commit()).filter(|it| !it.is_empty()).unwrap_or("unknown");
                let build = version::build();
                print(&format!(
                    "commit: {commit}\nformat level: {FEATURE_LEVEL}\nbuild: {build}\n"
                ));
            }
            Ok(0)
        }
    }
}

fn start(args: StartArgs) -> Result<(), Fatal> {
    let environment = Environment::from_process();
    let (flags, variables) = (args.settings, environment.clone());
    let read = move || -> Result<Resolved, Fatal> {
        let resolved = resolve(flags.clone(), &variables).map_err(Fatal::unless_passing)?;
        resolved.config.validate().map_err(usage)?;
        Ok(resolved)
    };
    let resolved = read()?;
    let filter = telemetry::init(&resolved.config.log_filter, resolved.config.log_format)
        .map_err(Fatal::Usage)?;
    reload::on_hangup(resolved.settings, filter, read)
        .map_err(|error| Fatal::Bug(format!("cannot handle SIGHUP: {error}")))?;
    for warning in environment.warnings() {
        tracing::warn!("{warning}");
    }
    let (offset_ms, drift_ppm) = (args.clock_offset_ms, args.clock_drift_ppm);
    if (offset_ms, drift_ppm) != (0, 0) {
        tracing::warn!(
            offset_ms,
            drift_ppm,
            "clock: skewed by --clock-offset-ms or --clock-drift-ppm; never use these test flags \
             with real data"
        );
        quorate_node::inject_wall_clock_skew(offset_ms, drift_ppm);
    }
    if let Some(level) = args.feature_level {
        tracing::warn!(
            level,
            "feature level: overridden by --feature-level; never use this test flag with real data"
        );
        quorate_node::pretend_feature_level(level);
    }
    if let Some(file) = args.dev_firewall {
        quorate_tls::firewall::enable(file);
    }
    if args.exit_with_parent {
        dev::exit_with_parent();
    }
    let bugs = crate::seeded::from_environment(&environment)?;
    quorate_node::run(config::Config { bugs, ..resolved.config })
}

fn migrate_log(args: &MigrateLogArgs) -> Result<(), Fatal> {
    let MigrateLogArgs { data_dir, to } = args;
    let moved = quorate_node::migrate_log(data_dir, *to)?;
    let dir = data_dir.display();
    print(&match moved {
        Some(Migrated { records, bytes }) => {
            format!(
                "the Raft log of {dir} is in the store {to} now: {records} records, {bytes} bytes\n"
            )
        }
        None => format!("the Raft log of {dir} is in the store {to} already\n"),
    });
    Ok(())
}

fn secret(args: &SecretArgs) -> Result<(), Fatal> {
    match &args.out {
        Some(path) => secret::create(path, args.if_absent),
        None => {
            print(&secret::draw());
            Ok(())
        }
    }
}

fn show(args: ConfigArgs) -> Result<u8, Fatal> {
    let environment = Environment::from_process();
    let resolved = resolve(args, &environment)?;
    print(&config::table(&resolved));
    for warning in environment.warnings() {
        eprintln!("kvnode: {warning}");
    }
    // Validate after printing, because the table shows where an invalid value came from.
    resolved.config.validate_without_data_dir().map_err(usage)?;
    Ok(0)
}

fn health(args: HealthArgs) -> Result<u8, Fatal> {
    let kind = match args {
        HealthArgs { live: true, .. } => ProbeKind::Live,
        HealthArgs { caught_up: true, serving: true, .. } => ProbeKind::CaughtUpAndServing,
        HealthArgs { caught_up: true, .. } => ProbeKind::CaughtUp,
        HealthArgs { serving: true, .. } => ProbeKind::Serving,
        _ => ProbeKind::Ready,
    };
    let endpoint = match args.endpoint {
        // Parsed here because clap echoes invalid values, which could contain a password.
        Some(endpoint) => endpoint
            .parse::<HostPort>()
            .or_else(|reason| match endpoint.parse::<u64>() {
                // A lone number is a port, not a host.
                Ok(_) => Err(reason),
                Err(_) => {
                    format!("{endpoint}:{}", config::DEFAULT_PORT).parse().map_err(|_| reason)
                }
            })
            .map_err(|reason| Fatal::Usage(format!("--endpoint: {reason}")))?,
        None => {
            let settings = ConfigArgs::from_file(args.config);
            let resolved = resolve(settings, &Environment::from_process())?;
            health_probe::local_address(resolved.config.listen)
        }
    };
    let timeout = args.timeout.unwrap_or(Duration::from_secs(2));
    let result = health_probe::probe(&endpoint, kind, timeout);
    let (healthy, message) = match result {
        Ok(message) => (true, message),
        Err(message) => (false, message),
    };
    print(&format!("{message}\n"));
    Ok(u8::from(!healthy))
}

/// Parses a non-zero duration. A bare number means seconds.
fn timeout(text: &str) -> Result<Duration, String> {
    let timeout = match text.parse() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) => config::parse_duration(text)?,
    };
    if timeout.is_zero() {
        return Err("the timeout must not be zero; expected a duration such as 2s".to_owned());
    }
    Ok(timeout)
}

/// Reads the configuration file, if any, and merges it with the flags and the environment.
fn resolve(args: ConfigArgs, environment: &Environment) -> Result<Resolved, Fatal> {
    let path = match &args.config {
        Some(path) => Some(path.clone()),
        None => environment.get(config::CONFIG_VARIABLE).map(PathBuf::from),
    };
    let file = match path {
        Some(path) => {
            let read = config::expand_home(path.clone())
                .and_then(|path| std::fs::read(path).map_err(|error| error.to_string()));
            let text = read.and_then(config::decode_utf8).map_err(|reason| {
                Fatal::Usage(format!(
                    "cannot read the configuration file {}: {reason} (--config or {})",
                    path.display(),
                    config::CONFIG_VARIABLE
                ))
            })?;
            Some((path, text))
        }
        None => None,
    };
    let file = file.as_ref().map(|(path, text)| (path.as_path(), text.as_str()));
    let layers = Layers::new(args.into_layer(), environment, file).map_err(usage)?;
    config::resolve(&layers, config::default_memory()).map_err(usage)
}

#[expect(clippy::needless_pass_by_value, reason = "passed to map_err")]
fn usage(error: ConfigError) -> Fatal {
    Fatal::Usage(error.to_string())
}

/// Prints to standard output, ignoring errors such as a closed pipe.
fn print(text: &str) {
    let mut out = std::io::stdout().lock();
    let _ = out.write_all(text.as_bytes()).and_then(|()| out.flush());
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_config::Key;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn every_setting_is_a_flag_of_start_in_the_same_order() {
        let command = Cli::command();
        let start = command.find_subcommand("start").unwrap();
        let for_tests = ["exit-with-parent", "clock-offset-ms", "clock-drift-ppm", "feature-level"];
        let no_settings = [&for_tests[..], &["dev-firewall", "config", "help"]].concat();
        let flags: Vec<_> = start
            .get_arguments()
            .filter_map(|argument| argument.get_long())
            .filter(|name| !no_settings.contains(name))
            .collect();
        let keys: Vec<_> = Key::ALL.iter().map(|key| key.name()).collect();
        assert_eq!(flags, keys);
    }

    #[test]
    fn each_flag_reaches_its_own_key() {
        for key in Key::ALL {
            let flag = format!("--{key}=x-{key}");
            let cli = Cli::try_parse_from(["kvnode", "start", &flag]).unwrap();
            let Command::Start(args) = cli.command else { panic!("{key}") };
            let layer: Vec<_> = args.settings.into_layer().into_iter().collect();
            assert_eq!(layer, [(key, format!("x-{key}"))]);
        }
    }
}
