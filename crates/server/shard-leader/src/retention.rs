//! Makes the shards that this node leads follow their keyspace's mode and recording, and trims
//! their change history.
//!
//! Ordinary writes wake nobody, so a shard is polled while it has any history. A poll reads only
//! memory, and lets the shard stay quiescent.

mod policy;
mod space;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{OptionFuture, try_join_all};
use quorate_proto::limits::TTL_MAX;
use quorate_proto::raft::v1::{HistorySettings, ModeSettings, Tick, TrimHistory};
use quorate_proto::v1::{Failure, MapShard, Partitioner};
use quorate_proto::version::{GAP_LEVEL, SUCCESSION_LEVEL};
use quorate_raft::GroupId;
use quorate_router::cut::{resume_margin, retention_of};
use quorate_router::jobs::Job;
use quorate_router::led::LedShard;
use quorate_router::{slow_readers, time};
use quorate_state_machine::{LogTime, command};
use tokio::time::{Instant, sleep, timeout};

use policy::{Limits, Retained, Trim, Window};
use space::DiskLimits;

use crate::environment::DataContext;
use crate::passes::Passes;

/// The longest pause between the Ticks of a small backlog.
const TRIM_PAUSE_MAX: Duration = Duration::from_millis(100);

/// The pause between the Ticks of a shrinking backlog while checkpoints are behind.
const THROTTLED_PAUSE: Duration = Duration::from_millis(500);

/// How long a map that the meta group has confirmed is used for trims.
const MAP_AGE_MAX: Duration = Duration::from_secs(1);

/// How long a step waits for that confirmation, and the pause after it has failed.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);
const CONFIRM_PAUSE: Duration = Duration::from_millis(500);

/// The sweeper's state for the change history.
pub(crate) struct Retention {
    ctx: Arc<DataContext>,
    disks: Arc<DiskLimits>,
    /// The shards to examine at the next poll.
    polled: BTreeSet<GroupId>,
}

impl Retention {
    pub fn new(ctx: Arc<DataContext>) -> Self {
        Self { ctx, disks: Arc::default(), polled: BTreeSet::new() }
    }

    /// Starts a pass if the shard needs one.
    pub fn examine(&mut self, led: &LedShard, passes: &mut Passes) {
        if passes.is_running(Job::Retention, led.shard.group) {
            return;
        }
        if next_step(led, &self.disks, true).is_some() {
            let pass = run_pass(self.ctx.clone(), self.disks.clone(), led.clone());
            passes.start(Job::Retention, led, pass);
        } else if led.shard.watermark().history.oldest.is_some() {
            self.poll_soon(led.shard.group);
        }
    }

    pub fn poll_soon(&mut self, group: GroupId) {
        self.polled.insert(group);
    }

    pub fn take_polled(&mut self) -> BTreeSet<GroupId> {
        std::mem::take(&mut self.polled)
    }
}

enum Step {
    Configure(Tick),
    Trim(Trim),
}

