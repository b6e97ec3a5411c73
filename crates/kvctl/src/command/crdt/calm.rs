//! `await`, `seal`, `erase` and `reclaim`.

use std::ffi::OsString;

use bytes::Bytes;
use clap::{ArgGroup, Args};
use quorate_client::crdt::{AwaitThreshold, Predicate};

use super::keyspace::CrdtKeyspace;
use super::update::write;
use crate::cli::Encodings;
use crate::cli::crdt::ReplicaArgs;
use crate::context::Context;
use crate::exit::Exit;
use crate::failure::{Failure, Result};
use crate::output::json::Object;
use crate::wire::Receipt;

/// Arguments of a command that takes only a key.
#[derive(Debug, Args)]
pub struct KeyArgs {
    /// Key in a CRDT keyspace
    key: OsString,

    #[command(flatten)]
    encodings: Encodings,

    #[command(flatten)]
    pub replica: ReplicaArgs,
}

impl KeyArgs {
    pub fn key(&self) -> Result<Bytes> {
        self.encodings.key(&self.key).map_err(Failure::usage)
    }

    /// Prints the result: `text`, or in JSON the given field.
    fn print(
        &self,
        context: &mut Context,
        text: &str,
        (name, value): (&str, impl Into<serde_json::Value>),
        receipt: Option<&Receipt>,
    ) -> Result<()> {
        let key = self.key()?;
        context.report_receipts(receipt);
        let object = Object::new().with_bytes("key", &key).with(name, value).with_receipt(receipt);
        Ok(context.output.crdt_result(&self.encodings.key_encoding.field(&key), text, object)?)
    }
}

/// Arguments of `await`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("threshold").required(true))]
#[command(after_help = "\
Prints \"reached\", which is final, or \"not yet\" at the end of --timeout. A sealed key accepts
thresholds even if its type is not grow-only, and prints \"never\" instead of waiting.")]
pub struct AwaitArgs {
    /// Wait until a grow-only counter is at least N, or a grow-only set has N members
    #[arg(long, value_name = "N", group = "threshold")]
    at_least: Option<u64>,

    /// Wait until the increments of any counter add up to N, whatever its decrements
    #[arg(long, value_name = "N", group = "threshold")]
    increments: Option<u64>,

    /// Wait until a grow-only set has this member
    #[arg(long, value_name = "MEMBER", group = "threshold")]
    member: Option<OsString>,

    /// Check once instead of waiting
    #[arg(long)]
    no_wait: bool,

    #[command(flatten)]
    pub target: KeyArgs,
}

impl AwaitArgs {
    pub fn request(&self, keyspace: &CrdtKeyspace) -> Result<AwaitThreshold> {
        let member = self.target.encodings.member(self.member.as_ref()).map_err(Failure::usage)?;
        let predicate = match (self.at_least, self.increments) {
            (Some(value), _) if keyspace.kind.is_counter() => Predicate::ValueAtLeast(value),
            (Some(count), _) => Predicate::MembersAtLeast(count),
            (None, Some(sum)) => Predicate::IncrementsAtLeast(sum),
            (None, None) => Predicate::HasMember(member),
        };
        let request = keyspace.handle.await_threshold(self.target.key()?, predicate);
        Ok(if self.no_wait { request.no_wait() } else { request })
    }
}

/// Arguments of `reclaim`.
#[derive(Debug, Args)]
pub struct ReclaimArgs {
    /// Accept that the lost replicas may have spent the rights in updates that were lost too
    #[arg(short, long)]
    yes: bool,

    #[command(flatten)]
    target: KeyArgs,
}

pub async fn await_threshold(
    context: &mut Context,
    keyspace: &CrdtKeyspace,
    args: &AwaitArgs,
) -> Result<Exit> {
    let response = context.wait_for("updates", args.request(keyspace)?.into_future()).await?;
    let receipt = response.receipt.as_ref();
    let (text, exit) = match response.reached {
        true => ("reached", Exit::Done),
        false if receipt.is_some_and(|it| it.is_final) => ("never", Exit::No),
        false => ("not yet", Exit::No),
    };
    args.target.print(context, text, ("reached", response.reached), receipt)?;
    Ok(exit)
}

pub async fn seal(context: &mut Context, keyspace: &CrdtKeyspace, args: &KeyArgs) -> Result<Exit> {
    let response = write(context, keyspace.handle.seal(args.key()?)).await?;
    args.print(context, "OK", ("sealed", true), response.receipt.as_ref())?;
    Ok(Exit::Done)
}

pub async fn erase(context: &mut Context, keyspace: &CrdtKeyspace, args: &KeyArgs) -> Result<Exit> {
    let response = write(context, keyspace.handle.erase(args.key()?)).await?;
    args.print(context, "OK", ("erased", true), response.receipt.as_ref())?;
    Ok(Exit::Done)
}

pub async fn reclaim(context: &mut Context, args: ReclaimArgs) -> Result<Exit> {
    let keyspace = CrdtKeyspace::require(context, args.target.replica).await?;
    if !args.yes {
        return Err(Failure::usage(
            "a lost replica may have spent its rights in updates that were lost with it, so they \
             could be spent twice; pass --yes to confirm",
        ));
    }
    let response = write(context, keyspace.handle.reclaim_rights(args.target.key()?)).await?;
    let amount = response.reclaimed.as_str();
    args.target.print(context, amount, ("reclaimed", amount), response.receipt.as_ref())?;
    Ok(Exit::Done)
}
