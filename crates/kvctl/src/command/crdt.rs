//! The commands of CRDT keyspaces, and what the key-value commands do in such a keyspace.

pub mod calm;
pub mod delete;
mod keyspace;
pub mod read;
pub mod records;
pub mod update;

use clap::Subcommand;

pub use self::keyspace::CrdtKeyspace;
use crate::cli::crdt::ReplicaArgs;
use crate::context::Context;
use crate::exit::Exit;
use crate::failure::Result;

/// The commands that exist only for CRDT keyspaces, and that `explain` accepts.
#[derive(Debug, Subcommand)]
pub enum CrdtCommand {
    /// Add members to a set in a CRDT keyspace
    Add(update::MemberArgs),
    /// Remove members from a set, or fields from a map, in a CRDT keyspace
    Remove(update::MemberArgs),
    /// Wait until a CRDT key reaches a threshold; exit code 1 if it does not
    Await(calm::AwaitArgs),
    /// End all updates of a CRDT key, so that every read of it is final
    Seal(calm::KeyArgs),
    /// Delete a CRDT key and its seal through the Raft log
    Erase(calm::KeyArgs),
}

impl CrdtCommand {
    /// Returns the choice of the replica.
    pub fn replica(&self) -> ReplicaArgs {
        match self {
            Self::Add(args) | Self::Remove(args) => args.crdt.update.replica,
            Self::Await(args) => args.target.replica,
            Self::Seal(args) | Self::Erase(args) => args.replica,
        }
    }
}

pub async fn run(context: &mut Context, command: CrdtCommand) -> Result<Exit> {
    let keyspace = CrdtKeyspace::require(context, command.replica()).await?;
    match &command {
        CrdtCommand::Add(args) => update::add(&keyspace, args)?.send(context).await,
        CrdtCommand::Remove(args) => update::remove(&keyspace, args)?.send(context).await,
        CrdtCommand::Await(args) => calm::await_threshold(context, &keyspace, args).await,
        CrdtCommand::Seal(args) => calm::seal(context, &keyspace, args).await,
        CrdtCommand::Erase(args) => calm::erase(context, &keyspace, args).await,
    }
}
