//! Repairs the damaged rows of this node's replicas in place, so that no vote or entry is lost.
//!
//! A repair takes the cheapest step that helps:
//!
//! 1. Read again, because the error may have passed.
//! 2. Drop unreadable blocks that hold only garbage, and fetch unreadable values from any
//!    replica. The replica serves meanwhile.
//! 3. Pause, and replace the state by the leader's snapshot.
//!
//! While no healthy voter leads, the replica serves what it can, and tries again ever less often.

mod snapshot;
pub(crate) mod values;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_multiraft::panic_guard::guarded;
use quorate_multiraft::{RepairStep, ReplicaHandle, StateDamage};
use quorate_proto::version::REPAIR_LEVEL;
use quorate_raft::{GroupId, ReplicaId};
use quorate_state_machine::owned_value;
use quorate_storage::{DiskLevel, Patch};
use tokio::sync::Mutex;
use tokio::task::{AbortHandle, JoinSet, spawn_blocking};
use tokio::time::{sleep, timeout};

pub use self::snapshot::SpareCopies;
use crate::consistency_checker::verify_rows;
use crate::context::ControllerContext;

/// The first and the longest pause between two attempts.
const PAUSES: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(5));
/// A pause is also at least this multiple of the time for which the attempt read the disk.
const PAUSE_FACTOR: u32 = 4;
/// The attempts to fetch values before a snapshot is requested. A peer that is ahead may have
/// deleted a value, which this replica is then about to delete too.
const VALUE_ATTEMPTS: u32 = 3;
/// A checkpoint is never reported if its replica is removed first.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(30);

/// Repairs replicas until it is cancelled.
pub async fn run(ctx: Arc<ControllerContext>, spare_copies: SpareCopies) {
    let (shards, disk) = (ctx.node_ctx.engine.shards(), Arc::new(Mutex::new(())));
    let (mut tasks, mut running) = (JoinSet::new(), BTreeMap::<GroupId, AbortHandle>::new());
    tasks.spawn(spare_copies.verify(ctx.clone()));
    loop {
        running.retain(|_, task| !task.is_finished());
        for shard in shards.all().values().filter(|shard| needs_repair(shard)) {
            let (ctx, disk) = (ctx.clone(), disk.clone());
            let repair = Repair { ctx, disk, group: shard.group, replica: shard.replica.id };
            running.entry(shard.group).or_insert_with(|| tasks.spawn(repair.run()));
        }
        tokio::select! {
            () = shards.repair_wanted() => {}
            Some(_) = tasks.join_next() => {}
        }
    }
}

fn needs_repair(shard: &ReplicaHandle) -> bool {
    !shard.is_damaged() && (shard.is_paused() || shard.state_damage().is_some())
}

/// The repair of one replica. It holds the replica only during a step, so that it can be deleted.
struct Repair {
    ctx: Arc<ControllerContext>,
    /// Held while a replica's rows are read, so that one is examined at a time.
    disk: Arc<Mutex<()>>,
    group: GroupId,
    replica: ReplicaId,
}

/// The result of an attempt to repair a replica's blocks.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Blocks {
    /// No block is known to be unreadable.
    Readable,
    /// Some values or reads were not available.
    Incomplete,
    /// Only a snapshot helps.
    Lost,
}

impl Repair {
    /// Returns the replica while it needs a repair.
    fn shard(&self) -> Option<Arc<ReplicaHandle>> {
        let shard = self.ctx.node_ctx.engine.shards().get(self.group);
        shard.filter(|shard| shard.replica.id == self.replica && needs_repair(shard))
    }

    /// Returns whether other nodes may be asked for data. Below [`REPAIR_LEVEL`], the meta leader
    /// replaces the replica instead.
    fn may_copy(&self) -> bool {
        let node_ctx = &self.ctx.node_ctx;
        !node_ctx.tunables().repair_after.is_zero()
            && node_ctx.map.get().is_some_and(|map| map.cluster_version() >= REPAIR_LEVEL)
    }

    async fn run(self) {
        let (mut pause, mut failures) = (PAUSES.0, 0);
        while let Some(shard) = self.shard() {
            let disk = self.disk.lock().await;
            let started = Instant::now();
            let blocks = match shard.state_damage() {
                _ if shard.is_scrubbing() => Blocks::Readable,
                None => Blocks::Readable,
                Some(StateDamage::Blocks) => self.repair_blocks(&shard).await,
                Some(StateDamage::Whole) => Blocks::Lost,
            };
            let took = started.elapsed();
            drop((disk, shard));
            failures += u32::from(blocks == Blocks::Incomplete);
            if blocks == Blocks::Lost || blocks == Blocks::Incomplete && failures >= VALUE_ATTEMPTS
            {
                self.replace_state().await;
            }
            if let Some(shard) = self.shard() {
                self.resume(&shard).await;
            }
            if self.shard().is_some() {
                sleep(pause.max(took * PAUSE_FACTOR)).await;
                pause = PAUSES.1.min(pause * 2);
            }
        }
    }

    async fn resume(&self, shard: &ReplicaHandle) {
        if shard.is_paused() {
            self.ctx.node_ctx.engine.repair(self.group, RepairStep::Resume).await;
        }
    }

    async fn repair_blocks(&self, shard: &Arc<ReplicaHandle>) -> Blocks {
        let checkpoint = || timeout(CHECKPOINT_TIMEOUT, shard.checkpoint());
        let has_room = self.ctx.node_ctx.disk.level() < DiskLevel::Critical;
        // This also opens the rows of a replica that has started without them.
        self.resume(shard).await;
        // Later writes may have made the damaged rows garbage.
        if has_room {
            let _ = checkpoint().await;
        }
        let patches = match self.examine(shard).await {
            Ok(patches) => patches,
            Err(blocks) => return blocks,
        };
        for mut patch in patches.into_iter().filter(|_| has_room) {
            if self.may_copy() {
                values::fetch(&self.ctx, self.group, &mut patch).await;
            }
            shard.reader.submit(patch);
            let _ = checkpoint().await;
        }
        if shard.reader.damage().is_some() {
            return Blocks::Incomplete;
        }
        self.resume(shard).await;
        // Damage seldom comes alone, and other repairs will rely on this replica.
        let (engine, shard) = (self.ctx.node_ctx.engine.clone(), shard.clone());
        let verified = spawn_blocking(move || {
            if verify_rows(&engine, &shard) == Some(true) {
                engine.blocks_repaired(&shard);
            }
        });
        // This fails only during shutdown.
        let _ = verified.await;
        Blocks::Readable
    }

    async fn examine(&self, shard: &Arc<ReplicaHandle>) -> Result<Vec<Patch>, Blocks> {
        let reader = shard.reader.clone();
        let examined = spawn_blocking(move || guarded(|| reader.examine(owned_value))).await;
        match examined.map_err(|_| Blocks::Incomplete)? {
            Ok(Ok(patches)) => return patches.ok_or(Blocks::Lost),
            Ok(Err(error)) => self.ctx.node_ctx.engine.report(shard, &error),
            Err(panicked) => shard.set_damaged(&panicked.to_string()),
        }
        Err(Blocks::Incomplete)
    }
}
