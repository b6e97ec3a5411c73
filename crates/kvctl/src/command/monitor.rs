//! `top` and `events --all`, which print what the console shows.

use std::collections::HashSet;
use std::time::Duration;

use clap::Args;

use crate::cli::{WatchArgs, shard_id};
use crate::context::Context;
use crate::exit::Exit;
use crate::failure::{Failure, Result};
use crate::view::node_names;
use crate::wire::{GetActivityRequest, GetOverviewRequest, ListEventsRequest};

/// Arguments of `top`.
#[derive(Debug, Args)]
pub struct TopArgs {
    #[command(flatten)]
    pub watch: WatchArgs,
    /// Rows of each ranking; JSON has all
    #[arg(long, value_name = "N", default_value_t = 10)]
    limit: usize,
    /// Also print the rates of this last period, of which the nodes keep 1h
    #[arg(long, value_name = "DURATION", value_parser = crate::duration::parse_positive)]
    history: Option<Duration>,
    /// Also print the round-trip times between the nodes
    #[arg(long)]
    links: bool,
    /// Also print the role and the log positions of each replica of this shard
    #[arg(long, value_parser = shard_id)]
    shard: Option<u64>,
}

pub async fn top(context: &mut Context, args: TopArgs) -> Result<Exit> {
    let Some(pause) = args.watch.watch else { return show(context, &args).await };
    loop {
        let shown = show(context, &args).await;
        outlast_outage(context, shown)?;
        tokio::time::sleep(pause).await;
    }
}

async fn show(context: &mut Context, args: &TopArgs) -> Result<Exit> {
    let overview = GetOverviewRequest {
        links: args.links,
        replicas_of: Vec::from_iter(args.shard),
        ..Default::default()
    };
    let activity = GetActivityRequest {
        history: args.history.and_then(|it| it.try_into().ok()),
        ..Default::default()
    };
    let both =
        futures::future::join(context.client.overview(overview), context.client.activity(activity));
    let (overview, activity) = context.wait_for("the nodes' activity", Box::pin(both)).await;
    let overview = overview?;
    if let Some(shard) = args.shard.filter(|_| overview.shards.is_empty()) {
        return Err(Failure::usage(format!("there is no shard {shard}; see `kvctl shards`")));
    }
    if args.watch.watch.is_some() {
        context.output.clear_screen()?;
    }
    // With authentication, only the overview works without a quorum.
    context.output.top(&overview, activity.as_ref().unwrap_or(&Default::default()), args.limit)?;
    context.output.flush()?;
    report_silent(context, &activity?.silent_node_ids);
    Ok(Exit::Done)
}

pub async fn events(context: &mut Context, watch: Option<Duration>) -> Result<Exit> {
    let mut timeline = Timeline::default();
    let Some(pause) = watch else { return timeline.print_new(context).await };
    loop {
        let printed = timeline.print_new(context).await;
        outlast_outage(context, printed)?;
        tokio::time::sleep(pause).await;
    }
}

/// What `events --all` has printed.
#[derive(Default)]
struct Timeline {
    /// The second, kind and subject of each event. The rest depends on which nodes respond.
    printed: HashSet<(u64, i32, u64, Option<String>)>,
    silent: Vec<u64>,
}

impl Timeline {
    async fn print_new(&mut self, context: &mut Context) -> Result<Exit> {
        let listed = context.client.events(ListEventsRequest::default());
        let listed = context.wait_for("the nodes' events", Box::pin(listed)).await?;
        for event in &listed.events {
            let text = (event.node_id == 0).then(|| event.description.clone());
            if self.printed.insert((event.clock_ms / 1000, event.kind, event.node_id, text)) {
                context.output.cluster_event(event)?;
            }
        }
        context.output.flush()?;
        if self.silent != listed.silent_node_ids {
            self.silent = listed.silent_node_ids;
            report_silent(context, &self.silent);
        }
        Ok(Exit::Done)
    }
}

/// Reports an unavailable cluster without ending `--watch`.
fn outlast_outage(context: &Context, result: Result<Exit>) -> Result<()> {
    match result {
        Err(failure) if failure.exit == Exit::Unavailable => context.remark(failure.to_string()),
        other => _ = other?,
    }
    Ok(())
}

fn report_silent(context: &Context, nodes: &[u64]) {
    if !nodes.is_empty() {
        context.remark(format!("incomplete: no report from {}", node_names(nodes)));
    }
}
