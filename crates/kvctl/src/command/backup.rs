//! `backup`: creates, checks, prunes and restores backups.

use std::cell::RefCell;
use std::path::Path;
use std::time::Duration;

use quorate_archive::{
    Archive, ChainState, Error as ArchiveError, PrunePolicy, generate_identity, misleading_location,
};
use quorate_backup::transfer::{Cluster, Error as TransferError};
use quorate_backup::{
    Backup, CreateOptions, Error, LocationId, RestoreOptions, RestoreScope, Schedule,
};
use quorate_client::escape::controls;

pub use self::args::{BackupCommand, IdentityArgs, S3Args};
use self::args::{CreateArgs, PruneArgs, RestoreArgs};
use self::progress::{Progress, rate};
use crate::cli::Format;
use crate::cli::history::NOW;
use crate::context::Context;
use crate::duration;
use crate::exit::Exit;
use crate::failure::{Failure, Result};
use crate::output::Output;
use crate::output::describe::{log_time, plural};
use crate::output::json::Object;

mod args;
mod holds;
pub(super) mod print;
pub(super) mod progress;

pub(super) const DRY_RUN: &str = "dry run: nothing was changed";

pub async fn run(context: &mut Context, command: BackupCommand) -> Result<Exit> {
    match command {
        BackupCommand::Create(args) => Box::pin(create(context, &args)).await,
        BackupCommand::List { all, location } => list(context, &location.open()?, all).await,
        BackupCommand::Verify { chain, max_age, identity, location } => {
            let archive = identity.unlock(location.open()?)?;
            verify(context, &archive, chain.as_deref(), max_age, !identity.identity.is_empty())
                .await
        }
        BackupCommand::Prune(args) => prune(context, &args).await,
        BackupCommand::Restore(args) if args.abandon => Box::pin(abandon(context, &args)).await,
        BackupCommand::Restore(args) => restore(context, &args).await,
        BackupCommand::Holds => Box::pin(holds::list(context)).await,
        BackupCommand::Release(args) => Box::pin(holds::release(context, &args)).await,
        BackupCommand::Keygen { file } => keygen(context, &file),
    }
}

pub(super) fn cluster(context: &Context) -> Cluster {
    // A copy can outlast a login.
    context.run_indefinitely();
    let cluster = Cluster::new(context.client.clone());
    match context.global.timeout {
        Some(timeout) => cluster.with_patience(timeout),
        None => cluster,
    }
}

fn keygen(context: &mut Context, file: &Path) -> Result<Exit> {
    if file == Path::new("-") {
        return Err(Failure::usage("a private key is not printed; name a file"));
    }
    let public = generate_identity(file)?;
    context.output.done(&public, Object::new().with("recipient", &*public))?;
    context.output.flush()?;
    context.explain(controls(format!(
        "wrote the private key to {}; keep a copy away from the cluster, because no restore works \
         without it",
        file.display()
    )));
    Ok(Exit::Done)
}

