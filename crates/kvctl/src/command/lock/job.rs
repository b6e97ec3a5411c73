//! The command that runs under a lock, with all of its descendants.
//!
//! It stays in kvctl's process group, so that it can use the terminal, and so that Ctrl-Z or a
//! signal to the group reaches both. Its descendants are found through their parents instead.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::Path;
use std::pin::pin;
use std::process::Command;
use std::time::{Duration, Instant};

use quorate_platform::{adopt_orphans, process_parents};
use rustix::process::{Pid, Signal, WaitOptions, kill_process, test_kill_process, wait};
use tokio::signal::unix;

use super::signals::{Signals, is_from_terminal, listen_for};
use crate::exit::Exit;
use crate::failure::{Failure, Result};

/// How often to look for processes that are being stopped.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How long to wait after SIGKILL, which a process that is stuck in the kernel can outlast.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// A running command.
pub struct Job {
    pid: Pid,
    /// The command's exit code, once it has been reaped.
    code: Option<u8>,
    /// Children that this process had before it became kvctl, such as a shell's `>(tee log)`.
    inherited: Vec<i32>,
    child_exits: unix::Signal,
    kill_after: Duration,
}

impl Job {
    /// Starts the command. A failure has the exit code that a shell would report.
    pub fn spawn(command: &mut Command, kill_after: Duration) -> Result<Job> {
        let child_exits = listen_for(Signal::CHILD)?;
        adopt_orphans();
        let inherited = descendants(&[]);
        let child = command.spawn().map_err(|error| Failure {
            exit: Exit::Child(if error.kind() == ErrorKind::NotFound { 127 } else { 126 }),
            ..Failure::file(Path::new(command.get_program()), &error)
        })?;
        Ok(Job { pid: Pid::from_child(&child), code: None, inherited, child_exits, kill_after })
    }

    /// Waits for the command and passes signals on. Stops it if `lost` completes first.
    pub async fn supervise(
        mut self,
        lost: impl Future<Output = Failure>,
        signals: &mut Signals,
    ) -> Result<Exit> {
        let (mut lost, mut is_aborted) = (pin!(lost), false);
        let exit = loop {
            tokio::select! {
                biased;
                failure = &mut lost => break Err(failure),
                signal = signals.next() => {
                    is_aborted = true;
                    self.forward(signal);
                }
                _ = self.child_exits.recv() => self.reap(),
            }
            if let Some(code) = self.code {
                is_aborted |= code > 128;
                break Ok(Exit::Child(code));
            }
        };
        // A command that ends by itself may leave a daemon behind. The children of one that was
        // killed would go on with its work without the lock.
        if is_aborted || exit.is_err() {
            self.stop().await;
        }
        exit
    }

    fn forward(&self, signal: Signal) {
        // These often mean "reload", which only the command itself expects.
        if [Signal::HUP, Signal::USR1, Signal::USR2].contains(&signal) {
            let _ = kill_process(self.pid, signal);
        } else if !is_from_terminal(signal) {
            self.signal_all(signal);
        }
    }

    async fn stop(&mut self) {
        let deadline = Instant::now() + self.kill_after;
        self.signal_all(Signal::TERM);
        // A stopped process handles no signal.
        self.signal_all(Signal::CONT);
        while !self.processes().is_empty() && deadline.elapsed() < KILL_TIMEOUT {
            if Instant::now() >= deadline {
                self.signal_all(Signal::KILL);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            self.reap();
        }
    }

    fn signal_all(&self, signal: Signal) {
        for pid in self.processes() {
            // It may just have exited.
            let _ = kill_process(pid, signal);
        }
    }

    /// Returns the job's processes that can be signalled. Parents come first, so that a script does
    /// not go on to its next line when its child dies.
    fn processes(&self) -> Vec<Pid> {
        let found = descendants(&self.inherited).into_iter().filter_map(Pid::from_raw);
        let others = found.filter(|pid| *pid != self.pid && test_kill_process(*pid).is_ok());
        self.code.is_none().then_some(self.pid).into_iter().chain(others).collect()
    }

    /// Collects the command and the adopted orphans that have exited.
    fn reap(&mut self) {
        while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
            if pid == self.pid {
                let killed = status.terminating_signal().map(|signal| 128 + signal);
                self.code = killed.or(status.exit_status()).map(|code| code as u8);
            }
        }
    }
}

/// Lists the descendants of this process breadth first, without the subtrees of `excluded`.
fn descendants(excluded: &[i32]) -> Vec<i32> {
    let own = std::process::id().cast_signed();
    let others =
        process_parents().into_iter().filter(|(id, _)| *id != own && !excluded.contains(id));
    let edges: BTreeSet<_> = others.map(|(id, parent)| (parent, id)).collect();
    let (mut found, mut next) = (vec![own], 0);
    while let Some(&parent) = found.get(next) {
        found.extend(edges.range((parent, 1)..=(parent, i32::MAX)).map(|(_, id)| id));
        next += 1;
    }
    found.split_off(1)
}
