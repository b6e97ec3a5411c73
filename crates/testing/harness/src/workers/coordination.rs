//! The processes of the workloads for watches, cuts and locks.
//!
//! The configured processes write or contend for locks. A few *observers* run beside them.

mod actor;
mod etcd;
mod holder;
mod reader;
mod watcher;
mod writer;

use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_checker::coordination::Subject;
use quorate_client::Client;

use super::{PROCESSES, Process, Workers};
use crate::clients::{ClientKind, Native, WorkerClient, config, native};
use crate::workload::{Generator, PROCESSES_MAX};
use actor::Actor;

pub(super) use actor::Frontier;

/// The number of processes that write large values while a fault asks for them.
const FILLERS: usize = 8;

/// How often an idle one of them checks for that.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Workers {
    fn connect(&self, number: u64) -> Client {
        let kind = if number.is_multiple_of(2) { ClientKind::Pipeline } else { ClientKind::Unary };
        let mut endpoints = self.endpoints.clone();
        endpoints.rotate_left(number as usize % self.endpoints.len());
        let config = config(&endpoints, self.load.tls.as_ref()).timeout(self.load.timeout);
        native(config, kind).keyspace(self.keyspace())
    }

    pub(super) fn spawn_coordination(&mut self, subject: Subject) {
        // With separate clients, no token orders the writes of different processes.
        let clients: Vec<Client> = (0..PROCESSES).map(|number| self.connect(number)).collect();
        let (load, tasks) = (&self.load, &mut self.tasks);
        let mut actors = (0..)
            .zip(clients.iter().cycle())
            .map(|(number, client)| Actor::new(number, client.clone(), load, self.shared.clone()));
        let mut actor = || actors.next().expect("the iterator is endless");
        tasks.extend((0..load.processes).map(|_| match subject {
            Subject::Watch | Subject::Snapshot => tokio::spawn(writer::run(actor(), subject)),
            Subject::Lock => tokio::spawn(holder::run(actor())),
        }));
        match subject {
            Subject::Watch => {
                tasks.push(tokio::spawn(reader::read_cuts(actor())));
                self.watchers
                    .extend(watcher::STYLES.map(|it| tokio::spawn(watcher::run(actor(), it))));
            }
            Subject::Snapshot => {
                tasks.extend((0..3).map(|_| tokio::spawn(reader::read_cuts(actor()))));
                tasks.push(tokio::spawn(reader::read_strict_cuts(actor())));
            }
            Subject::Lock => tasks.push(tokio::spawn(reader::scan_leased_keys(actor()))),
        }
        for Actor { number, client, shared, .. } in actors.take(FILLERS) {
            let sender = WorkerClient::Native(Native::new(client, Vec::new(), false));
            tasks.push(tokio::spawn(
                Process { number, sender, shared }.fill(load.generator(number)),
            ));
        }
    }

    /// Returns a function that tells whether the observers have seen all writes up to this call.
    pub(crate) fn observers_caught_up(&self) -> impl Fn() -> bool {
        let written = self.shared.frontier.lock().written;
        move || self.shared.frontier.lock().observed.values().all(|time| *time >= written)
    }

    /// Reads the final state, and lets the watchers run up to it.
    pub(super) async fn finish_coordination(&mut self, subject: Subject) {
        let actor = Actor::new(PROCESSES_MAX, self.connect(0), &self.load, self.shared.clone());
        match subject {
            Subject::Watch | Subject::Snapshot => reader::read_last_cut(&actor).await,
            Subject::Lock => reader::scan_last(&actor).await,
        }
        for watcher in std::mem::take(&mut self.watchers) {
            watcher.await.expect("a watcher does not panic");
        }
    }
}

impl Process {
    async fn fill(mut self, mut generator: Generator) {
        while !self.shared.stop.load(Ordering::SeqCst) {
            if self.shared.heavy.load(Ordering::SeqCst) {
                self.execute(generator.next(true)).await;
            } else {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }
}
