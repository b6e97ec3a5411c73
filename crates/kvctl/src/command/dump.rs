//! `dump`: exports records to standard output or a file.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use clap::Args;
use quorate_cli_format::records::write_record;

use self::file::DumpFile;
use super::crdt::CrdtKeyspace;
use super::crdt::read::{Listing, list_request};
use super::crdt::records::record_values;
use super::decode;
use crate::cli::crdt::ReadArgs;
use crate::cli::history::SnapshotArgs;
use crate::cli::range::RangeArgs;
use crate::cli::{Format, RecordFormat};
use crate::context::Context;
use crate::exit::Exit;
use crate::failure::{Failure, Result};
use crate::output::describe::plural;
use crate::wire::Receipt;

pub(super) mod file;

/// Arguments of `dump`.
#[derive(Debug, Args)]
#[command(after_help = "\
Without --snapshot or --at, each page reads each shard at its own log index.
Keys that expire are written with their deadlines, which load restores.
Keys with a lease, such as locks, are left out with a notice, because load cannot restore leases.
A CRDT key has a record for each member, sibling or field (FIELD=VALUE). Seals are not written.
With --file, the dump is written to .kvctl-dump-*.partial beside FILE, synced and renamed. An error,
SIGINT or SIGTERM removes that temporary file; other signals leave it.")]
pub struct DumpArgs {
    #[command(flatten)]
    pub range: RangeArgs,

    /// File format [default: from the file extension, or tsv]
    #[arg(long, value_enum, value_name = "FORMAT")]
    pub format: Option<RecordFormat>,

    /// Write to FILE, which must not exist; it appears when complete, with mode 0600
    #[arg(long, value_name = "FILE")]
    pub file: Option<PathBuf>,

    /// Also write the keys that have a lease, as keys that never expire
    #[arg(long)]
    pub include_leased: bool,

    /// Encoding of PREFIX and the bounds
    #[arg(long, value_enum, value_name = "ENCODING", default_value_t)]
    pub key_encoding: crate::encoding::Encoding,

    #[command(flatten)]
    pub snapshot: SnapshotArgs,

    #[command(flatten)]
    pub crdt: ReadArgs,
}

pub async fn run(context: &mut Context, args: DumpArgs) -> Result<Exit> {
    let by_name = args.file.as_deref().map(RecordFormat::from_path);
    let format = args.format.or(by_name).unwrap_or(RecordFormat::Tsv);
    if args.format.is_none()
        && format != RecordFormat::Jsonl
        && context.global.output == Some(Format::Json)
    {
        context.remark("-o json does not apply to the records of a dump; use --format jsonl");
    } else if matches!(context.global.output, Some(Format::Raw | Format::Table)) {
        context.remark("-o does not apply to the records of a dump; use --format, or kvctl scan");
    }
    let key = |key: Option<&OsStr>| decode(args.key_encoding, key.unwrap_or_default());
    let prefix = key(args.range.prefix())?;
    let (start, end) = (key(args.range.start.as_deref())?, key(args.range.end.as_deref())?);
    let create = |path| DumpFile::create(path).map_err(|error| Failure::file(path, &error));
    let mut dump = Dump { format, file: args.file.as_deref().map(create).transpose()?, count: 0 };
    let receipts = match CrdtKeyspace::find(context, args.crdt.replica).await? {
        Some(keyspace) => {
            let list = list_request(&keyspace, args.crdt);
            let list =
                if prefix.is_empty() { list.start(start).end(end) } else { list.prefix(prefix) };
            dump.copy_crdt(context, Listing::of_entries(list, &keyspace, args.crdt)).await?
        }
        None => dump.copy_rows(context, [prefix, start, end], &args).await?,
    };
    context.output.flush()?;
    if let Some(file) = dump.file {
        let path = file.path;
        file.commit().map_err(|error| Failure::file(path, &error))?;
    }
    context.report_receipts(&receipts);
    context.remark(plural(dump.count, "record"));
    if let Some(name) = args.range.bare_prefix.as_deref().map(Path::new)
        && dump.count == 0
        && args.file.is_none()
        && (name.extension().is_some() || name.is_absolute() || name.starts_with("."))
    {
        let name = name.display();
        context
            .remark(format!("{name} was read as a key prefix; to write a file, use --file {name}"));
    }
    Ok(Exit::Done)
}

/// Writes records to a file or to standard output, and counts them.
struct Dump<'a> {
    format: RecordFormat,
    file: Option<DumpFile<'a>>,
    count: u64,
}

impl Dump<'_> {
    async fn copy_rows(
        &mut self,
        context: &mut Context,
        [prefix, start, end]: [Bytes; 3],
        args: &DumpArgs,
    ) -> Result<Vec<Receipt>> {
        let mut scan = context.client.scan().prefix(prefix).start(start).end(end);
        if let Some(staleness) = context.global.max_staleness {
            scan = scan.max_staleness(staleness);
        }
        if let Some(time) = args.snapshot.time() {
            scan = scan.at(time).history_mark(args.snapshot.mark());
        }
        let (mut rows, mut leased) = (scan.rows(), 0);
        while let Some(row) = context.wait_for("the next rows", rows.next()).await? {
            if row.lease_id != 0 && !args.include_leased {
                leased += 1;
                continue;
            }
            self.write(context, &row.key, &row.value, row.expires_at_ms)?;
        }
        if leased > 0 {
            let keys = plural(leased, "key");
            context.remark(format!("left out {keys} with a lease; see --include-leased"));
        }
        if let Some(cut) = rows.cut() {
            context.report_cut("read at cut", cut);
        }
        Ok(rows.receipts().to_vec())
    }

    async fn copy_crdt(
        &mut self,
        context: &mut Context,
        mut keys: Listing,
    ) -> Result<Vec<Receipt>> {
        while let Some(part) = context.wait_for("the next keys", keys.next()).await? {
            record_values(&part).try_for_each(|value| self.write(context, &part.key, &value, 0))?;
        }
        Ok(keys.receipts.into_values().collect())
    }

    fn write(
        &mut self,
        context: &mut Context,
        key: &[u8],
        value: &[u8],
        deadline: u64,
    ) -> Result<()> {
        let format = self.format;
        match &mut self.file {
            None => write_record(&mut context.output.writer(), format, key, value, deadline)?,
            Some(DumpFile { writer, path, .. }) => {
                write_record(writer, format, key, value, deadline)
                    .map_err(|error| Failure::file(path, &error))?;
            }
        }
        self.count += 1;
        Ok(())
    }
}
