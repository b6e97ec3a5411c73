//! Decides when a node that has started can stand in for the next one that stops.
//!
//! For the caught-up probe, the result is final. The probe that also covers serving starts over
//! after the node was cut off, and skips groups without a majority unless a rollout waits for it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use quorate_datadir::MAP_RECORD;
use quorate_placement::awaited_groups;
use quorate_process::exit_on_storage_error;
use quorate_proto::map::voters;
use quorate_raft::{GroupId, NodeId};
use quorate_router::node_context::NodeContext;
use quorate_router::read;
use quorate_service::health::Health;
use quorate_storage::{NodeRecords, StorageError};
use quorate_transport::{PeerView, Transport};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The interval grows to this, because each check may ask the meta group.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(2);
/// The most groups that are asked for their commit index at once.
const CONCURRENCY: usize = 64;

/// The node record that is 1 from a join until the node has first caught up, and then 0.
const JOINING_RECORD: &str = "joining";
/// The node record with the `--rollout-id` under which the node last caught up.
const ROLLOUT_RECORD: &str = "rollout";

/// Records a join, which must precede storing the first map. Only a joining node waits for new
/// copies: otherwise a restart of all nodes during a long repair would leave none in service.
pub fn record_join(records: &NodeRecords, joined_epoch: u64) -> Result<(), StorageError> {
    if joined_epoch != 0 && matches!(records.get(MAP_RECORD), Ok(None)) {
        records.put(JOINING_RECORD, &[1])?;
    }
    Ok(())
}

/// Why the node has not caught up.
struct Lack {
    why: String,
    /// Whether it waits only for groups that have lost their majority.
    is_only_majorities: bool,
}

impl From<String> for Lack {
    fn from(why: String) -> Self {
        Self { why, is_only_majorities: false }
    }
}

/// Reports what the node lacks to `health`, until the node stops.
pub async fn run(
    node_ctx: Arc<NodeContext>,
    transport: Transport,
    health: Health,
    records: Arc<NodeRecords>,
    joined_epoch: u64,
) {
    let mut is_joining = matches!(records.get(JOINING_RECORD), Ok(Some(mark)) if mark == [1]);
    let rollout = node_ctx.config.rollout_id.as_bytes();
    let mut is_rolling_out =
        !records.get(ROLLOUT_RECORD).is_ok_and(|it| it.unwrap_or_default() == rollout);
    let (mut started, mut current) = (Instant::now(), BTreeSet::new());
    let (mut reach, mut has_caught_up) = (health.watch_reach(), false);
    loop {
        sleep((started.elapsed() / 10).clamp(CHECK_INTERVAL, CHECK_INTERVAL_MAX)).await;
        if health.check_ready().is_err() {
            continue;
        }
        let reached = reach.borrow().clone();
        // The node may have gained groups while it was down. Without the meta group it has not.
        node_ctx.map_sync.sync(&node_ctx, started).await;
        let mut result = check_rebuilt(&node_ctx);
        if is_joining {
            result = result.and_then(|()| check_copied(&node_ctx, joined_epoch));
        }
        let result = match result {
            Ok(()) => check(&node_ctx, &transport, &mut current).await,
            Err(why) => Err(why.into()),
        };
        // The next node that a rollout stops could cost further groups their majority.
        let is_excused = !is_rolling_out && result.as_ref().is_err_and(|it| it.is_only_majorities);
        let result = result.map_err(|it| it.why);
        if result.is_ok() && std::mem::take(&mut is_rolling_out) {
            store(records.clone(), ROLLOUT_RECORD, rollout.to_vec()).await;
        }
        health.set_current(reached.clone().and(if is_excused { Ok(()) } else { result.clone() }));
        if !has_caught_up {
            health.set_caught_up(result.clone());
        }
        if result.is_ok() && !std::mem::replace(&mut has_caught_up, true) {
            tracing::info!("node: caught up");
            if std::mem::take(&mut is_joining) {
                store(records.clone(), JOINING_RECORD, vec![0]).await;
            }
        }
        if reached.is_err() {
            current.clear();
        } else if result.is_ok() {
            // `health` keeps the sender.
            let _ = reach.wait_for(Result::is_err).await;
            health.set_current(Err("catching up after it was cut off".to_owned()));
            (started, current) = (Instant::now(), BTreeSet::new());
        }
    }
}

async fn store(records: Arc<NodeRecords>, name: &'static str, value: Vec<u8>) {
    if let Ok(Err(error)) = spawn_blocking(move || records.put(name, &value)).await {
        exit_on_storage_error(&error);
    }
}

