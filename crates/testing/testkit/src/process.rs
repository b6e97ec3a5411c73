//! A child process that does not outlive its owner.

use std::io;
use std::ops::{Deref, DerefMut};
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use crate::pressure;
use crate::wait::until;

/// How a process exited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// It exited with this code.
    Code(i32),
    /// This signal terminated it.
    Signal(i32),
}

/// A child process that is killed and reaped on drop.
#[derive(Debug)]
pub struct Process(Child);

impl Process {
    /// Spawns the command.
    ///
    /// # Errors
    /// The program cannot be run.
    pub fn spawn(command: &mut Command) -> io::Result<Process> {
        pressure::print_on_panic();
        command.spawn().map(Process)
    }

    /// Sends a signal.
    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).expect("the process has not been reaped");
    }

    /// Waits for the process to exit.
    pub fn wait_exit(&mut self) -> Exit {
        let status = self.0.wait().expect("the process is a child");
        let exit = status.code().map(Exit::Code).or(status.signal().map(Exit::Signal));
        exit.expect("a process ends with a code or by a signal")
    }

    /// Like [`Process::wait_exit`], but panics on timeout.
    pub fn wait_exit_within(&mut self, timeout: Duration) -> Exit {
        until("the process exits", timeout, || self.0.try_wait().expect("the process is a child"));
        self.wait_exit()
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub fn terminate(&mut self) -> Exit {
        self.signal(Signal::TERM);
        self.wait_exit()
    }

    /// Kills and reaps the process, unless it has exited already.
    pub fn stop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Deref for Process {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.0
    }
}

impl DerefMut for Process {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.0
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Returns the state letter of a process, or `None` if it has exited or is a zombie.
#[must_use]
pub fn process_state(pid: u32) -> Option<char> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let letter = stat.rsplit_once(')')?.1.trim_start().chars().next()?;
    (!['Z', 'X'].contains(&letter)).then_some(letter)
}

/// Waits until all of these processes have exited.
///
/// # Panics
/// On timeout.
pub fn until_gone(pids: &[u32]) {
    until("the processes end", Duration::from_secs(20), || {
        pids.iter().all(|pid| has_exited(*pid)).then_some(())
    });
}

/// Whether all threads of a process have exited, and so released its files and ports.
fn has_exited(pid: u32) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).map_or(0, Iterator::count);
    threads == 0 || (threads == 1 && process_state(pid).is_none())
}
