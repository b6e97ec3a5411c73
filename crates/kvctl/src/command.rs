//! The list of subcommands, and dispatch to them.
//!
//! Each key-value command has one module with its arguments, execution and output. To add a
//! command, write its module, add a variant to [`Command`], and name it in `syntax/groups.rs`.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use clap::{ArgMatches, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

use self::admin::AdminCommand;
use self::auth::AuthCommand;
use self::crdt::delete::Deletion;
use self::crdt::{CrdtCommand, CrdtKeyspace};
use crate::cli::node::{NodeRef, leader};
use crate::cli::{Format, GlobalArgs, WatchArgs, shard_id};
use crate::context::{Context, Properties};
use crate::encoding::Encoding;
use crate::exit::Exit;
use crate::failure::{Failure, Result};
use crate::output::json::Object;
use crate::output::note;
use crate::wire::AckLevel;

mod admin;
mod append;
mod apply;
mod auth;
mod backup;
mod batch;
mod bench;
mod cas;
mod cluster;
mod crdt;
mod cut;
mod debug;
mod del;
mod dump;
mod empty;
mod etcd;
mod expire;
mod explain;
mod get;
mod incr;
mod keyspace;
mod lease;
mod limits;
mod load;
pub mod lock;
pub(crate) mod man;
mod mirror;
mod monitor;
mod put;
pub mod retry;
mod revert;
mod scan;
mod time;
mod ttl;
mod txn;
mod txns;
mod verify;
mod watch;
mod write;

/// The maximum input for one request. It exceeds the request limit, so that the cluster reports
/// oversized requests with its own, more precise error.
const INPUT_BYTES_MAX: u64 = 16 << 20;

const EXIT_CODES: &str = "\
Exit codes:
  0    success
  1    negative result: an absent key, a false condition, an unhealthy cluster
  2    invalid usage
  3    unavailable or overloaded; certainly not applied, safe to retry
  4    the outcome of a write is unknown, or it lacks copies; any safe retry command is printed
  5    rejected; a retry will be rejected too
  70   internal error (a bug)
  130  interrupted";

const STATUS_NOTES: &str = "\
Fault tolerance:
  A node counts as failed if it is unreachable, stuck, shutting down or rejects even deletes.
  A replica counts as failed if it is damaged, empty, receives a snapshot or does not respond to
  its leader.
  A quorum needs one voter with working links to the others. A link that fails in either direction
  is also listed as a problem, a few seconds after it breaks.
  While any group does not serve, the cluster survives no failure.

The JSON object fault_tolerance (absent without a map or a responding node; group 0 is meta):
  node_failures          how many more nodes may fail, whichever they are
  critical_nodes[]       node_id and groups_at_risk of each single point of failure
  zones[]                zone, survives_loss, groups_at_risk
  groups_without_quorum  groups that have already lost their quorum
  blockers               causes and remedies, as text

API tokens:
  A user with the permission security also sees those within two weeks of their expiry, while the
  meta group serves. In JSON, expiring_tokens[] has the user, name and expires of each.";

const TOP_NOTES: &str = "\
How the figures are obtained:
  rates     over 5 s, at the node that the client called; a node keeps an hour of them
  errors    without invalid and denied requests
  latency   quantiles are interpolated between bounds of 1, 2, 5, 10 and so on
  load      by user, address, keyspace, prefix and key, from a sample of 256 requests per node and
            interval, so under load a row needs about 1% of them to appear; you see only keys and
            prefixes that you may read, and addresses and other users with the permission security
  prefixes  end with / or :, or else after a key's first word; each includes the longer ones
  ranges    those of the reads and writes that name a range of keys, such as scans
  refused   those of the reads and writes that were refused on arrival, such as by a user's limit
  slow      the slowest request of each second, from 100 ms; the last 64; a forwarded one appears
            at both nodes";

const TRANSFER_NOTES: &str = "\
Leadership stays on the chosen node until the node loses it, through a restart or a failure. It
then returns to the preferred leader after 10 s.";

