//! Starts and stops the threads of the engine.

use std::io;
use std::thread::JoinHandle;

use super::{Engine, EngineOptions};
use crate::apply::checkpointer::Checkpointer;
use crate::apply::pool::ApplyThread;
use crate::catch_up::CatchUpThread;
use crate::log_writer::{LogInput, LogWriter};
use crate::mailbox::input::Input;
use crate::replica::lagging::CatchUpInput;

#[derive(Default)]
pub(super) struct Threads {
    checkpointer: Option<JoinHandle<()>>,
    loops: Vec<JoinHandle<()>>,
    apply: Vec<JoinHandle<()>>,
    catch_up: Option<JoinHandle<()>>,
    log: Option<JoinHandle<()>>,
}

impl Engine {
    pub(super) fn start_threads(&self, parts: EngineOptions) -> io::Result<()> {
        let fatal = parts.fatal;
        let mut threads = self.threads.lock();
        let sled = parts.log.database().clone();
        for (number, combiner) in self.loops.iter().cloned().enumerate() {
            threads.loops.push(spawn(&format!("engine-{number}"), move || combiner.run())?);
        }
        for (number, inbox) in self.apply.inboxes().enumerate() {
            let thread = ApplyThread {
                inbox: inbox.clone(),
                budget: parts.budget.clone(),
                map: parts.map.clone(),
                staged: self.staged.clone(),
                metrics: parts.metrics.clone(),
                responses: Default::default(),
                unflushed: Vec::new(),
                appliers: Default::default(),
            };
            threads.apply.push(spawn(&format!("apply-{number}"), move || thread.run())?);
        }
        let catch_up = CatchUpThread {
            inbox: self.catch_up.clone(),
            data_dir: parts.log.dir().to_owned(),
            disk: sled.disk().clone(),
            shards: self.shards.clone(),
            loops: self.loops.clone(),
            outbox: parts.outbox.clone(),
            snapshots: parts.snapshots,
            metrics: parts.metrics.clone(),
            groups: Default::default(),
        };
        threads.catch_up = Some(spawn("catch-up", move || catch_up.run())?);
        // The recovered log is already durable.
        self.progress.set_durable(parts.log.last_sequence());
        let writer = LogWriter {
            log: parts.log,
            inbox: self.log.clone(),
            loops: self.loops.clone(),
            outbox: parts.outbox,
            progress: self.progress.clone(),
            cpu_pressure: self.cpu_pressure.clone(),
            syncs: sled.sync_monitor().clone(),
            metrics: parts.metrics.clone(),
        };
        threads.log = Some(spawn("log-writer", move || {
            if let Err(error) = writer.run() {
                fatal.exit(&error);
            }
        })?);
        let checkpointer = Checkpointer {
            control: self.checkpoints.clone(),
            shards: self.shards.clone(),
            budget: parts.budget,
            limits: parts.limits,
            fatal: parts.fatal,
            apply: self.apply.clone(),
            loops: self.loops.clone(),
            metrics: parts.metrics,
            progress: self.progress.clone(),
            disk: sled.disk().clone(),
            database: sled,
        };
        threads.checkpointer = Some(spawn("checkpointer", move || checkpointer.run())?);
        Ok(())
    }

    /// Shuts down cleanly: checkpoints all shards, closes the log and joins all threads. Blocks
    /// until done.
    pub fn stop(&self) {
        let mut threads = self.threads.lock();
        // The checkpointer needs the apply threads and the loops, so it stops first.
        self.checkpoints.stop();
        join(threads.checkpointer.take());
        for inbox in &self.loops {
            inbox.complete(Input::Stop);
        }
        join(threads.loops.drain(..));
        self.catch_up.complete(CatchUpInput::Stop);
        join(threads.catch_up.take());
        self.apply.stop();
        join(threads.apply.drain(..));
        self.log.complete(LogInput::Close);
        join(threads.log.take());
    }
}

fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
    std::thread::Builder::new()
        .name(name.to_owned())
        .spawn(run)
        .map_err(|error| io::Error::new(error.kind(), format!("cannot start {name}: {error}")))
}

fn join(threads: impl IntoIterator<Item = JoinHandle<()>>) {
    for thread in threads {
        // A panic in the thread would already have exited the process.
        let _ = thread.join();
    }
}
