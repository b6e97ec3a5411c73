//! The commands `keyspace` and `keyspaces`.

mod definition;
mod mode;
mod settings;

use std::ffi::OsString;
use std::io::{self, IsTerminal as _};

use clap::{Args, Subcommand, ValueEnum, value_parser};
use quorate_client::AdminRequest;

pub(super) use self::definition::Definition;
use self::settings::{Scoped, Setting, SettingsArgs};
use super::decode;
use super::del::confirm;
use crate::context::Context;
use crate::encoding::Encoding;
use crate::exit::Exit;
use crate::failure::{Failure, Result};
use crate::output::describe::bytes;
use crate::wire::{
    AlterKeyspaceRequest, CrdtType, CreateKeyspaceRequest, DropKeyspaceRequest, Partitioner,
};

const ALTER_NOTES: &str = "\
Each option replaces that setting and leaves the others. --list adds values to a partition, or
moves them from another one. Replicas move in the background; see `kvctl moves`.";

/// Subcommands of `keyspace`.
#[derive(Debug, Subcommand)]
pub enum KeyspaceCommand {
    /// Create a keyspace, and wait until it can be used
    Create(Box<CreateArgs>),
    /// Change the settings or partitions of a keyspace
    #[command(after_help = ALTER_NOTES)]
    Alter(Box<AlterArgs>),
    /// Make a keyspace read-only, or writable again
    Mode(mode::ModeArgs),
    /// Permanently delete a keyspace and all of its data
    Drop(DropArgs),
    /// Show the settings, partitions and shards of a keyspace
    Show {
        /// Name of the keyspace
        name: String,
    },
    /// List the keyspaces: partitioner, shards, replicas, size, quota
    List(ListArgs),
}

/// Arguments of `keyspaces`.
#[derive(Clone, Copy, Debug, Args)]
pub struct ListArgs {
    /// Show the disk space of the keys and values, the change history and the garbage
    #[arg(long)]
    space: bool,
}

/// Arguments of every change to a keyspace.
#[derive(Debug, Args)]
struct Target {
    /// Name of the keyspace: 1 to 64 characters from a-z, 0-9, - and _
    name: String,
    /// Show what would happen without changing anything
    #[arg(long)]
    dry_run: bool,
}