/// The command-line client for Quorate.
///
/// Data goes to standard output, and everything else to standard error.
#[derive(Debug, Parser)]
#[command(name = "kvctl", version, after_help = EXIT_CODES, max_term_width = 100)]
#[command(disable_help_subcommand = true, infer_subcommands = false)]
pub struct Cli {
    #[command(flatten)]
    pub global: GlobalArgs,

    #[command(subcommand)]
    pub command: Command,
}

impl Cli {
    /// Returns all commands, with their synonyms.
    pub fn tree() -> clap::Command {
        crate::syntax::extend(crate::syntax::with_examples(Cli::command()))
    }

    /// Converts the matches of [`Cli::tree`].
    pub fn from_tree(matches: &ArgMatches) -> Result<Cli, clap::Error> {
        let list = matches.subcommand().and_then(|(noun, inner)| match inner.subcommand() {
            Some(("list", list)) => Some((noun, list)),
            _ => None,
        });
        let command = match list {
            Some(("node", list)) => Command::Nodes(WatchArgs::from_arg_matches(list)?),
            Some(("shard", list)) => Command::Shards(WatchArgs::from_arg_matches(list)?),
            Some(("move", list)) => Command::Admin(AdminCommand::Moves {
                watch: WatchArgs::from_arg_matches(list)?,
                wait: list.get_flag("wait"),
            }),
            Some(("user" | "token", _)) => Command::Auth(AuthCommand::Users),
            Some(("role", _)) => Command::Auth(AuthCommand::Roles),
            _ => Command::from_arg_matches(matches)?,
        };
        let command = match command {
            // The argument of `txn` is a file, which wins if it exists.
            Command::Txn(args)
                if matches!(args.file.to_str(), Some("list" | "ls")) && !args.file.exists() =>
            {
                Command::Txns(txns::TxnsArgs::default())
            }
            command => command,
        };
        Ok(Cli { global: GlobalArgs::from_arg_matches(matches)?, command })
    }
}

