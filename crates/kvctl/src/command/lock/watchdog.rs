//! A second process that ends the command if kvctl dies without doing so, as after SIGKILL or a
//! crash. It learns of that from the end of its standard input.

use std::io::{self, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, test_kill_process};

use super::tree::{KILL_TIMEOUT, POLL_INTERVAL, descendants, send};

/// The only argument of a kvctl that runs as a watchdog.
pub const ARGUMENT: &str = "--lock-watchdog";

/// The connection to a watchdog. Dropping it ends the watched command.
pub struct Watchdog(Child);

impl Watchdog {
    pub fn spawn() -> io::Result<Watchdog> {
        let mut command = Command::new(std::env::current_exe()?);
        command.arg(ARGUMENT).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        // Signals to kvctl's process group must not reach it.
        command.process_group(0).spawn().map(Watchdog)
    }

    pub fn watch(&mut self, command: Pid, kill_after: Duration) {
        let text = format!("{} {}", command.as_raw_nonzero(), kill_after.as_millis());
        if let Some(input) = &mut self.0.stdin {
            // The lock does not depend on a watchdog that was killed.
            let _ = input.write_all(text.as_bytes());
        }
    }

    /// Ends the watchdog without any effect on the command.
    pub fn dismiss(mut self) {
        // If it was killed and has been reaped, its process id may be another's.
        if matches!(self.0.try_wait(), Ok(None)) && self.0.kill().is_ok() {
            let _ = self.0.wait();
        }
    }
}

/// Runs as the watchdog.
pub fn run() {
    let input = io::read_to_string(io::stdin()).unwrap_or_default();
    let Some((command, kill_after)) = watched(&input) else { return };
    let (mut processes, started) = (vec![command], Instant::now());
    processes.extend(descendants(&processes, &[]));
    send(&processes, Signal::TERM);
    send(&processes, Signal::CONT);
    while !processes.is_empty() && started.elapsed() < kill_after + KILL_TIMEOUT {
        std::thread::sleep(POLL_INTERVAL);
        processes.retain(|pid| test_kill_process(*pid).is_ok());
        processes.extend(descendants(&processes, &[]));
        if started.elapsed() >= kill_after {
            send(&processes, Signal::KILL);
        }
    }
}

/// Returns the arguments of [`Watchdog::watch`], if it was called.
fn watched(input: &str) -> Option<(Pid, Duration)> {
    let (pid, millis) = input.split_once(' ')?;
    let pid = Pid::from_raw(pid.parse().ok().filter(|pid| *pid > 1)?)?;
    Some((pid, Duration::from_millis(millis.parse().ok()?)))
}
