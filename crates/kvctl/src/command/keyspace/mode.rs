//! `keyspace mode`.

use clap::{Args, ValueEnum};
use quorate_backup::transfer::Cluster;
use serde_json::json;

use crate::cli::Format;
use crate::context::{Context, REQUEST_TIMEOUT};
use crate::exit::Exit;
use crate::failure::{Failure, Result};
use crate::wire::{KeyspaceMode, SetModeRequest};

/// Arguments of `keyspace mode`.
#[derive(Debug, Args)]
pub struct ModeArgs {
    /// Name of the keyspace
    name: String,
    /// The new mode
    #[arg(value_enum)]
    mode: Mode,
    /// Show what would happen without changing anything
    #[arg(long)]
    dry_run: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Mode {
    /// Accept reads and writes
    Active,
    /// Refuse writes, and pause the expiry of keys and leases
    ReadOnly,
}

pub async fn run(context: &mut Context, args: ModeArgs) -> Result<Exit> {
    let mode = match args.mode {
        Mode::Active => KeyspaceMode::Active,
        Mode::ReadOnly => KeyspaceMode::ReadOnly,
    };
    let status = context.wait_for("the keyspace", context.client.describe_keyspace(&args.name));
    let keyspace = status.await?.keyspace.unwrap_or_default();
    let (name, old) = (&keyspace.name, keyspace.mode());
    if let Some(remedy) = way_out(old) {
        let old = old.name();
        let message =
            format!("keyspace {name} is in {old} mode, so its keys may be inconsistent; {remedy}");
        return Err(Failure::refused("WRONG_MODE", message));
    }
    // Also for an unchanged mode, so that repeating an interrupted command waits for the shards.
    if !args.dry_run {
        let patience = context.global.timeout.unwrap_or(REQUEST_TIMEOUT);
        let cluster = Cluster::new(context.client.clone()).with_patience(patience);
        let keyspaces = vec![keyspace.version()];
        let request = SetModeRequest { keyspaces, mode: mode.into(), ..Default::default() };
        match context.wait_for("the shards", Box::pin(cluster.set_mode(request))).await {
            Err(quorate_backup::transfer::Error::Unavailable(error)) => {
                let cause = &error.detail().message;
                let message = format!("the mode may have changed; repeat the command: {cause}");
                return Err(Failure::unknown(message, None));
            }
            result => result?,
        };
    }
    let (new, was) = (mode.name(), old.name());
    match context.output.format_or(Format::Table) {
        Format::Json => context.output.json(
            &json!({ "name": name, "mode": new, "previous_mode": was, "dry_run": args.dry_run }),
        ),
        _ if args.dry_run => {
            context.output.line(format!("dry run: keyspace {name} would be {new}"))
        }
        _ => context.output.line(format!("keyspace {name} is {new}")),
    }?;
    Ok(Exit::Done)
}

/// Returns how to leave a mode in which imports may be incomplete.
fn way_out(mode: KeyspaceMode) -> Option<&'static str> {
    match mode {
        KeyspaceMode::Active | KeyspaceMode::ReadOnly => None,
        KeyspaceMode::Standby => Some("use `kvctl mirror switchover` or `kvctl mirror promote`"),
        KeyspaceMode::Promoting => Some("run `kvctl mirror promote` again"),
        KeyspaceMode::Restoring => Some("run `kvctl backup restore` again, or with --abandon"),
    }
}