/// The subcommands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Store a value under a key
    Put(put::PutArgs),
    /// Print the value of a key; exit code 1 if it is absent
    Get(get::GetArgs),
    /// Delete keys; an absent key is not an error
    Del(del::DelArgs),
    /// Compare and set: store a value only if a condition holds
    Cas(cas::CasArgs),
    /// Add to the integer stored under a key; an absent key counts as 0
    Incr(incr::IncrArgs),
    /// Set or remove the deadline of a key; exit code 1 if it is absent
    Expire(expire::ExpireArgs),
    /// Print the seconds until a key expires, or never; exit code 1 if it is absent
    Ttl(ttl::TtlArgs),
    /// Store a value in a round-robin keyspace, and print its new key
    Append(append::AppendArgs),
    /// Apply several operations to one shard atomically
    Batch(batch::BatchArgs),
    /// Execute a transaction over any keys; exit code 1 if its else branch ran
    Txn(txn::TxnArgs),
    /// Print keys and values in byte order
    Scan(scan::ScanArgs),
    /// Print the changes of a key, prefix or range as they happen
    Watch(watch::WatchKeysArgs),
    /// Print a time at which all shards can be read consistently
    Cut(cut::CutArgs),
    /// Grant, renew, revoke or show a lease
    #[command(subcommand)]
    Lease(lease::LeaseCommand),
    /// List the leases: id, time to live, time remaining
    Leases,
    /// Hold a lock while a command runs, or until interrupted
    Lock(lock::LockArgs),
    /// Become the leader of an election, or observe its leaders
    Elect(lock::ElectArgs),
    #[command(flatten)]
    Crdt(CrdtCommand),
    /// Recover the rights to a bounded counter that were lost with a disk
    Reclaim(crdt::calm::ReclaimArgs),
    /// Show which nodes a command needs and why, without executing it
    #[command(subcommand)]
    Explain(explain::Explained),
    /// Import records from a file
    Load(load::LoadArgs),
    /// Export records in a format that load can import
    Dump(dump::DumpArgs),
    /// Return a key, a prefix or a keyspace to an earlier time
    Revert(revert::RevertArgs),
    /// Create, verify, prune or restore backups
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Replicate keyspaces to a standby cluster, and fail over to it
    #[command(subcommand)]
    Mirror(mirror::MirrorCommand),
    /// Import a snapshot of etcd
    #[command(subcommand)]
    Etcd(etcd::EtcdCommand),
    /// Show where a key is stored: hash tag, hash, shard, replicas, leader
    Locate(cluster::LocateArgs),
    /// Create, alter, drop or show a keyspace
    #[command(subcommand)]
    Keyspace(keyspace::KeyspaceCommand),
    /// List the keyspaces: partitioner, shards, replicas, size, quota
    Keyspaces(keyspace::ListArgs),
    /// Make keyspaces, roles and users match a file; safe to repeat, and drops nothing
    Apply(apply::ApplyArgs),
    /// Show the state of the cluster and any problems; works without a quorum
    #[command(after_long_help = STATUS_NOTES)]
    Status(WatchArgs),
    /// List the shards: leader, term, indexes, lag, keys, bytes
    Shards(WatchArgs),
    /// List the nodes: address, state, shards led, keys, bytes, disk, memory
    Nodes(WatchArgs),
    /// Show problems with remedies, request rates, the causes of the load, and slow requests
    #[command(after_long_help = TOP_NOTES)]
    Top(monitor::TopArgs),
    /// Collect information for a bug report
    #[command(subcommand)]
    Debug(debug::DebugCommand),
    /// List the prepared transactions and the requests that wait for them
    Txns(txns::TxnsArgs),
    /// Accept a log time that is ahead of the clocks
    #[command(subcommand)]
    Time(time::TimeCommand),
    /// Check that every shard is available; exit code 1 if not
    Health(cluster::HealthArgs),
    /// Show the nodes' limits and defaults, and any differences between nodes
    Limits,
    /// Measure throughput and latency
    Bench(bench::BenchArgs),
    /// Transfer a shard's leadership to a node, and wait for it to take over
    #[command(after_help = TRANSFER_NOTES)]
    Transfer {
        /// Shard id; 0 or meta for the meta group
        #[arg(value_parser = shard_id)]
        shard: u64,
        /// New leader, as an id or a name, or preferred for the shard's first replica
        #[arg(value_parser = leader)]
        node: NodeRef,
    },
    #[command(flatten)]
    Admin(AdminCommand),
    #[command(flatten)]
    Auth(AuthCommand),
    /// Print the versions of kvctl and of all reachable nodes
    Version,
    /// Print a completion script for a shell
    Completion {
        /// Target shell
        #[arg(value_enum)]
        shell: clap_complete::Shell,
    },
    /// Write a man page for every command
    Man {
        /// Directory for the pages, such as ~/.local/share/man/man1
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
    },
}

