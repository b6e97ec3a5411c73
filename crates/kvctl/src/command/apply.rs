//! `apply`: makes keyspaces, roles and users match a file.
//!
//! The cluster checks every step in a dry run before the first one is taken. Each step is safe to
//! repeat, so the command is too.

mod file;
mod users;

use std::path::PathBuf;

use clap::Args;
use quorate_client::api::change_auth_request::Change;
use quorate_client::{AdminRequest, Client};

use self::file::Manifest;
use super::keyspace::Definition;
use crate::context::Context;
use crate::exit::Exit;
use crate::failure::{Failure, Result};
use crate::output::json::Object;
use crate::wire::{ImportAuthRequest, MapKeyspace, ShapeReport};

const NOTES: &str = "A keyspace takes the options of `keyspace create`.
A role gets exactly the listed grants, and a user the listed roles. All else that the file
omits is kept.";

/// Arguments of `apply`.
#[derive(Debug, Args)]
#[command(after_help = NOTES)]
pub struct ApplyArgs {
    /// TOML file; - reads standard input
    pub file: PathBuf,
    /// Print what would change, and change nothing
    #[arg(long)]
    dry_run: bool,
}

enum Step {
    Keyspace(Box<AdminRequest>),
    Roles(ImportAuthRequest),
    User(Change),
}

#[derive(Default)]
struct Plan {
    /// Each step with its descriptions.
    steps: Vec<(Vec<String>, Step)>,
    /// What the cluster has and the file does not.
    unlisted: Vec<String>,
    /// The keyspaces that grants name, and that neither the cluster nor the file has.
    missing_keyspaces: Vec<String>,
}

pub async fn run(context: &mut Context, args: ApplyArgs) -> Result<Exit> {
    let invalid = |why| Failure::usage(format!("{}: {why}", args.file.display()));
    let manifest = Manifest::parse(&context.input, &args.file).map_err(invalid)?;
    let (client, mut plan) = (context.client.clone(), Plan::default());
    let defined: Vec<String> = manifest.keyspaces.iter().map(|it| it.name().to_owned()).collect();
    let keyspaces = Box::pin(plan.add_keyspaces(&client, manifest.keyspaces));
    context.wait_for("the keyspaces", keyspaces).await?;
    context.wait_for("the users", plan.add_auth(&client, manifest.roles, manifest.users)).await?;
    plan.missing_keyspaces.retain(|name| !defined.contains(name));
    for name in &plan.missing_keyspaces {
        context.explain(format!(
            "a grant names the keyspace {}, which is neither in the cluster nor in the file; the \
             grant has no effect until that keyspace is created",
            name.escape_debug()
        ));
    }

    let (prefix, mut changes) = (if args.dry_run { "dry run: " } else { "" }, Vec::new());
    for (descriptions, step) in plan.steps {
        if !args.dry_run {
            context.wait_for("the change", step.take(&client)).await?;
        }
        descriptions.iter().for_each(|it| context.explain(format!("{prefix}{it}")));
        changes.extend(descriptions);
    }
    if !plan.unlisted.is_empty() {
        context.explain(format!("not in the file, and kept: {}", plan.unlisted.join(", ")));
    }
    let summary = match changes.len() {
        0 => format!("{prefix}nothing to change"),
        1 => format!("{prefix}1 change"),
        count => format!("{prefix}{count} changes"),
    };
    let fields = Object::new().with("changes", &changes[..]).with("unlisted", &plan.unlisted[..]);
    let fields = fields.with("missing_keyspaces", &plan.missing_keyspaces[..]);
    context.output.done(&summary, fields.with("dry_run", args.dry_run))?;
    Ok(Exit::Done)
}

impl Step {
    async fn take(self, client: &Client) -> quorate_client::Result<()> {
        match self {
            Self::Keyspace(request) => client.admin(*request).await.map(drop),
            Self::Roles(request) => client.import_auth(request).await.map(drop),
            Self::User(change) => client.change_auth(change).await.map(drop),
        }
    }
}

impl Plan {
    async fn add_keyspaces(&mut self, client: &Client, wanted: Vec<Definition>) -> Result<()> {
        if wanted.is_empty() {
            return Ok(());
        }
        let mut existing: Vec<MapKeyspace> =
            client.keyspaces().await?.into_iter().filter_map(|it| it.keyspace).collect();
        for definition in wanted {
            let found = existing.extract_if(.., |it| it.name == definition.name()).next();
            let request = |dry_run| definition.request(found.as_ref(), dry_run);
            let (Some(check), Some(change)) = (request(true)?, request(false)?) else { continue };
            let report = client.admin(check).await.map_err(|error| {
                let mut failure = Failure::from(error);
                let entry = format!("keyspaces.{}: ", definition.name().escape_debug());
                failure.message.insert_str(0, &entry);
                failure
            })?;
            if is_change(&report) {
                self.steps.push((vec![report.sentence], Step::Keyspace(Box::new(change))));
            }
        }
        let created = existing.iter().filter(|it| it.id != 0);
        self.unlisted.extend(created.map(|it| format!("keyspace {}", it.name)));
        Ok(())
    }
}

/// Returns whether the request has an effect. Nodes before 0.3.0 say so only in their text.
fn is_change(report: &ShapeReport) -> bool {
    report.changed.unwrap_or_else(|| !report.sentence.ends_with("already has these settings"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_text_of_an_older_node_decides_about_a_change() {
        for (text, changes) in
            [("keyspace a already has these settings", false), ("keyspace a is altered", true)]
        {
            let report =
                |changed| ShapeReport { sentence: text.into(), changed, ..Default::default() };
            assert_eq!(is_change(&report(None)), changes);
            assert_eq!(is_change(&report(Some(!changes))), !changes);
        }
    }
}
