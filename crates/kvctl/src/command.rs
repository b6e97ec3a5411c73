//! The list of subcommands, and dispatch to them.
//!
//! Each key-value command has one module with its arguments, execution and output. To add a
//! command, write its module and add a variant to [`Command`].

use std::io::Read as _;
use std::path::Path;

use crate::cli::Command;
use crate::context::Context;
use crate::exit::Exit;
use crate::failure::{Failure, Result};

mod auth;
mod batch;
mod bench;
mod bulk;
mod cluster;
mod dump_file;
mod kv;
mod limits;
mod load;
mod scan;
mod shape;
mod verify;

/// The maximum input for one request. It exceeds the request limit, so that the cluster reports
/// oversized requests with its own, more precise error.
const INPUT_BYTES_MAX: u64 = 16 << 20;

/// Returns the file from which a single write reads its request; `-` is standard input.
pub fn input_file(command: &Command) -> Option<&Path> {
    match command {
        Command::Put(args) if args.value.is_none() => args.file.as_deref().or(Some(Path::new("-"))),
        Command::Batch(args) => Some(&args.file),
        _ => None,
    }
}

/// Reads the file, the standard input or the passwords that a command needs for its request.
pub fn input(command: &Command) -> Result<Vec<u8>> {
    if let Command::Auth(command) = command {
        return auth::passwords(command);
    }
    let Some(file) = input_file(command) else { return Ok(Vec::new()) };
    let (input, _) = load::open(file)?;
    let mut bytes = Vec::new();
    let read = input.take(INPUT_BYTES_MAX + 1).read_to_end(&mut bytes);
    read.map_err(|error| Failure::file(file, &error))?;
    match bytes.len() as u64 > INPUT_BYTES_MAX {
        true => Err(Failure::usage(format!("the input is longer than {INPUT_BYTES_MAX} bytes"))),
        false => Ok(bytes),
    }
}

/// Runs a command.
pub async fn run(context: &mut Context, command: Command) -> Result<Exit> {
    match command {
        Command::Put(args) => kv::put(context, args).await,
        Command::Get(args) => kv::get(context, args).await,
        Command::Del(args) => kv::del(context, args).await,
        Command::Cas(args) => kv::cas(context, args).await,
        Command::Incr(args) => kv::incr(context, args).await,
        Command::Batch(_) => batch::batch(context).await,
        Command::Scan(args) => scan::scan(context, args).await,
        Command::Load(args) => bulk::load(context, args).await,
        Command::Dump(args) => bulk::dump(context, args).await,
        Command::Locate(args) => cluster::locate(context, args).await,
        Command::Status(args) => cluster::status(context, args).await,
        Command::Shards(args) => cluster::shards(context, args).await,
        Command::Nodes(args) => cluster::nodes(context, args).await,
        Command::Health => cluster::health(context).await,
        Command::Limits => limits::limits(context).await,
        Command::Version => cluster::version(context).await,
        Command::Transfer { shard, node } => cluster::transfer(context, shard, node).await,
        Command::Shape(command) => shape::run(context, command).await,
        Command::Auth(command) => auth::run(context, command).await,
        Command::Bench(args) => bench::bench(context, args).await,
        Command::Completion { shell } => completion(context, shell),
    }
}

fn completion(context: &mut Context, shell: clap_complete::Shell) -> Result<Exit> {
    use clap::CommandFactory as _;
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut crate::cli::Cli::command(), "kvctl", &mut script);
    context.output.bytes(&script)?;
    Ok(Exit::Done)
}
