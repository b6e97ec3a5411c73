//! The processes and the last reads of a CRDT workload.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use quorate_checker::crdt::{CrdtAction, CrdtKind, CrdtRequest, Demand, UNAVAILABLE_NS};
use quorate_client::Client;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::{Pace, Process, READERS, UNREADABLE, Workers};
use crate::clients::{Completion, CrdtWorker, WorkerClient, channels, config};
use crate::wait::try_until;
use crate::workload::{CrdtGenerator, KeyPool, PROCESSES_MAX};

/// The delay after an error, without which a dead node's processes would use up the keys' slots.
const BACKOFF: Duration = Duration::from_millis(100);

/// How many updates each node must acknowledge while it is cut off.
const UPDATES_PER_NODE: u64 = 10;

impl Workers {
    /// Whether the workload runs in a CRDT keyspace.
    pub(crate) fn is_crdt(&self) -> bool {
        self.load.workload.crdt().is_some()
    }

    /// Returns a function that creates processes, which share their connections.
    fn crdt_processes(&self, kind: CrdtKind) -> impl Fn(u64) -> Process + use<> {
        let (tls, name, shared) = (self.load.tls.as_ref(), self.keyspace(), self.shared.clone());
        let nodes = channels(&self.endpoints, tls);
        let native = Client::new(config(&self.endpoints, tls).timeout(self.load.timeout));
        move |number| {
            let client = CrdtWorker::new(kind, name, nodes.clone(), native.crdt(name));
            Process { number, sender: WorkerClient::Crdt(Box::new(client)), shared: shared.clone() }
        }
    }

    pub(super) fn spawn_crdt(&mut self, kind: CrdtKind) {
        let (process, keys, load) = (self.crdt_processes(kind), KeyPool::new(), &self.load);
        let nodes = self.endpoints.len() as u64;
        for number in 0..load.processes {
            let generator =
                CrdtGenerator::new(kind, keys.clone(), load.min_copies, nodes, number, load.seed);
            self.tasks.push(tokio::spawn(process(number).run_crdt(generator, load.pace)));
        }
    }

    /// Waits until each of these nodes has acknowledged more CRDT updates, or else until the
    /// history shows that it is unavailable.
    pub(crate) async fn wait_for_updates_at(&self, nodes: &[u64]) {
        let count = |node: &u64| self.shared.updates.lock().get(node).copied().unwrap_or_default();
        let goals: Vec<u64> = nodes.iter().map(|node| count(node) + UPDATES_PER_NODE).collect();
        let reached = || async {
            nodes.iter().zip(&goals).all(|(node, goal)| count(node) >= *goal).then_some(())
        };
        try_until(2 * Duration::from_nanos(UNAVAILABLE_NS), reached).await;
    }

    /// Reads every key at every node. The reads involve no other replica, so they repair nothing.
    pub(super) async fn read_replicas(&self, kind: CrdtKind) {
        let keys: Vec<String> = self.shared.keys.lock().iter().cloned().collect();
        let (process, nodes) = (self.crdt_processes(kind), self.endpoints.len() as u64);
        let shares = keys.chunks(keys.len().div_ceil(READERS as usize).max(1));
        let readers: JoinSet<()> = (PROCESSES_MAX..)
            .zip(shares)
            .map(|(number, keys)| process(number).read_last(keys.to_vec(), nodes))
            .collect();
        readers.join_all().await;
    }
}

impl Process {
    async fn run_crdt(mut self, mut generator: CrdtGenerator, pace: Pace) {
        while self.shared.next_turn().await {
            let request = generator.next();
            self.shared.keys.lock().insert(request.key.clone());
            let end = self.execute(request.clone().into()).await;
            generator.note(&request, &end);
            if let Some(response) = end.crdt().filter(|_| request.update().is_some()) {
                self.shared.last_written_shard.store(response.shard, Ordering::Relaxed);
                *self.shared.updates.lock().entry(response.node).or_default() += 1;
            }
            match (end, pace) {
                (Completion::Ok(_), Pace::ClosedLoop(time)) => sleep(time).await,
                (Completion::Ok(_), Pace::OpenLoop(_)) => {}
                _ => sleep(BACKOFF).await,
            }
        }
    }

    async fn read_last(mut self, keys: Vec<String>, nodes: u64) {
        for key in keys {
            for node in 1..=nodes {
                let request = CrdtRequest {
                    key: key.clone(),
                    action: CrdtAction::LastRead,
                    node: Some(node),
                    demand: Demand::One,
                    session: None,
                };
                let begun = Instant::now();
                while self.execute(request.clone().into()).await.crdt().is_none() {
                    if begun.elapsed() >= UNREADABLE {
                        return self.shared.violations.lock().push(format!("{request} failed"));
                    }
                    sleep(BACKOFF).await;
                }
            }
        }
    }
}
