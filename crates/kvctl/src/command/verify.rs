//! `verify`: checks the replicas of each shard, following splits and merges.

use std::collections::BTreeSet;
use std::time::{Duration, Instant, UNIX_EPOCH};

use quorate_client::{AdminRequest, Error};

use super::cluster::refresh_map;
use crate::context::Context;
use crate::exit::Exit;
use crate::failure::Result;
use crate::view::group_names;
use crate::wire::{ClusterMap, ReplicaCheck, ReplicaVerdict, VerifyShardRequest};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How long replicas may take to reach a common index, or to be created after a split or merge.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);

pub async fn verify(context: &mut Context, mut pending: Vec<u64>) -> Result<Exit> {
    if pending.is_empty() {
        let map = context.wait_for("the cluster map", context.client.map()).await?;
        pending.extend(map.groups().map(|(group, _)| group));
    }
    pending.reverse();
    let (run, mut exit) = (UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos() as u64, Exit::Done);
    let (mut visited, mut map) = (BTreeSet::new(), ClusterMap::default());
    while let Some(shard) = pending.pop() {
        // Both parents of a merge lead to the same child.
        if !visited.insert(shard) {
            continue;
        }
        if let Some(checks) = check(context, &mut map, shard, run).await? {
            if checks.iter().any(|check| check.verdict() != ReplicaVerdict::Sound) {
                exit = Exit::No;
            }
            context.output.checks(shard, checks)?;
            context.output.flush()?;
        }
        let children = BTreeSet::from_iter(map.children_of(shard));
        if !children.is_empty() {
            context.remark(format!("shard {shard} was replaced by {}", group_names(&children)));
            pending.extend(children.into_iter().rev());
        }
    }
    Ok(exit)
}

/// Polls a shard until its verdicts are final, and keeps `map` up to date. Returns `None` if the
/// shard was replaced and no damage was found in it.
async fn check(
    context: &Context,
    map: &mut ClusterMap,
    shard: u64,
    run: u64,
) -> Result<Option<Vec<ReplicaCheck>>> {
    let is_replaced = |map: &ClusterMap| !map.children_of(shard).is_empty();
    let (started, mut has_retried) = (Instant::now(), false);
    let mut bad: Vec<ReplicaCheck> = Vec::new();
    loop {
        let request = VerifyShardRequest { shard, run, ..VerifyShardRequest::default() };
        let mut report = match context.client.admin(AdminRequest::VerifyShard(request)).await {
            Err(error @ Error::Invalid(_)) => {
                update(context, map, is_replaced).await;
                let found = Some(bad).filter(|bad| !bad.is_empty());
                return if is_replaced(map) { Ok(found) } else { Err(error.into()) };
            }
            report => report?,
        };
        let order: Vec<u64> = report.checks.iter().map(|check| check.node_id).collect();
        // A repair may replace a replica before the others have read their rows.
        report.checks.retain(|check| bad.iter().all(|it| it.node_id != check.node_id));
        report.checks.append(&mut bad);
        report.checks.sort_by_key(|check| order.iter().position(|node| *node == check.node_id));
        let is_bad = |it: &&ReplicaCheck| {
            matches!(it.verdict(), ReplicaVerdict::Damaged | ReplicaVerdict::Differs)
        };
        bad.extend(report.checks.iter().filter(is_bad));
        let has = |verdict| report.checks.iter().any(|check| check.verdict() == verdict);
        update(context, map, |map| map.epoch >= report.map_epoch).await;
        if is_replaced(map) {
            return Ok((!bad.is_empty()).then_some(report.checks));
        }
        // A split that finished during the request may have deleted the missing replica.
        if has(ReplicaVerdict::Silent) && !std::mem::replace(&mut has_retried, true) {
            continue;
        }
        let is_changing = map.resharding_of(shard).is_some();
        let may_settle =
            has(ReplicaVerdict::Uncompared) || has(ReplicaVerdict::Silent) && is_changing;
        let waits = may_settle && started.elapsed() < SETTLE_TIMEOUT;
        if !has(ReplicaVerdict::Reading) && !waits {
            return Ok(Some(report.checks));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn update(context: &Context, map: &mut ClusterMap, suffices: impl Fn(&ClusterMap) -> bool) {
    if !suffices(map) {
        refresh_map(context, suffices).await;
        *map = context.client.known_map().unwrap_or_default();
    }
}
