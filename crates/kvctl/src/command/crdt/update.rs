//! `put`, `incr`, `add` and `remove`, each of which is one update.

use std::collections::BTreeSet;
use std::ffi::OsString;

use bytes::Bytes;
use clap::Args;
use quorate_client::crdt::Update;

use super::keyspace::CrdtKeyspace;
use crate::cli::Encodings;
use crate::cli::crdt::ReplaceArgs;
use crate::command::incr::IncrArgs;
use crate::command::put::PutArgs;
use crate::command::write::value_from;
use crate::context::Context;
use crate::exit::Exit;
use crate::failure::{Failure, Result};
use crate::output::json::Object;
use crate::wire::CrdtType;

/// Arguments of `add` and `remove`.
#[derive(Debug, Args)]
pub struct MemberArgs {
    /// Key to update
    key: OsString,

    /// Up to 256 members, encoded like values; they change together
    #[arg(required = true, value_name = "MEMBER", allow_negative_numbers = true)]
    members: Vec<OsString>,

    #[command(flatten)]
    encodings: Encodings,

    #[command(flatten)]
    pub crdt: ReplaceArgs,
}

/// An update that can be sent or explained.
pub struct PreparedUpdate {
    pub update: Update,
    key: Bytes,
    encodings: Encodings,
    is_increment: bool,
}

pub fn put(context: &Context, keyspace: &CrdtKeyspace, args: &PutArgs) -> Result<PreparedUpdate> {
    if keyspace.kind == CrdtType::Map && args.field.is_none() {
        return Err(Failure::usage("the keyspace holds maps; name a field with --field"));
    }
    let encodings = args.encodings;
    let key = encodings.key(&args.key).map_err(Failure::usage)?;
    let field = encodings.member(args.field.as_ref()).map_err(Failure::usage)?;
    let value = value_from(context, args.value.as_deref(), &encodings)?;
    let update = keyspace.update(&key, args.crdt.update).put_field(field, value);
    let update = update.context(args.crdt.context.clone().unwrap_or_default());
    Ok(PreparedUpdate { update, key, encodings, is_increment: false })
}

pub fn incr(keyspace: &CrdtKeyspace, args: &IncrArgs) -> Result<PreparedUpdate> {
    let key = args.encodings.key(&args.key).map_err(Failure::usage)?;
    let update = keyspace.update(&key, args.crdt).increment(args.by);
    Ok(PreparedUpdate { update, key, encodings: args.encodings, is_increment: true })
}

pub fn add(keyspace: &CrdtKeyspace, args: &MemberArgs) -> Result<PreparedUpdate> {
    change_members(keyspace, args, Update::add)
}

pub fn remove(keyspace: &CrdtKeyspace, args: &MemberArgs) -> Result<PreparedUpdate> {
    change_members(keyspace, args, Update::remove)
}

fn change_members(
    keyspace: &CrdtKeyspace,
    args: &MemberArgs,
    change: fn(Update, Bytes) -> Update,
) -> Result<PreparedUpdate> {
    let encodings = args.encodings;
    let key = encodings.key(&args.key).map_err(Failure::usage)?;
    let members = args.members.iter().map(|member| encodings.member(Some(member)));
    let mut update = keyspace.update(&key, args.crdt.update);
    for member in members.collect::<Result<BTreeSet<_>, _>>().map_err(Failure::usage)? {
        update = change(update, member).context(args.crdt.context.clone().unwrap_or_default());
    }
    Ok(PreparedUpdate { update, key, encodings, is_increment: false })
}

impl PreparedUpdate {
    /// Sends the update, and prints the counter's value or `OK`.
    pub async fn send(self, context: &mut Context) -> Result<Exit> {
        if self.is_increment {
            context.interrupt.mark_counting();
        }
        let response = write(context, self.update).await?;
        context.report_receipts(&response.receipt);
        context.report_context(&response.context);
        let object = Object::new().with_bytes("key", &self.key).with("applied", true);
        let object = object.with_counter(response.counter.as_ref()).with_context(&response.context);
        let text = response.counter.as_ref().map_or("OK", |counter| &counter.decimal);
        let key = self.encodings.key_encoding.field(&self.key);
        context.output.crdt_result(&key, text, object.with_receipt(response.receipt.as_ref()))?;
        Ok(Exit::Done)
    }
}

/// Sends a request that has no write id, and tracks it as in flight.
pub async fn write<T>(
    context: &Context,
    request: impl IntoFuture<Output = quorate_client::Result<T>>,
) -> Result<T> {
    let _in_flight = context.interrupt.write_in_flight();
    let response = context.wait_for("a response", request.into_future()).await;
    let response = response.map_err(Failure::from).map_err(|mut failure| {
        if failure.exit == Exit::Unknown && context.interrupt.is_counting() {
            failure.message.push_str("; repeating the command can count twice");
        }
        failure
    })?;
    context.record_applied(None);
    Ok(response)
}