/// Arguments of `keyspace create`.
#[derive(Debug, Args)]
pub struct CreateArgs {
    #[command(flatten)]
    target: Target,
    /// Make it a CRDT keyspace, which stays writable in a partition; cannot be changed later
    #[arg(long = "type", value_enum, value_name = "TYPE")]
    crdt_type: Option<Type>,
    /// Reject the decrements of a counter, or the removes of a set
    #[arg(long, requires = "crdt_type")]
    grow_only: bool,
    /// Make it an etcd keyspace, which nodes can serve with --etcd-listen: one shard, which keeps
    /// up to 1GiB of history until a client compacts it; cannot be changed later
    #[arg(long)]
    etcd: bool,
    /// How keys are assigned to shards; cannot be changed later
    #[arg(long, value_enum, value_name = "KIND", default_value = "hash")]
    partition: Partitioning,
    /// Initial shards of a hash keyspace (default: 4), or of each listed value (default: 1)
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..))]
    shards: Option<u32>,
    /// Initial shard boundaries of a range keyspace
    #[arg(long, value_name = "KEY,...", value_delimiter = ',')]
    split_at: Vec<OsString>,
    /// Encoding of the keys in --split-at
    #[arg(long, value_enum, value_name = "ENCODING", default_value_t)]
    key_encoding: Encoding,
    /// Lanes of a round-robin keyspace; cannot be changed later (default: 4)
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..))]
    lanes: Option<u32>,
    #[command(flatten)]
    settings: SettingsArgs,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Partitioning {
    /// Spread keys evenly; a scan reads every shard
    Hash,
    /// Keep keys in order; a scan reads only the shards it needs
    Range,
    /// Group keys by the part before their first /, which must be listed
    List,
    /// Let append generate the keys, and spread them over lanes
    RoundRobin,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Type {
    /// All increments and decrements count
    Counter,
    /// A counter without decrements
    GrowCounter,
    /// A counter that never falls below 0
    Bounded,
    /// An add wins over a concurrent remove
    Set,
    /// A set without removes
    GrowSet,
    /// Concurrent values are all kept
    Register,
    /// The last of concurrent values wins
    Lww,
    /// Fields, each of which is like lww
    Map,
}

impl Type {
    fn resolve(self, grow_only: bool) -> Result<CrdtType> {
        Ok(match (self, grow_only) {
            (Self::GrowCounter, _) | (Self::Counter, true) => CrdtType::GrowCounter,
            (Self::GrowSet, _) | (Self::Set, true) => CrdtType::GrowSet,
            (_, true) => return Err(Failure::usage("--grow-only needs --type counter or set")),
            (Self::Counter, _) => CrdtType::Counter,
            (Self::Bounded, _) => CrdtType::Bounded,
            (Self::Set, _) => CrdtType::Set,
            (Self::Register, _) => CrdtType::Register,
            (Self::Lww, _) => CrdtType::Lww,
            (Self::Map, _) => CrdtType::Map,
        })
    }
}

/// Arguments of `keyspace alter`.
#[derive(Debug, Args)]
pub struct AlterArgs {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    settings: SettingsArgs,
    /// Reset settings to their defaults, as in max-bytes,eu:place
    #[arg(long, value_name = "[PARTITION:]SETTING", value_delimiter = ',')]
    #[arg(value_parser = settings::setting)]
    clear: Vec<Scoped<Setting>>,
}

/// Arguments of `keyspace drop`.
#[derive(Debug, Args)]
pub struct DropArgs {
    #[command(flatten)]
    target: Target,
    /// Do not ask for confirmation; required without a terminal
    #[arg(short, long)]
    yes: bool,
    /// Proceed even if a shard has lost its majority. Nodes that are only cut off keep serving the
    /// old keyspace until they reconnect
    #[arg(long)]
    even_so: bool,
}

impl KeyspaceCommand {
    /// Returns whether the command waits for shards or for the user.
    pub fn is_long_running(&self) -> bool {
        !matches!(self, Self::Show { .. } | Self::List(_))
    }
}

pub async fn run(context: &mut Context, command: KeyspaceCommand) -> Result<Exit> {
    let request = match command {
        KeyspaceCommand::List(args) => return list(context, args).await,
        KeyspaceCommand::Show { name } => return show(context, &name).await,
        KeyspaceCommand::Mode(args) => return Box::pin(mode::run(context, args)).await,
        KeyspaceCommand::Create(args) => AdminRequest::CreateKeyspace(create_request(*args)?),
        KeyspaceCommand::Alter(args) => {
            let (Target { name, dry_run }, changes) =
                (args.target, args.settings.changes(args.clear)?);
            AdminRequest::AlterKeyspace(AlterKeyspaceRequest { name, dry_run, ..changes })
        }
        KeyspaceCommand::Drop(DropArgs { target: Target { name, dry_run }, yes, even_so }) => {
            let request = DropKeyspaceRequest { name, even_so, dry_run, ..Default::default() };
            if !yes && !dry_run && !confirm_drop(context, &request).await? {
                context.remark("nothing was dropped");
                return Ok(Exit::No);
            }
            AdminRequest::DropKeyspace(request)
        }
    };
    let is_dry = request.is_read_only();
    let report = context.wait_for("the result", context.client.admin(request)).await?;
    context.output.admin_result(&report, is_dry)?;
    Ok(Exit::Done)
}

fn create_request(args: CreateArgs) -> Result<CreateKeyspaceRequest> {
    let AlterKeyspaceRequest { partitions, settings, .. } = args.settings.changes(Vec::new())?;
    let split_at = args.split_at.iter().map(|key| decode(args.key_encoding, key));
    let partitioner = match args.partition {
        Partitioning::Hash => Partitioner::Hash,
        Partitioning::Range => Partitioner::Range,
        Partitioning::List => Partitioner::List,
        Partitioning::RoundRobin => Partitioner::RoundRobin,
    };
    let crdt_type = args.crdt_type.map(|it| it.resolve(args.grow_only)).transpose()?;
    Ok(CreateKeyspaceRequest {
        name: args.target.name,
        partitioner: partitioner.into(),
        shards: args.shards.unwrap_or(0),
        split_at: split_at.collect::<Result<_>>()?,
        lanes: args.lanes.unwrap_or(0),
        partitions,
        settings,
        crdt_type: crdt_type.unwrap_or_default().into(),
        etcd: args.etcd,
        dry_run: args.target.dry_run,
        ..CreateKeyspaceRequest::default()
    })
}

/// Asks whether to drop a keyspace, after a dry run has shown that it can be dropped.
async fn confirm_drop(context: &Context, request: &DropKeyspaceRequest) -> Result<bool> {
    let (client, name) = (&context.client, &request.name);
    let dry_run = DropKeyspaceRequest { dry_run: true, ..request.clone() };
    context.wait_for("the meta group", client.admin(AdminRequest::DropKeyspace(dry_run))).await?;
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Err(Failure::usage(format!(
            "dropping keyspace {name} permanently deletes all of its data; pass --yes to confirm"
        )));
    }
    let size = client.describe_keyspace(name).await.ok().and_then(|status| status.bytes);
    let size = size.map(|size| format!(" ({})", bytes(size))).unwrap_or_default();
    let question = format!("Drop keyspace {name} and permanently delete its data{size}? [y/N] ");
    Ok(tokio::task::spawn_blocking(move || confirm(&question)).await.unwrap_or(false))
}

pub async fn list(context: &mut Context, args: ListArgs) -> Result<Exit> {
    let keyspaces = context.wait_for("the keyspaces", context.client.keyspaces()).await?;
    let replicas = cluster_replicas(context).await?;
    if args.space {
        context.output.keyspace_space(&keyspaces, replicas)?;
    } else {
        context.output.keyspaces(&keyspaces, replicas)?;
    }
    Ok(Exit::Done)
}

async fn show(context: &mut Context, name: &str) -> Result<Exit> {
    let status = context.wait_for("the keyspace", context.client.describe_keyspace(name)).await?;
    let replicas = cluster_replicas(context).await?;
    context.output.keyspace(&status, replicas)?;
    Ok(Exit::Done)
}

/// Returns the replica count of the keyspaces that do not set their own.
async fn cluster_replicas(context: &Context) -> Result<u32> {
    Ok(match context.client.known_map() {
        Some(map) => map.replicas_wanted,
        None => context.client.map().await?.replicas_wanted,
    })
}
