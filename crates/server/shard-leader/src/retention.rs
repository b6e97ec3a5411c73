//! Makes the shards that this node leads follow their keyspace's mode and recording, and trims
//! their change history.
//!
//! Ordinary writes wake nobody, so a shard is polled while it has any history. A poll reads only
//! memory, and lets the shard stay quiescent.

mod policy;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use quorate_proto::raft::v1::{HistorySettings, ModeSettings, Tick, TrimHistory};
use quorate_proto::v1::{MapShard, Partitioner};
use quorate_proto::version::SUCCESSION_LEVEL;
use quorate_raft::GroupId;
use quorate_router::cut::{resume_margin, retention_of};
use quorate_state_machine::{LogTime, command};
use quorate_storage::DiskLevel;
use quorate_txn::Replica;
use tokio::task::JoinSet;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval, sleep};

use crate::environment::DataContext;
use crate::replica::{LocalReplica, is_led};
use policy::{Limits, Retained, Trim, Window};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The pause between the Ticks of a shrinking backlog while checkpoints are behind.
const THROTTLED_PAUSE: Duration = Duration::from_millis(500);

/// The sweeper's state for the change history.
pub(crate) struct Retention {
    ctx: Arc<DataContext>,
    /// The shards to examine at the next poll.
    polled: BTreeSet<GroupId>,
    polls: Interval,
    /// The shards with a pass in `tasks`.
    passes: BTreeSet<GroupId>,
    tasks: JoinSet<GroupId>,
}

impl Retention {
    pub fn new(ctx: Arc<DataContext>) -> Self {
        let mut polls = interval(POLL_INTERVAL);
        polls.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (polled, passes, tasks) = Default::default();
        Self { ctx, polled, polls, passes, tasks }
    }

    /// Starts a pass if the shard needs one.
    pub fn examine(&mut self, group: GroupId) {
        let replica = led_replica(&self.ctx, group).filter(|_| !self.passes.contains(&group));
        let Some(replica) = replica else { return };
        if next_step(&replica).is_some() {
            let ctx = self.ctx.clone();
            self.passes.insert(group);
            self.tasks.spawn(async move {
                run_pass(&ctx, group).await;
                group
            });
        } else if replica.watermark().history.oldest.is_some() {
            self.polled.insert(group);
        }
    }

    /// Handles the next poll or finished pass. Cancel-safe.
    pub async fn advance(&mut self) {
        tokio::select! {
            Some(Ok(group)) = self.tasks.join_next() => {
                self.passes.remove(&group);
                self.polled.insert(group);
            }
            _ = self.polls.tick(), if !self.polled.is_empty() => {
                std::mem::take(&mut self.polled).into_iter().for_each(|group| self.examine(group));
            }
            else => std::future::pending().await,
        }
    }
}

fn led_replica(ctx: &DataContext, group: GroupId) -> Option<LocalReplica> {
    LocalReplica::find(&ctx.node_ctx, group.0).filter(|replica| is_led(&replica.shard))
}

enum Step {
    Configure(Tick),
    Trim(Trim),
}

