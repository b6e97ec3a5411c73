//! The meta leader. It calls `quorate-placement` as the controller's `scheduler` and `admin` do.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use prost::Message;
use quorate_multiraft::{ChangeReplicas, ChangeReplicasStatus as Status};
use quorate_placement::{NodeReports, QuietTimes, ShardLoad, admin, moves, recovery, resharding};
use quorate_proto::order::Order;
use quorate_proto::raft::v1::{AssessResponse, SplitKeyOffer};
use quorate_proto::v1::{ClusterMap, MapMove};
use quorate_raft::{ReadId, ReplicaId, Term};
use quorate_state_machine::map_rules;

use super::cluster::Cluster;
use super::history::{Event, Property};
use super::replica::{SEAL, address};

/// In seconds.
pub const REPAIR_AFTER: u64 = 30;
const DOWN_AFTER: u64 = 8;
const STALL_TIMEOUT: u64 = 15;
const START_TIME: u64 = 1_800_000_000;

/// For how many successive rounds a condition has held for each id.
#[derive(Default)]
struct Timer(BTreeMap<u64, u64>);

impl Timer {
    fn advance(&mut self, ids: impl Iterator<Item = u64>) {
        self.0 = ids.map(|id| (id, self.0.get(&id).map_or(0, |age| age + 1))).collect();
    }

    fn after(&self, limit: u64) -> BTreeSet<u64> {
        self.0.iter().filter(|(_, age)| **age >= limit).map(|(id, _)| *id).collect()
    }
}

#[derive(Default)]
pub struct Timers {
    silent_nodes: Timer,
    stalled_moves: Timer,
    stalled_reshardings: Timer,
}

impl Cluster {
    pub fn meta_leader(&self) -> Option<usize> {
        let running = self.nodes().filter(|(host, _)| self.hosts[*host].is_up);
        let rafts = running.filter_map(|(host, node)| Some((host, &node.replicas.get(&0)?.raft)));
        rafts.filter(|(_, raft)| raft.is_leader()).max_by_key(|it| it.1.term()).map(|it| it.0)
    }

    /// Returns whether a majority confirms a read.
    fn confirm(&mut self, host: usize, group: u64) -> bool {
        self.input(host, group, |it, now| {
            it.is_confirmed = false;
            it.raft.read_index(now, ReadId(now.0)).ok()
        });
        self.deliver();
        self.replica(host, group).is_some_and(|it| it.is_confirmed)
    }

    pub fn confirmed_map(&mut self, leader: usize) -> Option<Rc<ClusterMap>> {
        self.confirm(leader, 0).then(|| self.replica(leader, 0)?.state.map.clone())?
    }

    pub fn survey(&self, leader: usize, map: &ClusterMap) -> NodeReports {
        let peers = map.nodes.iter().filter_map(|node| self.peer(leader, node.id));
        NodeReports {
            by_node: peers.map(|(_, node)| (node.id, node.report())).collect(),
            lost: self.timers.silent_nodes.after(REPAIR_AFTER),
            down: self.timers.silent_nodes.after(DOWN_AFTER),
            now_ms: (START_TIME + self.history.now) * 1_000,
            repair_enabled: true,
            ..NodeReports::default()
        }
    }

    fn assess(&self, leader: usize, map: &ClusterMap) -> BTreeMap<u64, AssessResponse> {
        let peers = |host| map.nodes.iter().filter_map(move |node| self.peer(host, node.id));
        let now = ((START_TIME + self.history.now) * 1_000) << 16;
        let assessments = peers(leader).map(|(host, node)| {
            let reaches = peers(host).map(|(_, peer)| peer.id).collect();
            (node.id, AssessResponse { reaches, logs: node.logs().collect(), now })
        });
        assessments.collect()
    }

    /// Proposes the map that the state machine derives from the differences.
    pub fn propose(&mut self, leader: usize, old: &ClusterMap, new: &ClusterMap) {
        let changes = old.changes_to(new);
        if changes.is_empty() {
            return;
        }
        let new = old.changed_by(changes).unwrap();
        if let Err(rule) = map_rules::check_incremental(old, &new) {
            return self.history.violate(Property::ValidMap, rule.to_string());
        }
        self.input(leader, 0, |it, now| it.raft.propose(now, new.encode_to_vec().into(), 0).ok());
    }

    /// Executes an admin request, which may be refused or lost.
    pub fn order(&mut self, order: &Order) -> Option<()> {
        let leader = self.meta_leader()?;
        let old = self.confirmed_map(leader)?;
        let (mut new, mut reports) = ((*old).clone(), self.survey(leader, &old));
        if matches!(order, Order::RecoverShards(_)) {
            reports.assessments = self.assess(leader, &old);
        }
        if let Err(failure) = admin::execute(&mut new, &reports, order) {
            self.history.log(&format!("refused: {}", failure.message));
            self.history.note(Event::ResizeRefused, matches!(order, Order::Resize(_)));
            return None;
        }
        if let Order::Resize(request) = order {
            self.check_resize(&old, &new, &reports, request.nodes as usize);
        }
        self.propose(leader, &old, &new);
        self.deliver();
        Some(())
    }