impl Command {
    /// Returns the properties that determine how the command's [`Context`] is set up.
    pub fn properties<'a>(&self, name: &'a str, global: &GlobalArgs) -> Properties<'a> {
        Properties {
            name,
            ack: self.ack(),
            is_single_write: self.is_single_write(),
            is_long_running: self.is_long_running(),
            is_stream: match self {
                Command::Scan(_) | Command::Dump(_) | Command::Watch(_) => true,
                Command::Elect(_) => !global.has_option("value") && !global.has_option("once"),
                Command::Revert(_) => global.has_option("dry-run"),
                _ => global.has_option("watch"),
            },
            // `cert` creates the files that the environment may already name.
            loads_tls_files: !matches!(self, Command::Auth(AuthCommand::Cert { .. })),
        }
    }

    /// Returns the acknowledgement level that `--ack` requests.
    fn ack(&self) -> AckLevel {
        match self {
            Command::Put(args) => args.write.ack(),
            Command::Del(args) => args.write.ack(),
            Command::Cas(args) => args.write.ack(),
            Command::Incr(args) => args.write.ack(),
            Command::Expire(args) => args.write.ack(),
            Command::Append(args) => args.write.ack(),
            Command::Batch(args) => args.write.ack(),
            Command::Txn(args) => args.write.ack(),
            Command::Load(args) => args.write.ack(),
            _ => AckLevel::Unspecified,
        }
    }

    /// Returns whether the timeout applies to each request and not to the whole command.
    fn is_long_running(&self) -> bool {
        match self {
            Command::Scan(_) | Command::Load(_) | Command::Dump(_) | Command::Bench(_) => true,
            Command::Backup(_) | Command::Revert(_) | Command::Etcd(_) | Command::Apply(_) => true,
            Command::Health(args) => args.wait.is_some(),
            Command::Top(args) => args.watch.watch.is_some(),
            Command::Debug(_) => true,
            Command::Del(args) => args.prefix.is_some(),
            Command::Cut(args) => args.strict,
            Command::Mirror(command) => !matches!(command, mirror::MirrorCommand::Status { .. }),
            Command::Admin(command) => command.is_long_running(),
            Command::Keyspace(command) => command.is_long_running(),
            Command::Auth(AuthCommand::Audit(_)) => true,
            Command::Status(args) | Command::Shards(args) | Command::Nodes(args) => {
                args.watch.is_some()
            }
            _ => false,
        }
    }

    /// Returns where the command deletes in bulk, if it does. `txn` finds that out from its input.
    fn deletes_in(&self, global: &GlobalArgs) -> Option<empty::Scope> {
        use backup::BackupCommand::{Prune, Release, Restore};
        use empty::Scope::{Backups, Cluster, Keyspace};
        let has = |option: &str| global.has_option(option);
        match self {
            Command::Del(_) | Command::Revert(_) if has("prefix") => Some(Keyspace),
            Command::Keyspace(keyspace::KeyspaceCommand::Drop(_)) | Command::Backup(Release(_)) => {
                Some(Cluster)
            }
            Command::Backup(Restore(_)) if has("abandon") => Some(Cluster),
            Command::Backup(Prune(_)) => Some(Backups),
            Command::Mirror(_) if has("replace") || has("users") => Some(Cluster),
            Command::Auth(_) if has("prune") => Some(Cluster),
            _ => None,
        }
    }

    /// Returns whether the command succeeds without effect if the cluster cannot be asked.
    pub fn is_optional(&self) -> bool {
        matches!(self, Command::Admin(command) if command.is_optional())
    }

    /// Returns whether the command's own output reports unreachable nodes.
    pub fn reports_nodes(&self) -> bool {
        matches!(
            self,
            Command::Status(_)
                | Command::Shards(_)
                | Command::Nodes(_)
                | Command::Top(_)
                | Command::Debug(_)
                | Command::Health(_)
                | Command::Admin(_)
                | Command::Auth(_)
                | Command::Version
        )
    }

    /// Returns whether the command is a single write, which `--write-id` can retry.
    fn is_single_write(&self) -> bool {
        match self {
            Command::Put(_)
            | Command::Cas(_)
            | Command::Incr(_)
            | Command::Expire(_)
            | Command::Append(_)
            | Command::Batch(_)
            | Command::Txn(_) => true,
            Command::Del(args) => args.keys.len() == 1,
            // No wildcard, so that a new write cannot be overlooked. kvctl would reject its own
            // retry command.
            Command::Get(_)
            | Command::Ttl(_)
            | Command::Scan(_)
            | Command::Watch(_)
            | Command::Cut(_)
            | Command::Lease(_)
            | Command::Leases
            | Command::Lock(_)
            | Command::Elect(_)
            | Command::Load(_)
            | Command::Dump(_)
            | Command::Revert(_)
            | Command::Backup(_)
            | Command::Mirror(_)
            | Command::Etcd(_)
            | Command::Crdt(_)
            | Command::Reclaim(_)
            | Command::Explain(_)
            | Command::Locate(_)
            | Command::Status(_)
            | Command::Shards(_)
            | Command::Nodes(_)
            | Command::Health(_)
            | Command::Limits
            | Command::Top(_)
            | Command::Debug(_)
            | Command::Txns(_)
            | Command::Time(_)
            | Command::Keyspace(_)
            | Command::Keyspaces(_)
            | Command::Apply(_)
            | Command::Bench(_)
            | Command::Transfer { .. }
            | Command::Admin(_)
            | Command::Auth(_)
            | Command::Version
            | Command::Man { .. }
            | Command::Completion { .. } => false,
        }
    }
}