async fn create(context: &mut Context, args: &CreateArgs) -> Result<Exit> {
    let codec = args.codec()?;
    if args.users && codec.recipients.is_empty() {
        context.remark("without --recipient, --users stores password hashes unencrypted");
    }
    let (archive, cluster) = (args.location.open()?.with_codec(codec), cluster(context));
    if let Some(problem) = misleading_location(&args.location.location) {
        context.remark(format!("{problem}; this backup goes to the local directory ./{archive}"));
    }
    let options = CreateOptions {
        location: LocationId::new(&args.location.location, archive.endpoint()),
        selection: args.selection.resolve(context)?,
        incremental: args.incremental || args.follow,
        full_every: args.full_every,
        users: args.users,
        causal: args.causal,
        rate_limit: args.rate_limit.unwrap_or(0),
        hold: (!args.no_hold).then_some(args.hold),
    };
    context.interrupt.defer_first_signal();
    let (progress, stop) = (Progress::new(context.global.output), context.interrupt.first());
    let output = RefCell::new(Output::stdout(context.global.output.or(Some(Format::Table))));
    if !args.follow {
        let backup = quorate_backup::create(&cluster, &archive, &options, &progress, stop).await?;
        progress.end();
        print::created(&mut output.borrow_mut(), &backup)?;
        context.explain(format!(
            "backed up {}{} in {}, at {}",
            print::names(&backup.manifest).join(", "),
            if backup.manifest.has_users { ", with users and roles," } else { "" },
            duration::format_rounded(backup.took),
            rate(print::size(&backup.manifest), backup.took),
        ));
        remarks(&backup, args.hold).iter().for_each(|line| context.explain(line));
        return Ok(Exit::Done);
    }

    let previous = RefCell::new(Vec::new());
    let stored = |backup: &Backup| {
        if !backup.periodic {
            progress.end();
        }
        progress.suspend(|| {
            // The backups matter more than their log.
            let _ = print::created(&mut output.borrow_mut(), backup);
            let lines = remarks(backup, args.hold);
            let said = previous.replace(lines.clone());
            lines.iter().filter(|line| !said.contains(line)).for_each(|line| context.explain(line));
        });
    };
    let CreateArgs { interval, crdt_interval, .. } = *args;
    let schedule = Schedule { interval, crdt_interval };
    let Err(error) =
        quorate_backup::follow(&cluster, &archive, &options, schedule, &progress, &stored, stop)
            .await;
    Err(error.into())
}

/// Describes what a backup lacks, and what it leaves in the cluster.
fn remarks(backup: &Backup, ttl: Duration) -> Vec<String> {
    let omitted = print::omissions(&backup.manifest.omitted).into_iter();
    let hold = backup.hold.as_ref().map(|name| {
        format!(
            "hold {name} keeps changes for the next increment for {}, within the disk and any \
             explicit --retention-bytes; see --no-hold and kvctl backup release",
            duration::format_rounded(ttl).trim_end_matches(" 0 min").trim_end_matches(" 0 s"),
        )
    });
    let catalog = (!backup.in_catalog).then(|| {
        "the chain's catalog entry, because writing to .catalog was denied; without one, verify \
         and restore cannot notice that the chain has been deleted"
            .to_owned()
    });
    omitted.chain(catalog).map(|omission| format!("left out: {omission}")).chain(hold).collect()
}

async fn list(context: &mut Context, archive: &Archive, all: bool) -> Result<Exit> {
    let chains = archive.list().await?;
    if chains.is_empty() {
        context.explain(format!("{archive} has no backups"));
    }
    for chain in chains.iter().chain(&archive.deleted(&chains).await?) {
        for gap in chain.last.iter().flat_map(quorate_backup::gaps_within) {
            context.remark(format!("{} lacks {}: {}", chain.name, gap.name, gap.reason));
        }
        match &chain.state {
            ChainState::Damaged(error) => context.remark(controls(error.to_string())),
            ChainState::Complete if all => {
                print::backups(&mut context.output, &archive.manifests(&chain.name).await?)?;
            }
            ChainState::Complete => {
                let names = Vec::from_iter(archive.earlier_keyspaces(chain).await?).join(", ");
                if !names.is_empty() {
                    context.remark(format!(
                        "{} also has {names} at earlier times; see --all",
                        chain.name
                    ));
                }
            }
            _ => {}
        }
    }
    if !all {
        print::chains(&mut context.output, &chains)?;
    }
    Ok(Exit::Done)
}

