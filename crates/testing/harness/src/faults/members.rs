//! Membership changes, splits and merges, interrupted by kills and partitions.
//!
//! Each fault restores the original set of nodes. A change that does not complete is a violation.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use quorate_checker::FaultState;
use quorate_client::Order;
use quorate_proto::v1::{
    DecommissionRequest, MergeShardsRequest, NodePhase, RemoveNodeRequest, ReplaceNodeRequest,
    SplitShardRequest,
};
use rand::Rng;
use rand::seq::IndexedRandom;
use tokio::time::sleep;

use super::{Fault, Kind, Stage, Undo, names};
use crate::cluster::{Exit, TIMEOUT};
use crate::wait::reached;

impl Stage<'_> {
    pub(super) async fn change_members(&mut self, kind: Kind) -> Result<Fault, String> {
        if self.cluster.ids().len() < 3 || !kind.is_of(self.cluster.network()) {
            return Err("needs three nodes, and proxies to add another".into());
        }
        let (id, done) = if matches!(kind, Kind::Add | Kind::Drain | Kind::Remove) {
            let id = self.cluster.add_node();
            let done = self.come_and_go(kind, id).await;
            self.cluster.forget(id);
            (id, done)
        } else {
            // Skip nodes whose directory is on a disk that another fault uses.
            let device = |path: &Path| path.metadata().ok().map(|it| it.dev());
            let mut ids = self.cluster.ids();
            ids.retain(|id| {
                device(&self.cluster.node(*id).data) == device(self.cluster.directory())
            });
            let id = *ids.choose(self.random).ok_or("no node has a plain directory")?;
            (id, self.lose_disk(kind, id).await)
        };
        self.wrong.extend(done.err().map(|why| format!("{kind} of n{id}: {why}")));
        Ok(Fault::new(kind, names(&[id]), Undo::Start))
    }

    pub(super) async fn reshard(&mut self, kind: Kind) -> Result<Fault, String> {
        let shards = self.cluster.newest_map().await?.shards;
        let mut shard = shards[self.random.random_range(0..shards.len())].id;
        let split = Order::SplitShard(SplitShardRequest { shard, ..Default::default() });
        let done = async {
            if kind == Kind::Split || shards.len() == 1 {
                shard = self.replace_shard(shard, split).await?;
            }
            if kind == Kind::Merge {
                let merge = Order::MergeShards(MergeShardsRequest { shard, ..Default::default() });
                shard = self.replace_shard(shard, merge).await?;
            }
            Ok::<_, String>(())
        };
        let failed = done.await.err();
        self.wrong.extend(failed.map(|why| format!("{kind} of shard {shard}: {why}")));
        Ok(Fault::new(kind, format!("shard {shard} is new"), Undo::Start))
    }

    /// Runs a split or merge to completion and returns the first child.
    async fn replace_shard(&mut self, shard: u64, order: Order) -> Result<u64, String> {
        self.order(order).await?;
        self.shake().await;
        self.cluster.settle().await?;
        let children = self.cluster.newest_map().await?.children_of(shard);
        children.first().copied().ok_or_else(|| "the operation was aborted".to_owned())
    }

    async fn come_and_go(&mut self, kind: Kind, node_id: u64) -> Result<(), String> {
        self.cluster.start_node(node_id);
        if kind == Kind::Add {
            self.shake().await;
        }
        self.reach(node_id, NodePhase::Ready).await?;
        self.cluster.settle().await?;
        if kind == Kind::Remove {
            self.end_process(node_id);
            self.order(Order::RemoveNode(RemoveNodeRequest { node_id, ..Default::default() }))
                .await?;
        } else {
            self.order(Order::Decommission(DecommissionRequest { node_id, ..Default::default() }))
                .await?;
        }
        if kind != Kind::Add {
            self.shake().await;
        }
        if kind != Kind::Remove {
            // A node that was killed while leaving learns of its removal at startup.
            self.ends_with(node_id, &[0, 10]).await?;
        }
        self.cluster.settle().await
    }

    async fn lose_disk(&mut self, kind: Kind, node_id: u64) -> Result<(), String> {
        self.end_process(node_id);
        if kind == Kind::Rollback {
            self.roll_back(node_id).await?;
        }
        self.cluster.wipe(node_id);
        if kind == Kind::Wipe {
            self.cluster.start_node(node_id);
            self.ends_with(node_id, &[10]).await?;
        }
        self.order(Order::ReplaceNode(ReplaceNodeRequest { node_id, ..Default::default() }))
            .await?;
        self.cluster.start_node(node_id);
        self.reach(node_id, NodePhase::Ready).await?;
        self.shake().await;
        self.cluster.settle().await
    }

    /// Runs a node, then restarts it from a copy of its directory taken beforehand.
    async fn roll_back(&mut self, id: u64) -> Result<(), String> {
        let data = self.cluster.node(id).data.clone();
        let older = tempfile::tempdir().map_err(|error| error.to_string())?;
        copy(&data, older.path())?;
        self.cluster.start_node(id);
        // A peer can detect the rollback only if it has seen the newer state.
        let met = reached(TIMEOUT, || async {
            let status = self.cluster.status(id).await?;
            (status.ready && status.peers.iter().all(|peer| peer.connected)).then_some(())
        });
        met.await.ok_or("the node did not reconnect to its peers")?;
        self.end_process(id);
        self.cluster.wipe(id);
        copy(older.path(), &data)?;
        self.cluster.start_node(id);
        self.reach(id, NodePhase::StorageFailed).await?;
        self.end_process(id);
        Ok(())
    }

    /// Kills or isolates a node at two random times. Half of the time it picks the meta leader.
    async fn shake(&mut self) {
        for _ in 0..2 {
            sleep(Duration::from_millis(self.random.random_range(0..500))).await;
            let mover = self.cluster.leaders().await.remove(&0).filter(|_| self.random.random());
            let id = mover.unwrap_or_else(|| self.any_node());
            if self.cluster.runs(id) && !self.cluster.has_ended(id) && self.random.random() {
                self.end_process(id);
                self.cluster.start_node(id);
            } else {
                self.cluster.cut_off(id);
                sleep(Duration::from_millis(self.random.random_range(100..2_000))).await;
                self.cluster.reconnect(id);
            }
        }
    }

    fn end_process(&mut self, id: u64) {
        self.cluster.kill(id);
        let (kind, target) = (Kind::KillOne.name(), names(&[id]));
        self.work.note_fault(kind, &target, FaultState::Installed, &[id]);
        self.work.note_fault(kind, &target, FaultState::Undone, &[]);
    }

    async fn order(&self, order: Order) -> Result<(), String> {
        self.cluster.insist(order).await.map(drop).map_err(|error| error.to_string())
    }

    async fn reach(&self, id: u64, phase: NodePhase) -> Result<(), String> {
        let is_there = || async { self.cluster.status(id).await.filter(|it| it.phase() == phase) };
        reached(TIMEOUT, is_there).await.map(drop).ok_or(format!("node not in phase {phase:?}"))
    }

    async fn ends_with(&mut self, id: u64, codes: &[i32]) -> Result<(), String> {
        let ended = reached(TIMEOUT, || async { self.cluster.has_ended(id).then_some(()) });
        ended.await.ok_or("the node did not exit")?;
        match self.cluster.wait_end(id) {
            Exit::Code(code) if codes.contains(&code) => Ok(()),
            other => Err(format!("the node exited with {other:?}")),
        }
    }
}

fn copy(from: &Path, to: &Path) -> Result<(), String> {
    match Command::new("cp").arg("-rT").args([from, to]).status() {
        Ok(status) if status.success() => Ok(()),
        failed => Err(format!("{} was not copied: {failed:?}", from.display())),
    }
}
