//! `backup holds` and `backup release`.

use std::collections::BTreeSet;
use std::path::Path;

use quorate_backup::transfer::Cluster;
use quorate_client::HoldStatus;
use quorate_client::escape::controls;
use quorate_client::keyspace::is_valid_name;

use super::args::{LocationArgs, ReleaseArgs};
use super::{cluster, print};
use crate::context::Context;
use crate::exit::Exit;
use crate::failure::{Failure, Result};
use crate::output::json::Object;

pub async fn list(context: &mut Context) -> Result<Exit> {
    let holds = fetch(context, &cluster(context)).await?;
    if holds.is_empty() {
        context.explain("there are no holds");
    }
    print::holds(&mut context.output, &holds)?;
    Ok(Exit::Done)
}

pub async fn release(context: &mut Context, args: &ReleaseArgs) -> Result<Exit> {
    let cluster = cluster(context);
    let holds = fetch(context, &cluster).await?;
    let (label, selected) = select(args, &holds).await?;
    for name in BTreeSet::from_iter(selected.iter().map(|it| &it.hold.name)) {
        cluster.retry(|| context.client.release_hold(name, scope(context))).await?;
    }
    let mut names = Vec::from_iter(selected.iter().map(|it| it.keyspace.clone()));
    names.dedup();
    let json = Object::new().with("hold", &*label).with("keyspaces", &*names);
    print::keyspaces(&mut context.output, &names, json)?;
    context.output.flush()?;
    context.explain(controls(match names.is_empty() {
        true => format!(
            "found no hold for {}; `kvctl backup holds` lists them",
            args.target.location.display()
        ),
        false => format!("released the hold {label}"),
    }));
    Ok(Exit::Done)
}

/// Returns `--keyspace`. Like the other backup commands, these ignore that of the environment.
fn scope(context: &Context) -> Option<&str> {
    context.global.keyspace.as_deref().filter(|_| !context.global.keyspace_is_inherited)
}

async fn fetch(context: &Context, cluster: &Cluster) -> Result<Vec<HoldStatus>> {
    let mut holds = cluster.retry(|| context.client.holds()).await?;
    if let Some(name) = scope(context) {
        // A mistyped keyspace must not appear to have no holds.
        context.client.describe_keyspace(name).await?;
        holds.retain(|it| it.keyspace == name);
    }
    Ok(holds)
}

/// Returns the holds that the argument names, with their name or common prefix.
async fn select<'a>(
    args: &ReleaseArgs,
    holds: &'a [HoldStatus],
) -> Result<(String, Vec<&'a HoldStatus>)> {
    let given = args.target.location.to_string_lossy().into_owned();
    let named = Vec::from_iter(holds.iter().filter(|it| it.hold.name == given));
    if args.hold {
        return match is_valid_name(&given) {
            true => Ok((given, named)),
            false => Err(Failure::usage("--hold needs a name that `kvctl backup holds` lists")),
        };
    }
    let prefix = args.target.id()?.hold_prefix();
    let located = Vec::from_iter(holds.iter().filter(|it| it.hold.name.starts_with(&prefix)));
    let is_directory = Path::new(&args.target.location).is_dir();
    match (located.is_empty(), named.is_empty(), is_directory) {
        (true, false, false) => Ok((given, named)),
        (true, false, true) => Err(Failure::usage(format!(
            "{given} is both a hold and a directory; use --hold {given}, or ./{given}"
        ))),
        (true, true, true) => {
            check_not_moved(&args.target, holds).await.map(|()| (prefix, located))
        }
        _ => Ok((prefix, located)),
    }
}

/// Fails if a chain in the directory has a hold under another name, which derives from the path
/// and the machine. It is not released, because the directory may be a copy of one in use.
async fn check_not_moved(directory: &LocationArgs, holds: &[HoldStatus]) -> Result<()> {
    let Ok(archive) = directory.open() else { return Ok(()) };
    let chains = archive.list().await.unwrap_or_default();
    let cuts = Vec::from_iter(chains.iter().flat_map(|it| &it.last).map(|it| it.time));
    let mut of_backups =
        holds.iter().map(|it| &it.hold).filter(|it| it.name.starts_with("backup-"));
    let Some(hold) = of_backups.find(|it| cuts.contains(&it.time)) else { return Ok(()) };
    let message = format!(
        "these backups were taken at another path or on another machine, and their hold remains; \
         if no increment follows there, run `kvctl backup release {}`",
        hold.name
    );
    Err(Failure::refused("CHANGE_REFUSED", message))
}
