//! The command that runs under a lock, with all of its descendants.
//!
//! It stays in kvctl's process group, so that it can use the terminal, and so that Ctrl-Z or a
//! signal to the group reaches both. Its descendants are found through their parents instead.

use std::io::ErrorKind;
use std::path::Path;
use std::pin::pin;
use std::process::Command;
use std::time::{Duration, Instant};

use quorate_util::platform::adopt_orphans;
use rustix::process::{Pid, Signal, WaitOptions, getpid, test_kill_process, wait};
use tokio::signal::unix;

use super::signals::{Signals, TERMINATING, is_from_terminal, listen_for};
use super::tree::{KILL_TIMEOUT, POLL_INTERVAL, descendants, send};
use super::watchdog::Watchdog;
use crate::exit::Exit;
use crate::failure::{Failure, Result};

/// How long the descendants of a suspended command have to restore the terminal and stop as well.
const SUSPEND_GRACE: Duration = Duration::from_millis(100);

/// A running command.
pub struct Job {
    pid: Pid,
    /// The command's exit code, once it has been reaped.
    code: Option<u8>,
    /// Whether the command has stopped, and kvctl has not followed it yet.
    is_suspended: bool,
    /// The children that are not part of the job: the watchdog, or a shell's `>(tee log)`.
    unrelated: Vec<Pid>,
    watchdog: Option<Watchdog>,
    child_changes: unix::Signal,
    stops: Signals,
    continues: unix::Signal,
    kill_after: Duration,
}

impl Job {
    /// Starts the command. A failure has the exit code that a shell would report.
    pub fn spawn(
        command: &mut Command,
        kill_after: Duration,
        mut watchdog: Option<Watchdog>,
    ) -> Result<Job> {
        let child_changes = listen_for(Signal::CHILD)?;
        let (stops, continues) = (Signals::stopping()?, listen_for(Signal::CONT)?);
        adopt_orphans();
        let unrelated = descendants(&[getpid()], &[]);
        let child = command.spawn().map_err(|error| Failure {
            exit: Exit::Child(if error.kind() == ErrorKind::NotFound { 127 } else { 126 }),
            ..Failure::file(Path::new(command.get_program()), &error)
        })?;
        let pid = Pid::from_child(&child);
        if let Some(watchdog) = &mut watchdog {
            watchdog.watch(pid, kill_after);
        }
        Ok(Job {
            pid,
            code: None,
            is_suspended: false,
            unrelated,
            watchdog,
            child_changes,
            stops,
            continues,
            kill_after,
        })
    }

    /// Waits for the command and passes signals on. Stops it if `lost` completes first.
    pub async fn supervise(
        mut self,
        lost: impl Future<Output = Failure>,
        signals: &mut Signals,
    ) -> Result<Exit> {
        let (mut lost, mut is_aborted, mut should_suspend) = (pin!(lost), false, false);
        let exit = loop {
            tokio::select! {
                biased;
                failure = &mut lost => break Err(failure),
                signal = signals.next() => {
                    is_aborted = true;
                    self.forward(signal);
                }
                signal = self.stops.next() => {
                    should_suspend = true;
                    if !is_from_terminal(signal) {
                        self.signal_all(signal);
                    }
                }
                _ = self.continues.recv() => {
                    if std::mem::take(&mut should_suspend) {
                        self.signal_all(Signal::CONT);
                    }
                }
                _ = self.child_changes.recv() => self.reap(),
                // Renewals go on for as long as the command runs.
                () = tokio::time::sleep(SUSPEND_GRACE), if should_suspend && self.is_suspended => {
                    self.is_suspended = false;
                    self.signal_all(Signal::STOP);
                    send(&[getpid()], Signal::STOP);
                }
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
        // Handlers stay installed, so a write to the terminal under `stty tostop` would spin.
        tokio::spawn(async move {
            loop {
                if self.stops.next().await == Signal::TTOU {
                    send(&[getpid()], Signal::STOP);
                }
            }
        });
        exit
    }

    fn forward(&self, signal: Signal) {
        // The others have meanings, such as "reload", that only the command itself expects.
        if !TERMINATING.contains(&signal) {
            send(&[self.pid], signal);
        } else if !is_from_terminal(signal) {
            self.signal_all(signal);
        }
    }

    async fn stop(&mut self) {
        let (started, limit) = (Instant::now(), self.kill_after.saturating_add(KILL_TIMEOUT));
        self.signal_all(Signal::TERM);
        // A stopped process handles no signal.
        self.signal_all(Signal::CONT);
        while !self.processes().is_empty() && started.elapsed() < limit {
            if started.elapsed() >= self.kill_after {
                self.signal_all(Signal::KILL);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            self.reap();
        }
    }

    fn signal_all(&self, signal: Signal) {
        send(&self.processes(), signal);
    }

    /// Returns the job's processes that can be signalled. Parents come first, so that a script does
    /// not go on to its next line when its child dies.
    fn processes(&self) -> Vec<Pid> {
        let found = descendants(&[getpid()], &self.unrelated).into_iter();
        let others = found.filter(|pid| *pid != self.pid && test_kill_process(*pid).is_ok());
        self.code.is_none().then_some(self.pid).into_iter().chain(others).collect()
    }

    /// Collects the command and the adopted orphans that have exited.
    fn reap(&mut self) {
        let options = WaitOptions::NOHANG | WaitOptions::UNTRACED | WaitOptions::CONTINUED;
        while let Ok(Some((pid, status))) = wait(options) {
            if pid == self.pid {
                self.is_suspended = status.stopped();
                let killed = status.terminating_signal().map(|signal| 128 + signal);
                self.code = killed.or(status.exit_status()).map(|code| code as u8);
            }
        }
        // The command's process id can now be reused.
        if let Some(watchdog) = self.watchdog.take_if(|_| self.code.is_some()) {
            watchdog.dismiss();
        }
    }
}