/// Unless `trusts_map`, changes are dropped only for disk space, because a newer map may have a
/// hold or a longer retention.
fn next_step(led: &LedShard, disks: &DiskLimits, trusts_map: bool) -> Option<Step> {
    let (map, watermark) = (led.node_ctx.map.get()?, led.shard.watermark());
    let keyspace = map.proto().keyspace(led.shard.span.keyspace())?;
    let settings = keyspace.settings();
    let (history, retention) = (watermark.history, retention_of(keyspace).ok());
    if map.epoch() < history.map_epoch {
        // An earlier leader had a newer map, whose settings this one must not undo.
        led.node_ctx.map.observe_epoch(history.map_epoch);
        return None;
    }
    // Otherwise an etcd keyspace that is created by a restore could claim to have no past.
    let is_new = keyspace.etcd && history.map_epoch == 0;
    let recording = (is_new || history.recording != retention.is_some()).then(|| HistorySettings {
        recording: retention.is_some(),
        map_epoch: map.epoch(),
        // A newly listed value gets a shard, which must not end watches or earlier snapshots.
        backdate: keyspace.partitioner() == Partitioner::List
            && map.shard(led.shard.group).is_some_and(MapShard::is_creating),
        etcd: keyspace.etcd,
        has_predecessor: map.cluster_version() >= SUCCESSION_LEVEL
            && keyspace.min_revision > 0
            && map.proto().shards_in(keyspace.id).iter().all(MapShard::is_creating),
        first_revision: match map.shard(led.shard.group).filter(|it| it.is_creating()) {
            _ if !keyspace.counts_revisions() => 0,
            Some(new) => new.min_revision.max(1),
            // A shard that was recovered empty may have served, with log indexes as revisions.
            None => u64::MAX,
        },
    });
    let recording = recording.filter(|it| trusts_map || it.recording || !history.recording);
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
        bytes: history_bytes(led),
    };
    let released = history.revisions.unwrap_or_default().released;
    // The one shard of an etcd keyspace is never merged.
    let margin = retention.filter(|_| !keyspace.etcd).map(resume_margin);
    let age = retention.unwrap_or_default() + margin.unwrap_or_default();
    let is_kept = keyspace.records_on_demand() && keyspace.keeping_demand != 0;
    let mut limits = Limits {
        age: if is_kept { TTL_MAX } else { age },
        released,
        held_after: keyspace.held_after().map(LogTime),
        hold_exceeds_bytes: settings.retention_bytes == 0 && map.cluster_version() >= GAP_LEVEL,
        bytes: settings.history_bytes_max(),
    };
    let room = disks.room(&led.node_ctx.members, map.proto(), led.node_ctx.node, led.shard.group);
    let is_exceeded = |room: &u64| retained.bytes > *room;
    if !trusts_map {
        limits = Limits::NONE;
    } else if let Some(room) = room.soft.filter(is_exceeded) {
        // Only the history that the operator has configured may use up the disk.
        match settings.history_retention() {
            Some(_) => limits.held_after = None,
            None => limits.shrink_to(room),
        }
    }
    if let Some(room) = room.hard.filter(is_exceeded) {
        limits.shrink_to(room);
    }
    if let Some(counter) = history.counter {
        // etcd's clients watch from the current revision, however old its changes are.
        let before = LogTime(counter.time.0.saturating_sub(1));
        limits.held_after = Some(limits.held_after.map_or(before, |held| held.min(before)));
    }
    // No change is old by this node's clock alone.
    let now_ms = led.clocks().map_or(0, |clocks| clocks.fire_ms);
    spare_responses(led, limits.trim(&retained, now_ms)?).map(Step::Trim)
}

/// Limits a trim to the changes that no response in progress may keep. `None` if those are none.
fn spare_responses(led: &LedShard, trim: Trim) -> Option<Trim> {
    let (map, now) = (led.node_ctx.map.get()?, led.shard.watermark());
    if now.history.revisions.is_none() || map.cluster_version() < GAP_LEVEL {
        return Some(trim);
    }
    let (holds, replicas) = (led.response_holds(), map.proto().replicas_of(led.shard.group.0));
    if slow_readers::lacks_room(&led.node_ctx, &led.shard, replicas) {
        holds.give_way();
    }
    let limit = holds.trim_limit(now.log_time).max(now.history.compacted);
    let keep_after = Some(trim.keep_after.map_or(limit, |held| held.min(limit)));
    let trim = Trim { up_to: trim.up_to.min(limit), keep_after, ..trim };
    (now.history.oldest? <= limit).then_some(trim)
}