/// Returns the file from which a command reads its request; `-` is standard input.
pub fn input_file(command: &Command) -> Option<&Path> {
    match command {
        Command::Put(args) if args.value.is_none() => args.file.as_deref().or(Some(Path::new("-"))),
        Command::Append(args) if args.value.is_none() => {
            args.file.as_deref().or(Some(Path::new("-")))
        }
        Command::Batch(args) => Some(&args.file),
        Command::Txn(args) => Some(&args.file),
        Command::Apply(args) => Some(&args.file),
        _ => None,
    }
}

/// Reads the file, the standard input or the passwords that a command needs for its request.
pub fn input(command: &Command) -> Result<Vec<u8>> {
    if let Command::Auth(command) = command {
        return auth::read_input(command);
    }
    let Some(file) = input_file(command) else { return Ok(Vec::new()) };
    let (input, _) = open_input(file)?;
    let mut bytes = Vec::new();
    let read = input.take(INPUT_BYTES_MAX + 1).read_to_end(&mut bytes);
    read.map_err(|error| Failure::file(file, &error))?;
    match bytes.len() as u64 > INPUT_BYTES_MAX {
        true => Err(Failure::usage(format!("the input is longer than {INPUT_BYTES_MAX} bytes"))),
        false => Ok(bytes),
    }
}

/// Runs a command.
pub async fn run(context: &mut Context, command: Command) -> Result<Exit> {
    if let Some(scope) = command.deletes_in(&context.global) {
        empty::check(&context.global, scope)?;
    }
    if let Command::Cas(_)
    | Command::Expire(_)
    | Command::Ttl(_)
    | Command::Append(_)
    | Command::Batch(_)
    | Command::Txn(_) = command
    {
        CrdtKeyspace::forbid(context).await?;
    }
    match command {
        Command::Put(args) => match CrdtKeyspace::find(context, args.crdt.update.replica).await? {
            Some(keyspace) => crdt::update::put(context, &keyspace, &args)?.send(context).await,
            None => put::run(context, args).await,
        },
        Command::Get(args) => match CrdtKeyspace::find(context, args.crdt.replica).await? {
            Some(keyspace) => crdt::read::get(context, &keyspace, &args).await,
            None => get::run(context, args).await,
        },
        Command::Del(args) => match CrdtKeyspace::find(context, args.crdt.update.replica).await? {
            Some(_) if args.keys.len() > 1 && !std::env::args_os().any(|word| word == "del") => {
                // `rm KEY MEMBER` must not delete the whole set.
                let advice = "use del for several keys, or remove for the members of one";
                Err(Failure::usage(format!("this is ambiguous in a CRDT keyspace; {advice}")))
            }
            Some(keyspace) => Deletion::new(&keyspace, &args)?.run(context).await,
            None => del::run(context, args).await,
        },
        Command::Cas(args) => cas::run(context, args).await,
        Command::Incr(args) => match CrdtKeyspace::find(context, args.crdt.replica).await? {
            Some(keyspace) => crdt::update::incr(&keyspace, &args)?.send(context).await,
            None => incr::run(context, args).await,
        },
        Command::Expire(args) => expire::run(context, args).await,
        Command::Ttl(args) => ttl::run(context, args).await,
        Command::Append(args) => append::run(context, args).await,
        Command::Batch(args) => batch::run(context, args).await,
        Command::Txn(args) => txn::run(context, args).await,
        Command::Txns(args) => txns::run(context, args).await,
        Command::Time(command) => time::run(context, command).await,
        Command::Scan(args) => match CrdtKeyspace::find(context, args.crdt.replica).await? {
            Some(keyspace) => crdt::read::scan(context, &keyspace, &args).await,
            None => scan::run(context, args).await,
        },
        Command::Watch(args) => watch::run(context, args).await,
        Command::Cut(args) => cut::run(context, args).await,
        Command::Lease(command) => lease::run(context, command).await,
        Command::Leases => lease::list(context).await,
        Command::Lock(args) => Box::pin(lock::lock(context, args)).await,
        Command::Elect(args) => Box::pin(lock::elect(context, args)).await,
        Command::Crdt(command) => crdt::run(context, command).await,
        Command::Reclaim(args) => crdt::calm::reclaim(context, args).await,
        Command::Explain(command) => explain::run(context, &command).await,
        Command::Load(args) => load::run(context, args).await,
        Command::Dump(args) => dump::run(context, args).await,
        Command::Revert(args) => Box::pin(revert::run(context, &args)).await,
        Command::Backup(command) => Box::pin(backup::run(context, command)).await,
        Command::Mirror(command) => Box::pin(mirror::run(context, command)).await,
        Command::Etcd(command) => Box::pin(etcd::run(context, command)).await,
        Command::Locate(args) => cluster::locate(context, args).await,
        Command::Status(args) => cluster::status(context, args).await,
        Command::Shards(args) => cluster::shards(context, args).await,
        Command::Nodes(args) => cluster::nodes(context, args).await,
        Command::Health(args) => cluster::health(context, args).await,
        Command::Apply(args) => Box::pin(apply::run(context, args)).await,
        Command::Top(args) => Box::pin(monitor::top(context, args)).await,
        Command::Debug(command) => Box::pin(debug::run(context, command)).await,
        Command::Limits => limits::run(context).await,
        Command::Keyspace(command) => keyspace::run(context, command).await,
        Command::Keyspaces(args) => keyspace::list(context, args).await,
        Command::Version => cluster::version(context).await,
        Command::Transfer { shard, node } => {
            let node = context.node_id(node).await?;
            cluster::transfer(context, shard, node).await
        }
        Command::Admin(command) => admin::run(context, command).await,
        Command::Auth(command) => auth::run(context, command).await,
        Command::Bench(args) => bench::run(context, args).await,
        Command::Completion { shell } => completion(context, shell),
        Command::Man { out } => man::write(Cli::tree(), &out)
            .map(|()| Exit::Done)
            .map_err(|error| Failure::file(&out, &error)),
    }
}