    /// Runs one round of the scheduler.
    pub fn schedule(&mut self) -> Option<()> {
        let leader = self.meta_leader()?;
        let Some(known) = self.replica(leader, 0)?.state.map.clone() else {
            let first = self.founded.as_ref()?.1.encode_to_vec();
            return self.input(leader, 0, |it, now| _ = it.raft.propose(now, first.into(), 0));
        };
        let mut reports = self.survey(leader, &known);
        let old = self.confirmed_map(leader)?;
        let mut map = (*old).clone();
        if self.is_automatic {
            self.add_pressure(&mut map, &mut reports);
        }
        for shard in
            [resharding::to_seal(&old, &reports), recovery::to_seal(&old, &reports)].concat()
        {
            self.seal(leader, &old, &reports, shard);
        }
        let stages = old.moves.iter().map(|it| (it, self.drive(leader, &old, &reports, it)));
        let stages = Vec::from_iter(stages);

        let Timers { silent_nodes, stalled_moves, stalled_reshardings } = &mut self.timers;
        let nodes = old.nodes.iter().map(|node| node.id);
        silent_nodes.advance(nodes.filter(|id| !reports.by_node.contains_key(id)));
        let blocked = stages.iter().filter(|(_, stage)| *stage == Some(Status::Blocked));
        stalled_moves.advance(blocked.map(|(it, _)| it.shard));
        let stall = |op| resharding::stall_reason(&old, &reports, op).map(|_| op.id());
        stalled_reshardings.advance(old.reshardings.iter().filter_map(stall));

        moves::cancel(&mut map, |it, _| stalled_moves.after(STALL_TIMEOUT).contains(&it.shard));
        for (movement, stage) in stages {
            if let Some(end @ (Status::Done | Status::RolledBack)) = stage {
                moves::end(&mut map, movement, end == Status::Done);
            }
        }
        for id in stalled_reshardings.after(STALL_TIMEOUT) {
            resharding::end(&mut map, id, "it has stalled");
        }
        recovery::advance(&mut map, &reports);
        resharding::advance(&mut map, &reports);
        moves::advance(&mut map, &reports);
        self.propose(leader, &old, &map);
        Some(())
    }

    /// Makes all shards too large and then small and idle in turn, and half of them busy.
    fn add_pressure(&self, map: &mut ClusterMap, reports: &mut NodeReports) {
        match self.history.now / 30 % 2 {
            0 => reports.limits.split_bytes = 50_000,
            _ => reports.limits.merge_bytes = u64::MAX,
        }
        for shard in &map.shards {
            let hash = shard.first / 2 + shard.last / 2 + 1;
            let offer = SplitKeyOffer { hash, balanced: true, ..Default::default() };
            reports.split_offers.insert((shard.id, false), offer);
            reports
                .quiet
                .insert(shard.id, QuietTimes { idle: Duration::MAX, ..Default::default() });
            let writes = (shard.id % 2 * 500) as f64;
            reports
                .load
                .insert(shard.id, ShardLoad { writes, total: writes, ..Default::default() });
        }
        moves::rebalance(map);
    }

    fn seal(&mut self, from: usize, map: &ClusterMap, reports: &NodeReports, shard: u64) {
        let leader = reports.leader(map, shard).and_then(|(_, node)| self.peer(from, node));
        if let Some((host, _)) = leader {
            self.input(host, shard, |it, now| it.raft.propose(now, SEAL, 0).ok());
        }
    }

    /// Asks a group's leader to take the next step of a move.
    fn drive(
        &mut self,
        from: usize,
        map: &ClusterMap,
        reports: &NodeReports,
        movement: &MapMove,
    ) -> Option<Status> {
        let &MapMove { shard, add_replica_id, remove_replica_id, cancelled, .. } = movement;
        let new = map.replica(shard, add_replica_id);
        if !cancelled && new.is_some_and(|new| !reports.is_healthy(shard, new)) {
            return Some(Status::Blocked);
        }
        let (term, leader) = reports.leader(map, shard)?;
        let change = ChangeReplicas {
            term: Term(term),
            map_epoch: map.epoch,
            add: new.map(address),
            reader: new.is_some_and(|new| new.reader),
            remove: (remove_replica_id != 0).then_some(ReplicaId(remove_replica_id)),
            cancelled,
        };
        let (host, _) = self.peer(from, leader)?;
        let status =
            self.input(host, shard, |it, now| change.step(&mut it.raft, &mut it.move_epoch, now))?;
        (status != Status::RolledBack || self.confirm(host, shard)).then_some(status)
    }
}
