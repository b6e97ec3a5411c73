//! `mirror`: replicates keyspaces to a standby, and fails over to it.

mod args;
mod print;

use std::cell::RefCell;
use std::time::Duration;

use quorate_backup::mirror::{
    Event, EventKind, Mirror, Promotable, Replace, Switchover, with_source_flags,
};
use quorate_backup::transfer::Cluster;

pub use self::args::MirrorCommand;
use self::args::SourceArgs;
use crate::cli::GlobalArgs;
use crate::context::{Context, REQUEST_TIMEOUT, TIMEOUT, client_config, new_client};
use crate::exit::Exit;
use crate::failure::{Failure, Result};
use crate::login;
use crate::output::remark;

pub async fn run(context: &mut Context, command: MirrorCommand) -> Result<Exit> {
    match command {
        MirrorCommand::Run { source, replace } => {
            let consent = |code: Option<_>| code.map_or(Replace::FirstStart, Replace::Confirmed);
            follow(context, source, &replace.map_or(Replace::Nothing, consent)).await
        }
        MirrorCommand::Status { keyspaces } => status(context, keyspaces).await,
        MirrorCommand::Switchover { source, abort } => switchover(context, source, abort).await,
        MirrorCommand::Promote { keyspaces, accept_inconsistent, skip_rebuild } => {
            promote(context, keyspaces, accept_inconsistent, skip_rebuild).await
        }
    }
}

async fn follow(context: &mut Context, args: SourceArgs, replace: &Replace) -> Result<Exit> {
    let standby = standby(context, REQUEST_TIMEOUT);
    let output = RefCell::new(&mut context.output);
    // Replication continues if its log cannot be written.
    let report = |event: Event<'_>| drop(print::event(&mut output.borrow_mut(), event));
    let mirror = mirror(&context.global, standby, args, &report)?;
    match Box::pin(quorate_backup::mirror::run(&mirror, replace)).await? {}
}

async fn status(context: &mut Context, keyspaces: Vec<String>) -> Result<Exit> {
    let (standby, keyspaces) = (standby(context, TIMEOUT), selection(&context.global, keyspaces));
    let statuses = Box::pin(quorate_backup::mirror::status(&standby, &keyspaces));
    let statuses = context.wait_for("the checkpoints", statuses).await?;
    if statuses.is_empty() {
        context.remark("this cluster has no standby keyspace");
        return Ok(Exit::No);
    }
    print::statuses(&mut context.output, &statuses)?;
    context.output.flush()?;
    for omission in print::omissions(statuses.iter().flat_map(|it| &it.omitted)) {
        context.explain(format!("not mirrored: {omission}"));
    }
    let is_ready = statuses.iter().all(|status| matches!(status.promotable, Promotable::Yes));
    Ok(if is_ready { Exit::Done } else { Exit::No })
}

async fn promote(
    context: &mut Context,
    keyspaces: Vec<String>,
    inconsistent: bool,
    skip_rebuild: bool,
) -> Result<Exit> {
    let standby = standby(context, REQUEST_TIMEOUT);
    let keyspaces = selection(&context.global, keyspaces);
    let work =
        Box::pin(quorate_backup::mirror::promote(&standby, &keyspaces, inconsistent, skip_rebuild));
    let promotions = interruptible(context, work).await.map_err(|failure| match failure.exit {
        Exit::Usage | Exit::Refused => failure,
        _ => advise(failure, "The promotion may be incomplete; repeat the command"),
    })?;
    promotions.iter().try_for_each(|it| print::promotion(&mut context.output, it, false))?;
    context.output.flush()?;
    for omission in print::omissions(promotions.iter().flat_map(|it| &it.omitted)) {
        context.explain(format!("missing or outdated, because it was not mirrored: {omission}"));
    }
    for promotion in promotions.iter().filter(|it| it.deleted_leased_keys > 0) {
        let (name, count) = (&promotion.keyspace, promotion.deleted_leased_keys);
        context
            .remark(format!("{name}: its leases have ended; deleted keys with a lease: {count}"));
    }
    context.explain(
        "The old primary was not stopped: keep clients away from it. It can return as a standby \
         with `kvctl mirror run --replace`, which discards its later writes.",
    );
    Ok(Exit::Done)
}