fn completion(context: &mut Context, shell: clap_complete::Shell) -> Result<Exit> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::tree(), "kvctl", &mut script);
    context.output.bytes(&script)?;
    Ok(Exit::Done)
}

/// Opens a file, or standard input, and returns its size if it has one.
fn open_input(path: &Path) -> Result<(Box<dyn io::Read + Send>, Option<u64>)> {
    if path.as_os_str() == "-" {
        return Ok((Box::new(io::stdin()), None));
    }
    let failed = |error| Failure::file(path, &error);
    let file = File::open(path).map_err(failed)?;
    let metadata = file.metadata().map_err(failed)?;
    if metadata.is_dir() {
        return Err(Failure::usage(format!("{}: is a directory", path.display())));
    }
    let size = metadata.is_file().then_some(metadata.len());
    Ok((Box::new(file), size))
}

/// Decodes an argument.
fn decode(encoding: Encoding, argument: &OsStr) -> Result<Bytes> {
    let decoded = encoding.decode(argument.as_bytes());
    decoded.map_err(|error| Failure::usage(format!("{} {error}", argument.display())))
}

/// Reports a failure for one of several keys, with its retry command if there is one.
fn report_item(context: &Context, key: &[u8], failure: &Failure, retry_command: Option<&str>) {
    if context.global.output == Some(Format::Json) {
        note(failure.json_of(Object::new().with_bytes("key", key), retry_command).to_string());
        return;
    }
    note(format!("{}: {failure}", Encoding::Utf8.field(key)));
    if let Some(retry_command) = retry_command {
        note(retry::INTRODUCTION);
        note(format!("  {retry_command}"));
    }
}

#[cfg(test)]
mod tests;