/// `current` has the groups that have already been found current.
async fn check(
    node_ctx: &NodeContext,
    transport: &Transport,
    current: &mut BTreeSet<u64>,
) -> Result<(), Lack> {
    let groups =
        voting_groups(node_ctx).ok_or_else(|| "the cluster map is not known yet".to_owned())?;
    let others = groups.values().flatten().filter(|node| !node_ctx.members.is_down(**node));
    check_links(&others.copied().collect(), &transport.peers())?;

    let unknown: Vec<u64> = groups.keys().copied().filter(|it| !current.contains(it)).collect();
    let ask = |group: u64| async move { is_current(node_ctx, group).await.then_some(group) };
    let found: Vec<_> =
        stream::iter(unknown).map(ask).buffer_unordered(CONCURRENCY).collect().await;
    current.extend(found.into_iter().flatten());

    let lacks_majority = |voters: &[NodeId]| {
        voters.iter().filter(|it| node_ctx.members.is_down(**it)).count() * 2 >= voters.len()
    };
    let behind = groups.iter().filter(|(group, _)| !current.contains(group));
    let behind: Vec<_> = behind.map(|(group, voters)| (lacks_majority(voters), *group)).collect();
    // Groups that have a majority sort first.
    let Some(&(is_only_majorities, first)) = behind.iter().min() else { return Ok(()) };
    let name = if first == 0 { "the meta group".to_owned() } else { format!("shard {first}") };
    let cause = match node_ctx.engine.shards().get(GroupId(first)) {
        Some(shard) if shard.has_damage() => "has a damaged replica here",
        Some(shard) if shard.leadership().leader.is_none() => "has no known leader",
        Some(_) => "is behind its leader",
        None => "has no open replica here",
    };
    let note = if is_only_majorities { ", and too many of its voters are down" } else { "" };
    let (behind, all) = (behind.len(), groups.len());
    let why = format!("{behind} of {all} groups are not current; {name} {cause}{note}");
    Err(Lack { why, is_only_majorities })
}

/// Returns the groups in which this node votes, with all their voters.
fn voting_groups(node_ctx: &NodeContext) -> Option<BTreeMap<u64, Vec<NodeId>>> {
    let map = node_ctx.map.get()?;
    let shards = map.assigned_to(node_ctx.node).map(|shard| (shard.id, &shard.replicas));
    let all = shards.chain([(0, &map.proto().meta_replicas)]);
    let all = all.map(|(id, all)| (id, Vec::from_iter(voters(all).map(|it| NodeId(it.node_id)))));
    Some(all.filter(|(_, voters)| voters.contains(&node_ctx.node)).collect())
}

/// The groups of a replaced node lack a voter until its replicas are rebuilt.
fn check_rebuilt(node_ctx: &NodeContext) -> Result<(), String> {
    let map = node_ctx.map.get();
    let replicas = map.iter().flat_map(|map| map.proto().groups()).flat_map(|(_, all)| all);
    match replicas.filter(|it| it.node_id == node_ctx.node.0 && it.is_lost()).count() {
        0 => Ok(()),
        lost => Err(format!("replicas that are not rebuilt yet: {lost}; see `kvctl moves`")),
    }
}

/// A group below its replica count may depend on the node that stops next.
fn check_copied(node_ctx: &NodeContext, joined_epoch: u64) -> Result<(), String> {
    let map = node_ctx.map.get().filter(|map| map.epoch() >= joined_epoch);
    let map = map.ok_or("the cluster map is not known yet")?;
    let is_up = |node| !node_ctx.members.is_down(NodeId(node));
    match awaited_groups(map.proto(), node_ctx.node.0, is_up).len() {
        0 => Ok(()),
        short => Err(format!("groups that still wait for copies: {short}; see `kvctl moves`")),
    }
}

/// A link to the leader is not enough, because the leader may be the next to stop.
fn check_links(needed: &BTreeSet<NodeId>, peers: &[PeerView]) -> Result<(), String> {
    for peer in peers.iter().filter(|peer| needed.contains(&peer.node)) {
        let node = peer.node.0;
        if !peer.connected {
            return Err(format!("this node cannot reach n{node}: {}", peer.detail));
        } else if !peer.has_connected_here {
            return Err(format!("n{node} has not connected to this node's --advertise address"));
        }
    }
    Ok(())
}

/// A replica that takes longer than an election to apply what is committed is still behind.
async fn is_current(node_ctx: &NodeContext, group: u64) -> bool {
    let shard = node_ctx.engine.shards().get(GroupId(group));
    let Some(shard) = shard.filter(|it| it.leadership().leader.is_some()) else { return false };
    timeout(node_ctx.config.election_max, read::catch_up(node_ctx, &shard)).await == Ok(Ok(()))
}