async fn verify(
    context: &mut Context,
    archive: &Archive,
    chain: Option<&str>,
    max_age: Option<Duration>,
    decrypts: bool,
) -> Result<Exit> {
    let progress = Progress::new(context.global.output);
    let result = archive.verify(chain, &|done, total| progress.set(done, total)).await?;
    progress.end();
    let findings = result.chains.iter().flat_map(|report| &report.findings);
    let mut problems = Vec::from_iter(findings.map(|finding| controls(finding.to_string())));
    if problems.is_empty() && !result.is_ok() {
        problems.push(format!("{archive} has no complete backup"));
    }
    if let Some(age) = max_age {
        problems.extend(result.older_than(age).into_iter().map(|(name, time)| {
            format!(
                "the newest intact backup of keyspace {name} is as of {}, more than {} ago \
                 (--max-age)",
                log_time(time),
                duration::format_rounded(age),
            )
        }));
    }
    let sealed = result.chains.iter().filter(|it| it.chain.encrypted && !decrypts).count() as u64;
    let printed = print::verified(&mut context.output, &result, &problems, sealed);
    let printed = printed.and_then(|()| context.output.flush());
    if !problems.is_empty() {
        problems.iter().for_each(|problem| context.explain(problem));
        for chain in result.chains.iter().map(|report| &report.chain) {
            if let Some(shortfall) = chain.shortfall() {
                context.remark(format!("{}: {shortfall}", chain.name));
            }
        }
        let found = plural(problems.len() as u64, "problem");
        return Err(Failure::new(Exit::No, format!("found {found}")));
    }
    printed?;
    context.explain("every complete backup is intact");
    if sealed > 0 {
        let chains = plural(sealed, "encrypted chain");
        context
            .explain(format!("checked only the checksums of {chains}; --identity also decrypts"));
    }
    Ok(Exit::Done)
}

async fn prune(context: &mut Context, args: &PruneArgs) -> Result<Exit> {
    context.forbid_keyspace("omit it to prune the chains of all keyspaces")?;
    let PruneArgs { keep, older_than, grace, dry_run, .. } = *args;
    let forget = args.forget.clone();
    let policy = PrunePolicy { keep: keep.map(usize::from), older_than, grace, forget, dry_run };
    let archive = args.location.open()?;
    forget_chains(context, &archive, args).await?;
    let mut chains = archive.prune(&policy).await?;
    if !chains.iter().any(|it| it.chain.state == ChainState::Complete) {
        context.remark(format!("{archive} has no complete backup"));
    }
    // Not an error, so that a scheduled prune continues once the copy is gone.
    for name in &args.forget {
        if !chains.iter().any(|it| it.last_copy_of.contains(name)) {
            context.remark(format!("--forget {name}: no chain is kept for that keyspace"));
        }
    }
    for kept in chains.iter_mut().filter(|it| !it.removed) {
        kept.last_copy_of.retain(|name| !args.forget.contains(name));
    }
    print::pruned(&mut context.output, &chains, dry_run)?;
    context.output.flush()?;
    for kept in chains.iter().filter(|it| !it.removed && !it.last_copy_of.is_empty()) {
        let (chain, names) = (&kept.chain.name, kept.last_copy_of.join(","));
        context.explain(format!(
            "{chain} has the last copy of {names}, so deleting it also needs --forget {names}"
        ));
    }
    if keep.is_none() && older_than.is_none() {
        context.explain("complete chains are removed only with --keep or --older-than");
    }
    if dry_run {
        context.explain(DRY_RUN);
    }
    Ok(Exit::Done)
}

async fn forget_chains(context: &Context, archive: &Archive, args: &PruneArgs) -> Result<()> {
    if args.forget_chain.is_empty() {
        return Ok(());
    }
    let deleted = archive.deleted(&archive.list().await?).await?;
    for name in &args.forget_chain {
        context.remark(match deleted.iter().find(|it| it.name == name.trim_end_matches('/')) {
            None => controls(format!("--forget-chain {name}: no such chain is missing")),
            Some(_) if args.dry_run => format!("would forget the deleted chain {name}"),
            Some(chain) => {
                archive.forget(chain).await?;
                format!("forgot the deleted chain {name}")
            }
        });
    }
    Ok(())
}

