//! `debug bundle`: saves the state of a cluster as one JSON file, which its sender can read first.

use std::io::{self, Write};
use std::path::PathBuf;

use clap::Subcommand;
use futures::future::{join_all, join4};
use quorate_client::{Client, Error, NodeStatus};
use serde_json::{Value, json};

use super::cluster::TIMEOUT;
use super::dump::file::DumpFile;
use crate::cli::Format;
use crate::context::Context;
use crate::exit::Exit;
use crate::failure::{Failure, Result};
use crate::output::message::to_json;
use crate::wire::{
    GetActivityRequest, GetActivityResponse, GetDiagnosticsRequest, GetOverviewRequest,
    GetStatusResponse, ListEventsRequest,
};

/// The subcommands of `debug`.
#[derive(Debug, Subcommand)]
pub enum DebugCommand {
    /// Save status, events, metrics and settings, without keys, values or secrets
    Bundle {
        /// File to create
        #[arg(default_value = "quorate-debug.json")]
        file: PathBuf,
    },
}

pub async fn run(
    context: &mut Context,
    DebugCommand::Bundle { file }: DebugCommand,
) -> Result<Exit> {
    let failed = |error: io::Error| Failure::file(&file, &error);
    let mut output = DumpFile::create(&file).map_err(failed)?;
    let (bundle, missing) =
        context.wait_for("the nodes' reports", Box::pin(collect(&context.client))).await?;
    writeln!(output.writer, "{bundle:#}").and_then(|()| output.commit()).map_err(failed)?;
    missing.iter().for_each(|it| {
        context.remark(format!("missing: {}", quorate_client::escape::controls(it)));
    });
    let file = file.display().to_string();
    match context.output.format_or(Format::Raw) {
        Format::Json => context.output.json(&json!({ "file": file, "missing": missing }))?,
        _ => context.output.line(file)?,
    }
    Ok(Exit::Done)
}

/// Returns the bundle, and the parts that it lacks. Fails only if no node gives its status.
async fn collect(client: &Client) -> Result<(Value, Vec<String>)> {
    let statuses = client.status(TIMEOUT).await;
    if let Some(NodeStatus { status: Err(error), .. }) =
        statuses.iter().min_by_key(|it| it.status.is_err())
    {
        return Err(error.clone().into());
    }
    let diagnostics = statuses.iter().map(|node| async {
        let node_id = node.status.as_ref().map_err(Error::clone)?.node_id;
        let it =
            client.diagnostics(GetDiagnosticsRequest { node_id, ..Default::default() }).await?;
        Ok(json!({ "settings": it.settings, "metrics": Vec::from_iter(it.metrics.lines()) }))
    });
    let history = std::time::Duration::from_hours(1).try_into().ok();
    let (overview, events, activity, diagnostics) = join4(
        client.overview(GetOverviewRequest { shards: true, ..Default::default() }),
        client.events(ListEventsRequest::default()),
        client.activity(GetActivityRequest { history, ..Default::default() }),
        join_all(diagnostics),
    )
    .await;

    let mut missing = Vec::new();
    let mut part = |name: &str, result: Result<Value, Error>| {
        result
            .inspect_err(|error| missing.push(format!("{name}: {}", error.detail().message)))
            .unwrap_or_default()
    };
    let nodes = statuses.into_iter().zip(diagnostics).map(
        |(NodeStatus { address, status, .. }, diagnostics)| {
            let status = part(&format!("the status of {address}"), status.map(without_digests));
            let diagnostics = part(&format!("the settings and metrics of {address}"), diagnostics);
            json!({ "address": address, "status": status, "diagnostics": diagnostics })
        },
    );
    let nodes = Value::from_iter(nodes);
    let bundle = json!({
        "kvctl": env!("CARGO_PKG_VERSION"),
        "overview": part("the overview", overview.map(|it| to_json("GetOverviewResponse", &it))),
        "events": part("the events", events.map(|it| to_json("ListEventsResponse", &it))),
        "activity": part("the activity", activity.map(without_keys)),
        "missing": missing,
        "nodes": nodes,
    });
    Ok((bundle, missing))
}

/// The digest of a small shard would confirm a guess of its content.
fn without_digests(mut status: GetStatusResponse) -> Value {
    status.replicas.iter_mut().for_each(|it| (it.digest, it.marks) = Default::default());
    to_json("GetStatusResponse", &status)
}

fn without_keys(mut activity: GetActivityResponse) -> Value {
    (activity.hot_keys, activity.locks) = Default::default();
    (activity.users, activity.addresses, activity.prefixes) = Default::default();
    for slow in &mut activity.slow_requests {
        // Clients choose these, and may put a key there.
        slow.request_id.clear();
        slow.trace_id.clear();
        slow.user.clear();
    }
    to_json("GetActivityResponse", &activity)
}
