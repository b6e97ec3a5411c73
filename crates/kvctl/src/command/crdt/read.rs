//! `get` and `scan` in a CRDT keyspace.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use quorate_client::crdt::{EntryPages, KeyPages, ListKeys, Read};
use quorate_client::limits::{CRDT_PAGE_DEFAULT, CRDT_PAGE_MAX};

use super::keyspace::CrdtKeyspace;
use crate::cli::Format;
use crate::cli::crdt::ReadArgs;
use crate::command::get::GetArgs;
use crate::command::report_item;
use crate::command::scan::ScanArgs;
use crate::context::Context;
use crate::encoding::escape;
use crate::exit::Exit;
use crate::failure::{Failure, Result};
use crate::output::crdt::{CrdtPage, is_present};
use crate::wire::{CrdtValue, Receipt};

/// Applies `--reads` or `--exact` to a request.
macro_rules! consulting {
    ($request:expr, $args:expr) => {
        match $args.reads {
            Some(reads) => $request.reads(reads),
            None if $args.exact => $request.exact(),
            None => $request,
        }
    };
}

pub fn get_request(keyspace: &CrdtKeyspace, args: &GetArgs, key: &Bytes) -> Result<Read> {
    let member = args.member.as_ref().or(args.field.as_ref());
    let member = args.encodings.member(member).map_err(Failure::usage)?;
    let read = keyspace.handle.get(key.clone()).member(member).limit(CRDT_PAGE_MAX as u32);
    Ok(consulting!(read, args.crdt))
}

pub async fn get(context: &mut Context, keyspace: &CrdtKeyspace, args: &GetArgs) -> Result<Exit> {
    let mut exit = Exit::Done;
    for key in args.encodings.keys(&args.keys).map_err(Failure::usage)? {
        exit = exit.and(match get_key(context, keyspace, args, &key).await {
            Err(failure) if args.keys.len() > 1 && failure.request.is_some() => {
                report_item(context, &key, &failure, None);
                failure.exit
            }
            result => result?,
        });
    }
    Ok(exit)
}

async fn get_key(
    context: &mut Context,
    keyspace: &CrdtKeyspace,
    args: &GetArgs,
    key: &Bytes,
) -> Result<Exit> {
    let (kind, member) = (keyspace.kind, args.member.as_ref().or(args.field.as_ref()));
    let is_one_entry = member.is_some() || !kind.has_members();
    let default = if args.keys.len() == 1 { Format::Raw } else { Format::Tsv };
    let is_bare = args.keys.len() == 1 && context.output.format_or(default) == Format::Raw;
    let (mut pages, mut found) = (get_request(keyspace, args, key)?.pages(), false);
    while let Some(response) = context.wait_for("a response", pages.next()).await? {
        let (value, receipt) = (&response.value.unwrap_or_default(), response.receipt.as_ref());
        context.report_receipts(receipt);
        found |= is_present(value);
        let entry = value.entries.first().filter(|_| is_one_entry).cloned().unwrap_or_default();
        context.report_context(&entry.context);
        if let count @ 2.. = entry.values.len() {
            let hex = hex::encode(&entry.context);
            context.explain(format!("{count} siblings; replace them with put --context {hex}"));
        }
        let page = CrdtPage { kind, value, receipt, encodings: args.encodings };
        match &entry.values[..] {
            [only] if is_bare => context.output.bare_value(only, &args.encodings)?,
            _ => context.output.crdt_page(&page, default)?,
        }
    }
    if !found {
        context.explain(match member {
            Some(member) => {
                format!("{} does not contain {}", escape(key), escape(member.as_encoded_bytes()))
            }
            None => format!("there is no key {}", escape(key)),
        });
    }
    Ok(if found { Exit::Done } else { Exit::No })
}

pub fn list_request(keyspace: &CrdtKeyspace, args: ReadArgs) -> ListKeys {
    consulting!(keyspace.handle.list(), args)
}

pub fn scan_request(keyspace: &CrdtKeyspace, args: &ScanArgs) -> Result<ListKeys> {
    let (start, end) = args.bounds()?;
    let page = args.limit.unwrap_or(u64::MAX).min(CRDT_PAGE_DEFAULT as u64);
    Ok(list_request(keyspace, args.crdt).start(start).end(end).limit(page as u32))
}

pub async fn scan(context: &mut Context, keyspace: &CrdtKeyspace, args: &ScanArgs) -> Result<Exit> {
    let list = scan_request(keyspace, args)?;
    let mut listing = match args.keys_only || args.count {
        true => Listing::of_keys(list),
        false => Listing::of_entries(list, keyspace, args.crdt),
    };
    listing.remaining = args.limit.unwrap_or(u64::MAX);
    let (kind, encodings, mut count) = (keyspace.kind, args.encodings, 0_u64);
    while let Some(value) = &context.wait_for("the next keys", listing.next()).await? {
        count += 1;
        if args.keys_only {
            context.output.crdt_key(&value.key, &encodings)?;
        } else if !args.count {
            let page = CrdtPage { kind, value, receipt: None, encodings };
            context.output.crdt_page(&page, Format::Tsv)?;
        }
    }
    match context.output.format_or(Format::Raw) {
        _ if !args.count => context.output.flush()?,
        Format::Json => context.output.json(&serde_json::json!({ "count": count }))?,
        _ => context.output.line(count.to_string())?,
    }
    context.report_receipts(listing.receipts.values());
    Ok(Exit::Done)
}

/// A cursor over keys. With entries, a large key comes in several parts.
pub struct Listing {
    pages: KeyPages,
    buffered: VecDeque<CrdtValue>,
    /// How to read the entries that do not fit in the listing, if they are wanted.
    reader: Option<(CrdtKeyspace, ReadArgs)>,
    /// The remaining entries of the current key.
    entries: Option<EntryPages>,
    /// How many more keys to return.
    remaining: u64,
    /// The last receipt of each shard.
    pub receipts: BTreeMap<u64, Receipt>,
}

impl Listing {
    fn of_keys(list: ListKeys) -> Listing {
        let (buffered, reader, entries, receipts) = Default::default();
        Listing { pages: list.pages(), buffered, reader, entries, remaining: u64::MAX, receipts }
    }

    pub fn of_entries(list: ListKeys, keyspace: &CrdtKeyspace, args: ReadArgs) -> Listing {
        let reader = Some((keyspace.clone(), args));
        Listing { reader, ..Listing::of_keys(list.entries(CRDT_PAGE_DEFAULT as u32)) }
    }

    pub async fn next(&mut self) -> Result<Option<CrdtValue>> {
        if let Some(entries) = &mut self.entries
            && let Some(page) = entries.next().await?
        {
            return Ok(Some(page.value.unwrap_or_default()));
        }
        while self.remaining > 0 {
            if let Some(value) = self.buffered.pop_front() {
                self.remaining -= 1;
                self.entries = self.rest_of(&value);
                return Ok(Some(value));
            }
            let Some(page) = self.pages.next().await? else { break };
            self.receipts.extend(page.receipts.into_iter().map(|it| (it.shard, it)));
            self.buffered = page.values.into();
        }
        Ok(None)
    }

    fn rest_of(&self, value: &CrdtValue) -> Option<EntryPages> {
        let (keyspace, args) = self.reader.as_ref().filter(|_| value.more)?;
        let last = value.entries.last().map(|entry| entry.member.clone()).unwrap_or_default();
        let read = keyspace.handle.get(value.key.clone()).after(last).limit(CRDT_PAGE_MAX as u32);
        Some(consulting!(read, args).pages())
    }
}
