//! `del` in a CRDT keyspace. It reads each key, and removes what it has read.

use bytes::Bytes;
use futures::stream::{self, StreamExt as _};
use quorate_client::crdt::Update;
use quorate_client::limits::CRDT_CHANGES_MAX;

use super::keyspace::CrdtKeyspace;
use crate::cli::Format;
use crate::command::del::{DelArgs, REMOVE, confirm_prefix, print_count};
use crate::command::{decode, report_item};
use crate::context::Context;
use crate::exit::Exit;
use crate::failure::{Failure, Result};
use crate::output::crdt::is_present;
use crate::output::json::Object;
use crate::wire::crdt_change::Action;
use crate::wire::{CrdtChange, CrdtType, ExplainResponse, Receipt};

/// The maximum number of keys that are deleted concurrently.
const CONCURRENCY: usize = 16;

/// A `del` command.
pub struct Deletion<'a> {
    keyspace: &'a CrdtKeyspace,
    args: &'a DelArgs,
    /// The only field to remove, or empty.
    field: Bytes,
    /// Whether the type has no remove, so that keys are erased.
    erases: bool,
}

impl<'a> Deletion<'a> {
    pub fn new(keyspace: &'a CrdtKeyspace, args: &'a DelArgs) -> Result<Self> {
        let erases = keyspace.kind.is_counter() || keyspace.kind == CrdtType::GrowSet;
        let has_context = args.crdt.context.is_some();
        if erases && (has_context || args.field.is_some() || args.crdt.update.copies.is_some()) {
            return Err(Failure::usage(format!(
                "del erases a key of the type {} through the Raft log, so --context, --copies and \
                 --field do not apply",
                keyspace.kind.name()
            )));
        }
        if has_context && args.keys.len() != 1 {
            return Err(Failure::usage("--context belongs to a single key"));
        }
        let field = args.encodings.member(args.field.as_ref()).map_err(Failure::usage)?;
        Ok(Deletion { keyspace, args, field, erases })
    }

    pub async fn run(&self, context: &mut Context) -> Result<Exit> {
        let (args, mut removed) = (self.args, 0);
        let exit = match &args.prefix {
            Some(prefix) => {
                let prefix = decode(args.encodings.key_encoding, prefix)?;
                self.delete_prefix(context, prefix, &mut removed).await?
            }
            None => {
                let keys = args.encodings.keys(&args.keys).map_err(Failure::usage)?;
                self.delete_all(context, keys, &mut removed).await?
            }
        };
        print_count(context, removed)?;
        Ok(exit)
    }

    pub async fn explain(&self, key: &Bytes) -> quorate_client::Result<ExplainResponse> {
        match self.erases {
            true => self.keyspace.handle.erase(key.clone()).explain().await,
            false => self.blind_removal(key).explain().await,
        }
    }

    async fn delete_prefix(
        &self,
        context: &mut Context,
        prefix: Bytes,
        removed: &mut u64,
    ) -> Result<Exit> {
        let list = self.keyspace.handle.list().prefix(prefix.clone());
        let (mut pages, mut count) = (list.clone().pages(), 0);
        while let Some(page) = context.wait_for("the number of keys", pages.next()).await? {
            count += page.values.len() as u64;
        }
        if !confirm_prefix(context, REMOVE, &prefix, count, self.args.yes, &self.args.encodings)
            .await?
        {
            return Ok(Exit::No);
        }
        let (mut pages, mut exit) = (list.pages(), Exit::Done);
        loop {
            let page = context.wait_for("the next keys", pages.next()).await.map_err(Failure::from);
            let page = page.map_err(|it| Failure { exit: exit.and(it.exit), ..it })?;
            let Some(page) = page else { return Ok(exit) };
            let keys = page.values.into_iter().map(|value| value.key).collect();
            exit = exit.and(self.delete_all(context, keys, removed).await?);
        }
    }

    async fn delete_all(
        &self,
        context: &mut Context,
        keys: Vec<Bytes>,
        removed: &mut u64,
    ) -> Result<Exit> {
        let _in_flight = context.interrupt.write_in_flight();
        let results = stream::iter(keys).map(|key| async { (self.delete(&key).await, key) });
        let (mut results, mut exit) = (results.buffered(CONCURRENCY), Exit::Done);
        while let Some((result, key)) = context.wait_for("a response", results.next()).await {
            let (found, receipt) = match result {
                Err(failure) if self.args.keys.len() != 1 => {
                    exit = exit.and(failure.exit);
                    report_item(context, &key, &failure, None);
                    continue;
                }
                result => result?,
            };
            *removed += u64::from(found);
            context.record_applied(None);
            context.report_receipts(&receipt);
            if context.output.format_or(Format::Raw) != Format::Raw {
                let object = Object::new().with_bytes("key", &key).with("applied", true);
                let object = object.with("found", found).with_receipt(receipt.as_ref());
                let key = self.args.encodings.key_encoding.field(&key);
                context.output.crdt_result(&key, if found { "OK" } else { "absent" }, object)?;
            }
        }
        Ok(exit)
    }

    /// Returns whether the replica had the key, and the last receipt.
    async fn delete(&self, key: &Bytes) -> Result<(bool, Option<Receipt>)> {
        if self.args.crdt.context.is_some() {
            return Ok((true, self.blind_removal(key).await?.receipt));
        }
        let read = self.keyspace.handle.get(key.clone()).member(self.field.clone());
        if self.erases {
            let before = read.limit(1).await?;
            let erased = self.keyspace.handle.erase(key.clone()).seen(before.seen).await?;
            return Ok((before.value.as_ref().is_some_and(is_present), erased.receipt));
        }
        let (mut pages, mut last) = (read.limit(CRDT_CHANGES_MAX as u32).pages(), (false, None));
        while let Some(page) = pages.next().await? {
            let entries = page.value.unwrap_or_default().entries;
            if entries.is_empty() {
                return Ok((last.0, last.1.or(page.receipt)));
            }
            let changes = entries.into_iter().map(|entry| removal(entry.member, entry.context));
            let update = self.keyspace.update(key, self.args.crdt.update);
            last = (true, changes.fold(update, Update::change).await?.receipt);
        }
        Ok(last)
    }

    fn blind_removal(&self, key: &Bytes) -> Update {
        let context = self.args.crdt.context.clone().unwrap_or_default();
        let update = self.keyspace.update(key, self.args.crdt.update);
        update.change(removal(self.field.clone(), context))
    }
}

fn removal(member: Bytes, context: Bytes) -> CrdtChange {
    CrdtChange { member, context, action: Some(Action::Remove(true)) }
}
