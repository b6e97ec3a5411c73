//! `shard recover`.

use std::time::Duration;

use quorate_client::{AdminRequest, Error};

use super::args::RecoverArgs;
use super::{GRACE_PERIOD, ProgressReporter, list, with_obstacles};
use crate::context::Context;
use crate::exit::Exit;
use crate::failure::{Failure, Result};
use crate::output::moves::summary;
use crate::wire::{
    ClusterMap, GetStatusResponse, NodePhase, Reason, RecoverShardsRequest, ShapeReport,
};

/// How long a node that is said to be stopped gets to respond.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

pub async fn run(context: &mut Context, args: RecoverArgs, dry_run: bool) -> Result<Exit> {
    let mut request =
        RecoverShardsRequest { shards: args.shards, dry_run: true, ..Default::default() };
    for node in args.stopped_for_good {
        request.stopped_node_ids.push(context.node_id(node).await?);
    }
    let plan = send(context, request.clone()).await?;
    if plan.recoveries.is_empty() {
        context.output.recoveries(&plan, dry_run)?;
        return Ok(Exit::Done);
    }
    check_stopped(context, &request.stopped_node_ids).await?;
    if dry_run || !args.accept_loss {
        context.output.recoveries(&plan, true)?;
        let hint = "nothing was changed; to give up these writes, pass --accept-loss";
        return if dry_run { Ok(Exit::Done) } else { Err(Failure::usage(hint)) };
    }
    let report = send(context, RecoverShardsRequest { dry_run: false, ..request }).await?;
    context.output.recoveries(&report, false)?;
    context.output.flush()?;
    if !args.no_wait {
        let served = wait_until_served(context, &report).await;
        served.map_err(|why| Failure::unknown(format!("the recovery continues: {why}"), None))?;
    }
    Ok(Exit::Done)
}

async fn send(context: &Context, request: RecoverShardsRequest) -> Result<ShapeReport> {
    let call = context.client.admin(AdminRequest::RecoverShards(request));
    let response = context.wait_for("the meta group", call).await;
    if response.as_ref().err().and_then(Error::reason) == Some(Reason::NoLeader) {
        context.remark("if the meta group has lost its majority too, see `kvnode recover --help`");
    }
    Ok(response?)
}

/// A node that is cut off from its peers may still serve clients, which only a client can find out.
async fn check_stopped(context: &Context, stopped: &[u64]) -> Result<()> {
    let map = context.client.map().await?;
    let statuses = context.client.status(PROBE_TIMEOUT).await;
    let mut running = statuses.iter().filter_map(|it| match &it.status {
        Ok(status) => member_id(status, &map),
        // Only a running node gives a reason, and this one has shown no other identity.
        Err(error) => error.reason().and(it.node_id),
    });
    match running.find(|id| stopped.contains(id) && map.node(*id).is_some_and(|it| !it.is_gone())) {
        None => Ok(()),
        Some(id) => Err(Failure::new(
            Exit::Refused,
            format!(
                "n{id} still responds to clients, and could go on acknowledging writes; restore \
                 its links, or stop it and retry"
            ),
        )),
    }
}

/// Returns the id of a responder, unless its directory is empty or belongs to another cluster. A
/// member that is still opening its storage names no cluster.
fn member_id(status: &GetStatusResponse, map: &ClusterMap) -> Option<u64> {
    let is_member = match status.cluster_id.is_empty() {
        true => status.phase() != NodePhase::Forming,
        false => status.cluster_id == map.cluster_id,
    };
    is_member.then_some(status.node_id)
}

async fn wait_until_served(context: &Context, accepted: &ShapeReport) -> Result<()> {
    let mut progress = ProgressReporter::new();
    loop {
        let report = list(context, GRACE_PERIOD).await?;
        let map = context.client.map().await?;
        if map.epoch >= accepted.map_epoch && map.all_shards().all(|it| it.recovery.is_none()) {
            for id in accepted.recoveries.iter().map(|it| it.shard) {
                let new = map.children_of(id).pop().unwrap_or(id);
                context.remark(format!("shard {id} serves again, as shard {new}"));
            }
            context.remark(
                "now start each lost node with an empty directory, or run `kvctl node remove` for \
                 it; `kvctl moves --wait` then waits for the new replicas",
            );
            return Ok(());
        }
        progress.tick(context, with_obstacles(summary(&report), &report)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_responder_is_the_member_unless_it_shows_otherwise() {
        let map = ClusterMap { cluster_id: "ours".into(), ..Default::default() };
        for (cluster, phase, expected) in [
            ("ours", NodePhase::Ready, Some(3)),
            ("", NodePhase::Starting, Some(3)),
            ("", NodePhase::Forming, None),
            ("other", NodePhase::Ready, None),
        ] {
            let (cluster_id, phase) = (cluster.into(), phase.into());
            let status = GetStatusResponse { node_id: 3, cluster_id, phase, ..Default::default() };
            assert_eq!(member_id(&status, &map), expected, "{status:?}");
        }
    }
}
