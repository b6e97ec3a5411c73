//! `dump`: exports records to standard output or a file.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::Args;
use quorate_client::Rows;

use self::file::DumpFile;
use super::decode;
use crate::cli::RecordFormat;
use crate::context::Context;
use crate::exit::Exit;
use crate::failure::{Failure, Result};
use crate::output::describe::plural;
use crate::records::write_record;
use crate::wire::Receipt;

mod file;

/// Arguments of `dump`.
#[derive(Debug, Args)]
#[command(after_help = "\
A dump is not a point-in-time snapshot: each page reads each shard at its own log index.
Keys that expire are written with their deadlines, which load restores.")]
pub struct DumpArgs {
    /// Only keys that begin with PREFIX
    pub prefix: Option<OsString>,

    /// File format [default: from the file extension, or tsv]
    #[arg(long, value_enum, value_name = "FORMAT")]
    pub format: Option<RecordFormat>,

    /// Write to FILE, which must not exist; it appears when complete, with mode 0600
    #[arg(long, value_name = "FILE")]
    pub file: Option<PathBuf>,

    /// Encoding of PREFIX
    #[arg(long, value_enum, value_name = "ENCODING", default_value_t)]
    pub key_encoding: crate::encoding::Encoding,
}

pub async fn run(context: &mut Context, args: DumpArgs) -> Result<Exit> {
    let by_name = args.file.as_deref().map(RecordFormat::from_path);
    let format = args.format.or(by_name).unwrap_or(RecordFormat::Tsv);
    let mut scan = context.client.scan();
    if let Some(staleness) = context.global.max_staleness {
        scan = scan.max_staleness(staleness);
    }
    if let Some(prefix) = &args.prefix {
        scan = scan.prefix(decode(args.key_encoding, prefix)?);
    }
    let mut rows = scan.rows();
    let dumped = match &args.file {
        None => {
            let dumped = copy(context, &mut rows, format, None).await;
            context.output.flush()?;
            dumped?
        }
        Some(path) => {
            let failed = |error| Failure::file(path, &error);
            let mut file = DumpFile::create(path).map_err(failed)?;
            let dumped = copy(context, &mut rows, format, Some(&mut file)).await?;
            file.commit().map_err(failed)?;
            dumped
        }
    };
    let receipts: Vec<Receipt> = rows.receipts().to_vec();
    context.report_receipts(&receipts);
    context.remark(plural(dumped, "record"));
    Ok(Exit::Done)
}

/// Writes every row to the file, or to standard output, and returns their number.
async fn copy(
    context: &mut Context,
    rows: &mut Rows,
    format: RecordFormat,
    mut file: Option<&mut DumpFile<'_>>,
) -> Result<u64> {
    let mut count = 0;
    while let Some(row) = context.wait_for("the next rows", rows.next()).await? {
        let (key, value, deadline) = (&row.key, &row.value, row.expires_at_ms);
        match &mut file {
            None => write_record(&mut context.output.writer(), format, key, value, deadline)?,
            Some(DumpFile { writer, path }) => write_record(writer, format, key, value, deadline)
                .map_err(|error| Failure::file(path, &error))?,
        }
        count += 1;
    }
    Ok(count)
}
