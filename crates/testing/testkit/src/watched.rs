//! A child process whose output tests can wait for, optionally on a pseudo-terminal.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::process::{ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;
use std::time::{Duration, Instant};

use rustix::fs::{Mode, OFlags, open};
use rustix::process::Signal;
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};

use crate::process::{Exit, Process};
use crate::wait::TIMEOUT;

/// A child process, killed on drop.
#[derive(Debug)]
pub struct WatchedProcess {
    child: Process,
    /// The limit on each wait.
    pub timeout: Duration,
    /// The master side of its pseudo-terminal.
    terminal: Option<File>,
    lines: Receiver<String>,
    /// Lines received but not yet matched.
    pub seen: Vec<String>,
}

impl WatchedProcess {
    /// Spawns the command without input, capturing standard output and standard error.
    pub fn spawn(command: &mut Command) -> WatchedProcess {
        WatchedProcess::spawn_piped(command.stdin(Stdio::null()))
    }

    /// Like [`WatchedProcess::spawn`], and returns a pipe to the standard input.
    pub fn spawn_with_input(command: &mut Command) -> (WatchedProcess, ChildStdin) {
        let mut process = WatchedProcess::spawn_piped(command.stdin(Stdio::piped()));
        let input = process.child.stdin.take().expect("its input is a pipe");
        (process, input)
    }

    fn spawn_piped(command: &mut Command) -> WatchedProcess {
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child =
            Process::spawn(command).unwrap_or_else(|e| panic!("{command:?} starts: {e}"));
        let (sender, lines) = channel();
        watch(child.stdout.take().expect("its output is a pipe"), sender.clone());
        watch(child.stderr.take().expect("its errors are a pipe"), sender);
        WatchedProcess { child, timeout: TIMEOUT, terminal: None, lines, seen: Vec::new() }
    }

    /// Spawns the command on a new pseudo-terminal.
    pub fn spawn_on_terminal(command: &mut Command) -> WatchedProcess {
        let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
        let ours = openpt(flags).expect("a terminal");
        grantpt(&ours).expect("it is ours");
        unlockpt(&ours).expect("it is ours");
        let name = ptsname(&ours, Vec::new()).expect("its other end has a name");
        let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
        let theirs = open(&*name, flags, Mode::empty()).expect("its other end opens");
        let again = || Stdio::from(theirs.try_clone().expect("an open file can be duplicated"));
        command.stdin(again()).stdout(again()).stderr(again());
        let child = Process::spawn(command).unwrap_or_else(|e| panic!("{command:?} starts: {e}"));
        // Close this process's copies of the child's side.
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let terminal = File::from(ours);
        let (sender, lines) = channel();
        watch(terminal.try_clone().expect("an open file can be duplicated"), sender);
        WatchedProcess {
            child,
            timeout: TIMEOUT,
            terminal: Some(terminal),
            lines,
            seen: Vec::new(),
        }
    }

    /// Like [`WatchedProcess::spawn_on_terminal`], but with a controlling terminal, so that Ctrl-C
    /// sends a signal. Needs the program `setsid`.
    pub fn spawn_controlled(command: &Command) -> WatchedProcess {
        // setsid execs the command, so the process id is the command's.
        let mut controlled = Command::new("setsid");
        controlled.arg("--ctty").arg(command.get_program()).args(command.get_args());
        for (name, value) in command.get_envs() {
            match value {
                Some(value) => controlled.env(name, value),
                None => controlled.env_remove(name),
            };
        }
        WatchedProcess::spawn_on_terminal(&mut controlled)
    }

    /// Writes text verbatim to the terminal. Ctrl-C is `"\x03"`.
    pub fn type_in(&mut self, text: &str) {
        let terminal = self.terminal.as_mut().expect("the program has a terminal");
        terminal.write_all(text.as_bytes()).expect("the program holds the terminal open");
    }

    /// Waits for an unmatched line that contains all of `parts`.
    ///
    /// # Panics
    /// On timeout.
    pub fn line(&mut self, parts: &[&str]) -> String {
        let wanted = |line: &String| parts.iter().all(|part| line.contains(part));
        self.line_where(&format!("with {parts:?}"), wanted)
    }

    /// Waits for an unmatched line that is `wanted`.
    ///
    /// # Panics
    /// On timeout, with `what` in the message.
    pub fn line_where(&mut self, what: &str, wanted: impl Fn(&String) -> bool) -> String {
        if let Some(at) = self.seen.iter().position(&wanted) {
            return self.seen.remove(at);
        }
        let deadline = Instant::now() + self.timeout;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            match self.lines.recv_timeout(left) {
                Ok(line) if wanted(&line) => return line,
                Ok(line) => self.seen.push(line),
                Err(_) => panic!("no line {what} among:\n{}", self.seen.join("\n")),
            }
        }
    }

    /// Returns all unmatched lines up to the end of the output.
    pub fn rest(&mut self) -> Vec<String> {
        self.seen.extend(self.lines.iter());
        std::mem::take(&mut self.seen)
    }

    /// Discards the unmatched lines received so far.
    pub fn forget(&mut self) {
        self.seen.clear();
        while self.lines.try_recv().is_ok() {}
    }

    /// The process id.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal.
    pub fn signal(&self, signal: Signal) {
        self.child.signal(signal);
    }

    /// Waits for the process to exit.
    pub fn wait_exit(&mut self) -> Exit {
        self.child.wait_exit_within(self.timeout)
    }
}

impl Drop for WatchedProcess {
    fn drop(&mut self) {
        self.child.stop();
        if thread::panicking() {
            self.seen.extend(self.lines.try_iter());
            let tail = &self.seen[self.seen.len().saturating_sub(60)..];
            eprintln!("--- the end of the process's output\n{}", tail.join("\n"));
        }
    }
}

/// Forwards a stream's lines until its end, which a terminal reports as an error.
fn watch(stream: impl io::Read + Send + 'static, to: Sender<String>) {
    thread::spawn(move || {
        let mut stream = BufReader::new(stream);
        let mut line = Vec::new();
        while stream.read_until(b'\n', &mut line).is_ok_and(|count| count > 0) {
            // The receiver is gone once the test has finished.
            let _ = to.send(String::from_utf8_lossy(&line).trim_end().to_owned());
            line.clear();
        }
    });
}
