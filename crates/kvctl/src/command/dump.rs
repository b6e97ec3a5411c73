//! `dump`: exports records to standard output or a file.

use std::ffi::OsString;
use std::path::PathBuf;

use bytes::Bytes;
use clap::Args;
use quorate_cli_format::records::write_record;

use self::file::DumpFile;
use super::crdt::CrdtKeyspace;
use super::crdt::read::{Listing, list_request};
use super::crdt::records::record_values;
use super::decode;
use crate::cli::RecordFormat;
use crate::cli::crdt::ReadArgs;
use crate::cli::history::SnapshotArgs;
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
A CRDT key has a record for each member, sibling or field (FIELD=VALUE). Seals are not written.")]
pub struct DumpArgs {
    /// Only keys that begin with PREFIX
    pub prefix: Option<OsString>,

    /// File format [default: from the file extension, or tsv]
    #[arg(long, value_enum, value_name = "FORMAT")]
    pub format: Option<RecordFormat>,

    /// Write to FILE, which must not exist; it appears when complete, with mode 0600
    #[arg(long, value_name = "FILE")]
    pub file: Option<PathBuf>,

    /// Also write the keys that have a lease, as keys that never expire
    #[arg(long)]
    pub include_leased: bool,

    /// Encoding of PREFIX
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
    let prefix = decode(args.key_encoding, args.prefix.as_deref().unwrap_or_default())?;
    let create = |path| DumpFile::create(path).map_err(|error| Failure::file(path, &error));
    let mut dump = Dump { format, file: args.file.as_deref().map(create).transpose()?, count: 0 };
    let receipts = match CrdtKeyspace::find(context, args.crdt.replica).await? {
        Some(keyspace) => {
            let list = list_request(&keyspace, args.crdt).prefix(prefix);
            dump.copy_crdt(context, Listing::of_entries(list, &keyspace, args.crdt)).await?
        }
        None => dump.copy_rows(context, prefix, &args).await?,
    };
    context.output.flush()?;
    if let Some(file) = dump.file {
        let path = file.path;
        file.commit().map_err(|error| Failure::file(path, &error))?;
    }
    context.report_receipts(&receipts);
    context.remark(plural(dump.count, "record"));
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
        prefix: Bytes,
        args: &DumpArgs,
    ) -> Result<Vec<Receipt>> {
        let mut scan = context.client.scan().prefix(prefix);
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
            context.remark(format!("read at cut {cut}"));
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