/// Returns the next step, after bringing the map up to date if the step would drop changes.
async fn confirmed_step(led: &LedShard, disks: &DiskLimits) -> Option<Step> {
    let (now, records) = (Instant::now(), led.shard.watermark().history.recording);
    let since = match next_step(led, disks, true)? {
        Step::Trim(_) if records => now.checked_sub(MAP_AGE_MAX).unwrap_or(now),
        Step::Configure(Tick { settings: Some(new), .. }) if records && !new.recording => now,
        step => return Some(step),
    };
    // A trim that a disk needs does not wait for the meta group, which may need that disk too.
    if let Some(Step::Trim(trim)) = next_step(led, disks, false)
        && trim.free_bytes > 0
    {
        return Some(Step::Trim(trim));
    }
    let sync = led.node_ctx.map_sync.sync(&led.node_ctx, since);
    let is_current = timeout(CONFIRM_TIMEOUT, sync).await == Ok(true);
    if !is_current {
        sleep(CONFIRM_PAUSE).await;
    }
    next_step(led, disks, is_current).filter(|_| led.is_led())
}

fn history_bytes(led: &LedShard) -> u64 {
    led.shard.reader.status().counts.history_bytes
}

/// Works on a shard until nothing is due or a step has no effect.
async fn run_pass(
    ctx: Arc<DataContext>,
    disks: Arc<DiskLimits>,
    led: LedShard,
) -> Result<(), Failure> {
    let mut window = Window::default();
    let state = || {
        let now = led.shard.watermark();
        (now.history, now.mode.epoch, history_bytes(&led))
    };
    while led.is_led() {
        let before = state();
        match confirmed_step(&led, &disks).await {
            Some(Step::Configure(tick)) => propose(&led, tick).await?,
            Some(Step::Trim(trim)) => run_trim(&ctx, &led, trim, &mut window).await?,
            None => break,
        }
        if state() == before {
            break;
        }
    }
    Ok(())
}

async fn run_trim(
    ctx: &DataContext,
    led: &LedShard,
    trim: Trim,
    window: &mut Window,
) -> Result<(), Failure> {
    let holds = led.shard.watermark().history.revisions.map(|_| led.response_holds());
    let trimming = OptionFuture::from(holds.as_ref().map(|it| it.trimming.write())).await;
    // A response may have begun since the trim was chosen.
    let Some(trim) = spare_responses(led, trim) else { return Ok(()) };
    let (started, point) = (Instant::now(), led.shard.watermark().history.compacted);
    let ticks = window.ticks(history_bytes(led));
    let keep_after = trim.keep_after.unwrap_or_default().0;
    let each = trim.shares(ticks).map(|free_bytes| {
        let trim = Some(TrimHistory { up_to: trim.up_to.0, free_bytes, keep_after });
        propose(led, Tick { trim, ..Tick::default() })
    });
    try_join_all(each).await?;
    drop(trimming);
    ctx.metrics.counts.history_trims.inc_by(ticks);
    if led.shard.watermark().history.compacted > point.max(trim.up_to) {
        ctx.metrics.counts.history_early_trims.inc_by(ticks);
    }
    // Unless writers outpace it, trimming leaves them half of the shard's time. Its deletions also
    // take delta memory until a checkpoint, and bypass admission.
    let (used, limit) = (ctx.node_ctx.budget.used(), ctx.node_ctx.budget.limit());
    if used >= if ticks == 1 { limit / 8 * 5 } else { limit } {
        sleep(THROTTLED_PAUSE).await;
    } else if ticks == 1 {
        sleep(started.elapsed().min(TRIM_PAUSE_MAX)).await;
    }
    Ok(())
}

async fn propose(led: &LedShard, tick: Tick) -> Result<(), Failure> {
    // A backdated shard claims to be empty at all earlier cuts, which can be ahead of its clock.
    let is_backdated = tick.settings.as_ref().is_some_and(|settings| settings.backdate);
    let after = if is_backdated { time::ceiling(&led.node_ctx) } else { LogTime(0) };
    led.propose(command::tick(tick, 0), after).await?;
    Ok(())
}
