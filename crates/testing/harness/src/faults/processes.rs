//! Process faults: kills, pauses, restarts, upgrades and leadership transfers.

use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_checker::FaultState;
use quorate_proto::v1::{ReplicaRole, ReplicaStatus};
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};
use tokio::task::block_in_place;

use super::{ActiveFault, EFFECT_TIMEOUT, FaultKind, Nemesis, Repeat, Undo, names};
use crate::cluster::{Exit, RPC_TIMEOUT, leaders};
use crate::links::Link;
use crate::wait::try_until;

impl Nemesis<'_> {
    pub(super) fn any_node(&mut self) -> u64 {
        *self.cluster.ids().choose(self.random).expect("there are nodes")
    }

    /// Chooses `count` random nodes.
    pub(super) fn some_nodes(&mut self, count: usize) -> Vec<u64> {
        self.cluster.ids().sample(self.random, count).copied().collect()
    }

    /// Returns the leader of a random group, or a random node if there is no leader.
    async fn any_leader(&mut self) -> u64 {
        let leaders: Vec<u64> = self.cluster.leaders().await.into_values().collect();
        match leaders.choose(self.random) {
            Some(leader) => *leader,
            None => self.any_node(),
        }
    }

    pub(super) async fn kill(&mut self, kind: FaultKind) -> ActiveFault {
        let nodes = self.cluster.ids().len();
        let victims = match kind {
            FaultKind::KillLeader => vec![self.any_leader().await],
            FaultKind::KillMinority => self.some_nodes((nodes - 1) / 2),
            FaultKind::KillMajority => self.some_nodes(nodes / 2 + 1),
            FaultKind::KillAll => self.cluster.ids(),
            _ => vec![self.any_node()],
        };
        self.kill_these(kind, victims)
    }

    fn kill_these(&mut self, kind: FaultKind, victims: Vec<u64>) -> ActiveFault {
        self.cluster.kill_together(&victims);
        let fault = ActiveFault::new(kind, names(&victims), Undo::Start).on(&victims);
        ActiveFault { ended: victims, ..fault }
    }

    /// Forces an election between logs of different lengths (Raft paper §5.4.1).
    pub(super) async fn kill_ahead(&mut self) -> Result<ActiveFault, String> {
        // Nothing is written to group 0.
        let leaders: Vec<u64> = self.cluster.leaders().await.split_off(&1).into_values().collect();
        let leader = *leaders.choose(self.random).ok_or("no shard has a leader")?;
        let others: Vec<u64> = self.cluster.ids().into_iter().filter(|id| *id != leader).collect();
        let behind = *others.choose(self.random).ok_or("it needs three nodes")?;
        self.set_links(&[(leader, behind)], Link::Cut);
        let lags = try_until(EFFECT_TIMEOUT, || async {
            // Query the leader first, or it could appear ahead only because it was queried later.
            let ahead = self.cluster.status(leader).await?.replicas;
            let behind = self.cluster.status(behind).await?.replicas;
            let lacks = |led: &ReplicaStatus| {
                behind.iter().any(|it| it.shard == led.shard && it.last < led.commit)
            };
            ahead.iter().any(|it| it.role() == ReplicaRole::Leader && lacks(it)).then_some(())
        });
        let killed = lags.await.map(|()| self.kill_these(FaultKind::KillAhead, vec![leader]));
        self.set_links(&[(leader, behind)], Link::Open);
        let fault = killed.ok_or("no follower fell behind")?;
        Ok(ActiveFault { target: format!("n{leader}, ahead of n{behind}"), ..fault })
    }

    pub(super) async fn pause(&mut self, kind: FaultKind) -> Result<ActiveFault, String> {
        let mut victims = match self.random.random_range(0..3) {
            _ if kind == FaultKind::PauseLeader => vec![self.any_leader().await],
            0 => vec![self.any_leader().await],
            1 => self.some_nodes(1),
            _ => self.some_nodes(2),
        };
        victims.retain(|id| self.cluster.is_running(*id));
        victims.iter().for_each(|id| self.cluster.pause(*id));
        let are_paused = victims.iter().all(|id| self.cluster.is_paused(*id));
        let fault = ActiveFault::new(kind, names(&victims), Undo::Resume(victims.clone()));
        let fault = fault.on(&victims);
        if are_paused && !victims.is_empty() {
            return Ok(fault);
        }
        victims.iter().for_each(|id| self.cluster.resume(*id));
        Err("the processes did not pause".into())
    }

    /// Restarts a node gracefully, with these flags overriding the defaults.
    pub(super) async fn restart_node(&mut self, id: u64, flags: &[&str]) -> Result<(), String> {
        let program = self.cluster.binary(id).map(Path::to_owned);
        self.restart_node_as(id, program, flags).await
    }

    async fn restart_node_as(
        &mut self,
        id: u64,
        program: Option<PathBuf>,
        flags: &[&str],
    ) -> Result<(), String> {
        let exit = block_in_place(|| self.cluster.stop(id));
        self.cluster.set_binary(id, program);
        let (kind, target) = (FaultKind::Restart.name(), names(&[id]));
        self.workers.record_fault(kind, &target, FaultState::Installed, &[id]);
        self.cluster.start_node_with(id, flags);
        let ready = try_until(Duration::from_secs(60), || async {
            self.cluster.status(id).await.filter(|status| status.ready)
        });
        let ready = ready.await;
        self.workers.record_fault(kind, &target, FaultState::Undone, &[]);
        if exit != Exit::Code(0) {
            self.violations.push(format!("n{id} exited with {exit:?} on SIGTERM"));
        }
        ready.map(drop).ok_or_else(|| format!("n{id} did not become ready"))
    }

    pub(super) async fn restart(&mut self) -> Result<ActiveFault, String> {
        for id in self.cluster.ids() {
            self.restart_node(id, &[]).await?;
        }
        Ok(ActiveFault::new(FaultKind::Restart, "all, one by one", Undo::Start))
    }

    /// Upgrades all nodes but one, rolls them back, and then upgrades all nodes.
    pub(super) async fn upgrade(&mut self) -> Result<ActiveFault, String> {
        let resources = self.resources;
        let (older, newer) =
            resources.upgrade.as_ref().ok_or("no older kvnode was given (--older)")?;
        let mut nodes = self.cluster.ids();
        if nodes.iter().any(|id| self.cluster.binary(*id) != Some(older)) {
            return Err("the nodes are already upgraded".into());
        }
        nodes.shuffle(self.random);
        let last = nodes.pop().expect("there are nodes");
        let older = Some(older.clone());
        for (some, program) in
            [(&nodes[..], newer), (&nodes[..], &older), (&nodes[..], newer), (&[last], newer)]
        {
            for id in some {
                self.restart_node_as(*id, program.clone(), &[]).await?;
            }
        }
        Ok(ActiveFault::new(FaultKind::Upgrade, format!("all, n{last} last"), Undo::Start))
    }

    pub(super) async fn transfer(&mut self) -> Result<ActiveFault, String> {
        let target = self.transfer_leader().await?;
        let fault = ActiveFault::new(FaultKind::Transfer, target, Undo::Start);
        Ok(ActiveFault { repeat: vec![Repeat::Transfers], ..fault })
    }

    /// Transfers the leadership of a random shard to a random other voter.
    pub(super) async fn transfer_leader(&mut self) -> Result<String, String> {
        let statuses = self.cluster.statuses().await;
        let led = leaders(&statuses);
        let (shard, from) = led
            .into_iter()
            .collect::<Vec<_>>()
            .choose(self.random)
            .copied()
            .ok_or("no shard has a leader")?;
        let replicas = statuses.values().flat_map(|status| &status.replicas);
        let mut of_shard = replicas.filter(|replica| replica.shard == shard);
        let leader = of_shard.find(|replica| replica.role() == ReplicaRole::Leader);
        let voters = leader.map(|leader| leader.voters.clone()).unwrap_or_default();
        let others: Vec<u64> =
            voters.iter().map(|voter| voter.node_id).filter(|id| *id != from).collect();
        let to = *others.choose(self.random).ok_or("the shard has one replica")?;
        let client = self.cluster.client();
        let moved = tokio::time::timeout(RPC_TIMEOUT, client.transfer_leader(shard, to)).await;
        match moved {
            Ok(Ok(moved)) if moved.leader_node_id == to => {
                Ok(format!("shard {shard} n{from} → n{to}"))
            }
            Ok(Ok(moved)) => Err(format!("n{} leads shard {shard}", moved.leader_node_id)),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Err("timed out".into()),
        }
    }
}
