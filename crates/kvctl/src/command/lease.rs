//! The commands `lease` and `leases`.

use std::time::Duration;

use clap::Subcommand;
use quorate_cli_format::records::batch::parse_lease_id;

use crate::cli::{Encodings, Format};
use crate::context::Context;
use crate::duration;
use crate::exit::Exit;
use crate::failure::{Failure, Result};
use crate::wire::{LeaseStatus, Reason};

/// Subcommands of `lease`.
#[derive(Debug, Subcommand)]
pub enum LeaseCommand {
    /// Create a lease, and print its id for put --lease
    Grant {
        /// How long the lease lasts after each renewal, such as 10s
        #[arg(value_parser = duration::parse_ttl)]
        #[arg(allow_negative_numbers = true)]
        ttl: Duration,
    },
    /// Renew a lease until interrupted; exit code 5 if it has ended
    KeepAlive {
        /// Id of the lease
        #[arg(value_parser = parse_lease_id)]
        id: u64,
        /// Renew it once and exit
        #[arg(long)]
        once: bool,
    },
    /// End a lease and delete its keys; an ended lease is not an error
    Revoke {
        /// Id of the lease
        #[arg(value_parser = parse_lease_id)]
        id: u64,
    },
    /// Show a lease and its keys; exit code 1 if it has ended
    Show {
        /// Id of the lease
        #[arg(value_parser = parse_lease_id)]
        id: u64,
        #[command(flatten)]
        encodings: Encodings,
    },
    /// List the leases: id, time to live, time remaining
    List,
}

pub async fn run(context: &mut Context, command: LeaseCommand) -> Result<Exit> {
    match command {
        LeaseCommand::Grant { ttl } => grant(context, ttl).await,
        LeaseCommand::KeepAlive { id, once } => keep_alive(context, id, once).await,
        LeaseCommand::Revoke { id } => revoke(context, id).await,
        LeaseCommand::Show { id, encodings } => show(context, id, &encodings).await,
        LeaseCommand::List => list(context).await,
    }
}

async fn grant(context: &mut Context, ttl: Duration) -> Result<Exit> {
    let lease = context.wait_for("a lease", context.client.grant_lease(ttl)).await?;
    context.output.leases(&[lease], Format::Raw)?;
    Ok(Exit::Done)
}

async fn keep_alive(context: &mut Context, id: u64, once: bool) -> Result<Exit> {
    let lease = context.wait_for("a renewal", context.client.keep_alive(id)).await?;
    // A renewal restores the whole TTL. `Lease::remaining` is less, by the client's safety margin.
    let ttl = lease.ttl().try_into().ok();
    context.output.leases(&[LeaseStatus { id, ttl, remaining: ttl }], Format::Table)?;
    if once {
        return Ok(Exit::Done);
    }
    context.output.flush()?;
    context.run_indefinitely();
    Err(lease.lost().await.into())
}

async fn revoke(context: &mut Context, id: u64) -> Result<Exit> {
    let _in_flight = context.interrupt.write_in_flight();
    let found = context.wait_for("a response", context.client.revoke_lease(id)).await?;
    context.output.revoked(id, found)?;
    Ok(Exit::Done)
}

async fn show(context: &mut Context, id: u64, encodings: &Encodings) -> Result<Exit> {
    let shown = match context.wait_for("the lease", context.client.describe_lease(id, true)).await {
        Err(error) if error.detail().reason == Some(Reason::NoLease) => {
            return Err(Failure { exit: Exit::No, ..error.into() });
        }
        shown => shown?,
    };
    context.output.lease(&shown, encodings)?;
    if shown.more {
        context.explain("the list of keys is incomplete; scan -o json shows the lease of each key");
    }
    Ok(Exit::Done)
}

pub async fn list(context: &mut Context) -> Result<Exit> {
    context.times_each_request.set(true);
    let leases = context.wait_for("the leases", context.client.leases()).await?;
    context.output.leases(&leases, Format::Table)?;
    Ok(Exit::Done)
}