async fn restore(context: &mut Context, args: &RestoreArgs) -> Result<Exit> {
    let archive = args.s3.open(args.location.as_deref().unwrap_or_default())?;
    let archive = args.identity.unlock(archive)?;
    let options = RestoreOptions {
        scope: match (args.only_users, args.users) {
            (true, _) => RestoreScope::Users,
            (_, true) => RestoreScope::All,
            _ => RestoreScope::Keyspaces,
        },
        at: args.at.filter(|time| *time != NOW),
        chain: args.chain.clone(),
        selection: args.selection.resolve(context)?,
        rename: args.rename.clone(),
        keep_leased: args.keep_leased,
        ignore_placement: args.ignore_placement,
        rate_limit: args.rate_limit.unwrap_or(0),
        dry_run: args.dry_run,
    };
    context.interrupt.defer_first_signal();
    let (progress, stop) = (Progress::new(context.global.output), context.interrupt.first());
    let result =
        quorate_backup::restore(&cluster(context), &archive, &options, &progress, stop).await?;
    progress.end();

    let mut omitted = print::omissions(&result.omitted);
    omitted.extend(print::leased_keys(&result).filter(|_| args.keep_leased.is_none()));
    print::restored(&mut context.output, &result, &omitted, args.dry_run)?;
    context.output.flush()?;
    omitted.iter().for_each(|omission| context.explain(format!("left out: {omission}")));
    result.adapted.iter().for_each(|line| context.explain(controls(line.clone())));
    result.users.iter().flat_map(print::users).for_each(|line| context.explain(controls(line)));
    let expired = result.keyspaces.iter().map(|keyspace| keyspace.expired).sum();
    if expired > 0 {
        let keys = plural(expired, "key");
        context.explain(format!("{keys} with a deadline in the past will expire at once"));
    }
    context.explain(match args.dry_run {
        true => DRY_RUN.to_owned(),
        false if args.only_users => "restored only users and roles".to_owned(),
        false => format!(
            "restored {} as of {} in {}",
            plural(result.keyspaces.len() as u64, "keyspace"),
            log_time(result.time),
            duration::format_rounded(result.took),
        ),
    });
    Ok(Exit::Done)
}

async fn abandon(context: &mut Context, args: &RestoreArgs) -> Result<Exit> {
    let selection = args.selection.resolve(context)?;
    let names = quorate_backup::abandon(&cluster(context), &selection).await?;
    print::keyspaces(&mut context.output, &names, Object::new().with("abandoned", &*names))?;
    context.output.flush()?;
    context.explain(match names.len() {
        0 => "no keyspace is being restored".to_owned(),
        count => format!("emptied and activated {}", plural(count as u64, "keyspace")),
    });
    Ok(Exit::Done)
}

impl From<ArchiveError> for Failure {
    fn from(error: ArchiveError) -> Failure {
        use ArchiveError::*;
        let exit = match error {
            Invalid(_) | NotFound(_) | NotCovered(_) => Exit::Usage,
            Conflict(_) | Store(_) => Exit::Unavailable,
            Damaged { .. } | NewerFormat { .. } | Denied(_) | Expired(_) => Exit::Refused,
        };
        Failure::new(exit, controls(error.to_string()))
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        let advise = |failure: Failure, advice| Failure {
            message: format!("{}; {advice}", failure.message),
            ..failure
        };
        let exit = match error {
            Error::Invalid(_) => Exit::Usage,
            Error::Refused(_) | Error::Fenced => Exit::Refused,
            Error::Aborted(_) => Exit::Unavailable,
            Error::Interrupted => Exit::Interrupted,
            Error::Archive(error) => return error.into(),
            Error::Cluster(error @ TransferError::Placement { .. }) => {
                return advise(error.into(), "label the nodes, or use --ignore-placement");
            }
            Error::Cluster(error) => return error.into(),
            Error::Source(error) => return super::mirror::of_source(error.into()),
            Error::Standby(error) => {
                let failure = Failure::from(error);
                return Failure { message: format!("standby: {}", failure.message), ..failure };
            }
            Error::Unfinished(error)
                if matches!(*error, Error::Archive(ArchiveError::Damaged { .. })) =>
            {
                let advice = "kvctl backup verify shows what is intact. The keyspaces refuse \
                    requests until you restore another --chain, an earlier --at or another copy, \
                    or run kvctl backup restore --abandon";
                return advise((*error).into(), advice);
            }
            Error::Unfinished(error) => {
                let advice = "the keyspaces of an unfinished restore refuse requests until you \
                    repeat the command, or run kvctl backup restore --abandon";
                return advise((*error).into(), advice);
            }
        };
        Failure::new(exit, controls(error.to_string()))
    }
}
