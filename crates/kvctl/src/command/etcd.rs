//! `etcd`: imports a snapshot of etcd.

use std::path::PathBuf;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use quorate_backup::etcd::{self, ImportOptions};

use super::backup::progress::Progress;
use super::backup::{DRY_RUN, cluster, print};
use crate::context::Context;
use crate::exit::Exit;
use crate::failure::Result;

const IMPORT_NOTES: &str = "\
The whole file is checked first. Keys keep their revisions, versions and leases; users and roles are
left out. Repeat an import that was interrupted.

Examples:
  etcdctl --endpoints old:2379 snapshot save old.db
  kvctl etcd import old.db --as k8s";

#[derive(Debug, Subcommand)]
pub enum EtcdCommand {
    /// Create an etcd keyspace from a file of `etcdctl snapshot save`
    #[command(after_help = IMPORT_NOTES)]
    Import(ImportArgs),
}

#[derive(Debug, Args)]
pub struct ImportArgs {
    /// Snapshot of etcd 3.4 or later, plain or gzipped
    file: PathBuf,
    /// Keyspace to create, or an empty one that was created with --etcd
    #[arg(long = "as", value_name = "KEYSPACE", value_parser = NonEmptyStringValueParser::new())]
    name: String,
    /// Skip this many revisions, if clients have seen later ones than the snapshot has
    #[arg(long, value_name = "N", default_value_t = 0)]
    bump_revision: u64,
    /// Accept a snapshot below the revisions that a keyspace of this name has had
    #[arg(long)]
    allow_older: bool,
    /// Leave out the keys that are too long, or whose values are
    #[arg(long)]
    skip_oversized: bool,
    /// Accept a file without a checksum, such as a stopped member's snap/db
    #[arg(long)]
    skip_hash_check: bool,
    /// Check the file and the cluster, but change nothing
    #[arg(long)]
    dry_run: bool,
}

pub async fn run(context: &mut Context, EtcdCommand::Import(args): EtcdCommand) -> Result<Exit> {
    let options = ImportOptions {
        file: args.file,
        keyspace: args.name,
        skip_hash_check: args.skip_hash_check,
        skip_oversized: args.skip_oversized,
        allow_older: args.allow_older,
        bump_revision: args.bump_revision,
        dry_run: args.dry_run,
    };
    context.interrupt.defer_first_signal();
    let (progress, stop) = (Progress::new(context.global.output), context.interrupt.first());
    let contents = etcd::import(&cluster(context), &options, &progress, stop).await?;
    progress.end();
    print::imported(&mut context.output, &options, &contents)?;
    context.output.flush()?;
    context.explain(match options.dry_run {
        true => DRY_RUN.to_owned(),
        false => {
            format!("imported; nodes serve it with --etcd-listen IP:PORT={}", options.keyspace)
        }
    });
    Ok(Exit::Done)
}