async fn switchover(context: &mut Context, args: SourceArgs, abort: bool) -> Result<Exit> {
    let format = context.global.output;
    let report = |event: Event<'_>| {
        if event.kind != EventKind::Following {
            remark(format, &print::event_text(event));
        }
    };
    let mirror = mirror(&context.global, standby(context, REQUEST_TIMEOUT), args, &report)?;
    let mut switchover = Switchover::new(&mirror);
    if abort {
        let keyspaces = Box::pin(switchover.abort()).await?;
        keyspaces.iter().try_for_each(|name| print::aborted(&mut context.output, name))?;
        context.output.flush()?;
        context.explain("No switchover is in progress now. Start `kvctl mirror run` again.");
        return Ok(Exit::Done);
    }
    let result = interruptible(context, Box::pin(switchover.run())).await;
    let promotions = result.map_err(|failure| advise(failure, switchover.advice()))?;
    promotions.iter().try_for_each(|it| print::promotion(&mut context.output, it, true))?;
    context.output.flush()?;
    let (old, new) = (&mirror.source_endpoints, &mirror.standby_endpoints);
    let renamed = mirror.rename.iter().flat_map(|name| [name, "--as"]);
    let words = renamed.chain(mirror.keyspaces.iter().map(String::as_str));
    let words = words.chain(mirror.users.then_some("--users"));
    let words = String::from_iter(words.flat_map(|word| [" ", word]));
    context.explain(format!(
        "The old source is now a standby. To keep it current, run this with any credentials \
         exchanged:\n  kvctl --endpoints {old} mirror run{words} --from {new}"
    ));
    Ok(Exit::Done)
}

/// Turns Ctrl-C into a failure, so that the caller can say what state it leaves.
async fn interruptible<T>(
    context: &Context,
    work: impl Future<Output = quorate_backup::Result<T>>,
) -> Result<T> {
    context.interrupt.defer_first_signal();
    tokio::select! {
        result = work => Ok(result?),
        () = context.interrupt.first() => Err(Failure::new(Exit::Interrupted, "interrupted")),
    }
}

fn advise(failure: Failure, advice: &str) -> Failure {
    Failure { message: format!("{}. {advice}", failure.message), ..failure }
}

/// Adds `--keyspace`. The environment's is ignored, because it would silently omit all others.
fn selection(global: &GlobalArgs, mut keyspaces: Vec<String>) -> Vec<String> {
    keyspaces.extend(global.keyspace.clone().filter(|_| !global.keyspace_is_inherited));
    keyspaces
}

fn standby(context: &Context, default_timeout: Duration) -> Cluster {
    context.run_indefinitely();
    let patience = context.global.timeout.unwrap_or(default_timeout);
    Cluster::new(context.client.keyspace("")).with_patience(patience)
}

fn mirror<'a>(
    global: &GlobalArgs,
    standby: Cluster,
    args: SourceArgs,
    report: &'a dyn Fn(Event<'_>),
) -> Result<Mirror<'a>> {
    let source = source(global, &args).map_err(of_source)?;
    Ok(Mirror {
        source,
        source_endpoints: args.from.join(","),
        standby,
        standby_endpoints: global.endpoints.join(","),
        keyspaces: selection(global, args.keyspaces),
        rename: args.rename,
        ignore_placement: args.ignore_placement,
        users: args.users,
        report,
    })
}

/// Creates the source's client. Its options start empty, so that it inherits no credential.
fn source(global: &GlobalArgs, args: &SourceArgs) -> Result<Cluster> {
    let mut options = global.for_other_cluster(args.from.clone());
    options.cacert.clone_from(&args.from_cacert);
    options.cert.clone_from(&args.from_cert);
    options.tls_key.clone_from(&args.from_key);
    options.crl.clone_from(&args.from_crl);
    options.server_name.clone_from(&args.from_server_name);
    options.bearer_file.clone_from(&args.from_bearer_file);
    let timeout = global.timeout.unwrap_or(REQUEST_TIMEOUT);
    let client = new_client(&options, client_config(&options)?.timeout(timeout))?;
    tokio::spawn(login::reload(options, client.clone()));
    Ok(Cluster::new(client).with_patience(timeout))
}

/// Attributes a failure to the source.
pub(super) fn of_source(failure: Failure) -> Failure {
    Failure { message: format!("source: {}", with_source_flags(&failure.message)), ..failure }
}