fn next_step(replica: &LocalReplica) -> Option<Step> {
    let (map, watermark) = (replica.node_ctx.map.get()?, replica.watermark());
    let keyspace = map.proto().keyspace(replica.shard.span.keyspace())?;
    let settings = keyspace.settings();
    let (history, retention) = (watermark.history, retention_of(keyspace).ok());
    if map.epoch() < history.map_epoch {
        // An earlier leader had a newer map, whose settings this one must not undo.
        replica.node_ctx.map.observe_epoch(history.map_epoch);
        return None;
    }
    // Otherwise an etcd keyspace that is created by a restore could claim to have no past.
    let is_new = keyspace.etcd && history.map_epoch == 0;
    let recording = (is_new || history.recording != retention.is_some()).then(|| HistorySettings {
        recording: retention.is_some(),
        map_epoch: map.epoch(),
        // A newly listed value gets a shard, which must not end watches or earlier snapshots.
        backdate: keyspace.partitioner() == Partitioner::List
            && map.shard(replica.shard.group).is_some_and(MapShard::is_creating),
        etcd: keyspace.etcd,
        has_predecessor: map.cluster_version() >= SUCCESSION_LEVEL
            && keyspace.min_revision > 0
            && map.proto().shards_in(keyspace.id).iter().all(MapShard::is_creating),
    });
    let mode = (watermark.mode.epoch < keyspace.mode_epoch)
        .then_some(ModeSettings { mode: keyspace.mode, mode_epoch: keyspace.mode_epoch });
    if recording.is_some() || mode.is_some() {
        // In one entry, so that the first write after a restore is recorded.
        return Some(Step::Configure(Tick { settings: recording, mode, ..Tick::default() }));
    }
    let retained = Retained {
        oldest: history.oldest?,
        readable_after: history.recording.then_some(history.compacted),
        resolved: watermark.resolved_time(b"", b""),
        bytes: history_bytes(replica),
    };
    let has_room = replica.node_ctx.disk.level() == DiskLevel::Ok;
    let bytes = if has_room { settings.history_bytes_max() } else { 0 };
    let held_after = keyspace.held_after().map(LogTime);
    let released = history.revisions.unwrap_or_default().released;
    // The one shard of an etcd keyspace is never merged.
    let margin = retention.filter(|_| !keyspace.etcd).map(resume_margin);
    let age = retention.unwrap_or_default() + margin.unwrap_or_default();
    let limits = Limits { age, released, held_after, bytes };
    // No change is old by this node's clock alone.
    let now_ms = replica.expiry_clocks().map_or(0, |clocks| clocks.fire_ms);
    limits.trim(&retained, now_ms).map(Step::Trim)
}

fn history_bytes(replica: &LocalReplica) -> u64 {
    replica.shard.reader.status().counts.history_bytes
}

/// Works on a shard until nothing is due or a step has no effect.
async fn run_pass(ctx: &DataContext, group: GroupId) -> Option<()> {
    let mut window = Window::default();
    loop {
        let replica = led_replica(ctx, group)?;
        let state = || {
            let now = replica.watermark();
            (now.history, now.mode.epoch, history_bytes(&replica))
        };
        let before = state();
        match next_step(&replica)? {
            Step::Configure(tick) => propose(&replica, tick, 1).await?,
            Step::Trim(trim) => run_trim(ctx, &replica, trim, &mut window).await?,
        }
        if state() == before {
            return None;
        }
    }
}

async fn run_trim(
    ctx: &DataContext,
    replica: &LocalReplica,
    trim: Trim,
    window: &mut Window,
) -> Option<()> {
    let (started, point) = (Instant::now(), replica.watermark().history.compacted);
    let ticks = window.ticks(history_bytes(replica));
    let each = TrimHistory { up_to: trim.up_to.0, free_bytes: trim.free_bytes.div_ceil(ticks) };
    propose(replica, Tick { trim: Some(each), ..Tick::default() }, ticks).await?;
    ctx.metrics.counts.history_trims.inc_by(ticks);
    if replica.watermark().history.compacted > point.max(trim.up_to) {
        ctx.metrics.counts.history_early_trims.inc_by(ticks);
    }
    // Unless writers outpace it, trimming leaves them half of the shard's time. Its deletions also
    // take delta memory until a checkpoint, and bypass admission.
    let (used, limit) = (ctx.node_ctx.budget.used(), ctx.node_ctx.budget.limit());
    if used >= if ticks == 1 { limit / 8 * 5 } else { limit } {
        sleep(THROTTLED_PAUSE).await;
    } else if ticks == 1 {
        sleep(started.elapsed().min(POLL_INTERVAL)).await;
    }
    Some(())
}

/// Proposes copies of a Tick without waiting in between.
async fn propose(replica: &LocalReplica, tick: Tick, copies: u64) -> Option<()> {
    // A backdated shard claims to be empty at all earlier cuts, which can be ahead of its clock.
    let is_backdated = tick.settings.as_ref().is_some_and(|settings| settings.backdate);
    let after = if is_backdated { replica.ceiling() } else { LogTime(0) };
    let tick = command::tick(tick, 0);
    try_join_all((0..copies).map(|_| replica.propose(tick.clone(), after))).await.ok()?;
    Some(())
}
