//! Manages the child process of one dev cluster node.

use std::io;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, AsyncRead, BufReader};
use tokio::process::{Child, ChildStdin, Command};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::NodeSpec;
use super::log::NodeLog;

/// Longer output lines are truncated, to bound memory use.
const LINE_BYTES_MAX: usize = 64 * 1024;

/// How long to wait for the remaining output after a child exits. A grandchild could keep the pipes
/// open.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(1);

/// A node and its process.
pub(super) struct DevNode {
    pub(super) spec: NodeSpec,
    process: Option<ChildProcess>,
    /// Shared by stdout and stderr, and kept across restarts.
    log: Arc<Mutex<NodeLog>>,
}

struct ChildProcess {
    child: Child,
    pid: Pid,
    paused: bool,
    /// Tasks that copy stdout and stderr to the log.
    readers: Vec<JoinHandle<()>>,
    /// Never written to. The child exits when this pipe closes.
    _stdin: Option<ChildStdin>,
}

/// The state of a node's process, as known to the supervisor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProcessState {
    Running(Pid),
    Paused(Pid),
    Stopped,
}

impl DevNode {
    pub(super) fn new(spec: NodeSpec) -> Self {
        let log = NodeLog::new(spec.id, spec.log.clone(), spec.shows_log);
        Self { spec, process: None, log: Arc::new(Mutex::new(log)) }
    }

    pub(super) fn state(&self) -> ProcessState {
        match &self.process {
            None => ProcessState::Stopped,
            Some(process) if process.paused => ProcessState::Paused(process.pid),
            Some(process) => ProcessState::Running(process.pid),
        }
    }

    /// Starts the node, which must be stopped.
    pub(super) fn spawn(&mut self, binary: &Path) -> io::Result<Pid> {
        assert!(self.process.is_none(), "node {} already has a process", self.spec.id);
        let mut child = Command::new(binary)
            .args(&self.spec.arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .process_group(0)
            .kill_on_drop(true)
            .spawn()?;
        let pid = child
            .id()
            .and_then(|pid| i32::try_from(pid).ok())
            .and_then(Pid::from_raw)
            .ok_or_else(|| io::Error::other("the process has no id"))?;
        let log = || Arc::clone(&self.log);
        let stdout = child.stdout.take().map(|out| tokio::spawn(copy_output(out, log())));
        let stderr = child.stderr.take().map(|err| tokio::spawn(copy_output(err, log())));
        let readers = stdout.into_iter().chain(stderr).collect();
        let stdin = child.stdin.take();
        self.process = Some(ChildProcess { child, pid, paused: false, readers, _stdin: stdin });
        Ok(pid)
    }

    /// Waits for the process to exit, or forever if there is none. Cancel-safe.
    pub(super) async fn wait(&mut self) -> io::Result<ExitStatus> {
        let Some(process) = &mut self.process else { return std::future::pending().await };
        let status = process.child.wait().await;
        // Print the remaining output before the exit is reported.
        let remaining_output = async {
            // Remove each task as it finishes, so that it is not polled again after cancellation.
            while let Some(reader) = process.readers.last_mut() {
                let _ = reader.await;
                process.readers.pop();
            }
        };
        let _ = timeout(OUTPUT_TIMEOUT, remaining_output).await;
        self.process = None;
        status
    }

    /// Sends a signal to the process, unless it has been reaped.
    pub(super) fn signal(&self, signal: Signal) {
        if let Some(process) = &self.process
            // The pid cannot be reused until the child is reaped.
            && process.child.id().is_some()
        {
            let _ = kill_process(process.pid, signal);
        }
    }

    pub(super) fn pause(&mut self) {
        self.signal(Signal::STOP);
        if let Some(process) = &mut self.process {
            process.paused = true;
        }
    }

    /// Resumes a paused process.
    pub(super) fn resume(&mut self) {
        self.signal(Signal::CONT);
        if let Some(process) = &mut self.process {
            process.paused = false;
        }
    }

    /// Requests a graceful shutdown, and resumes the process so that it can handle the signal.
    pub(super) fn terminate(&mut self) {
        self.log.lock().begin_shutdown();
        self.signal(Signal::TERM);
        self.resume();
    }
}

/// Copies a child's output to the node's log, line by line.
async fn copy_output(stream: impl AsyncRead + Unpin, log: Arc<Mutex<NodeLog>>) {
    let mut reader = BufReader::new(stream);
    let mut line = Vec::new();
    loop {
        line.clear();
        match read_line(&mut reader, &mut line).await {
            Ok(true) => log.lock().line(&String::from_utf8_lossy(&line)),
            Ok(false) | Err(_) => return,
        }
    }
}

/// Reads a line without its newline, truncated to [`LINE_BYTES_MAX`]. Returns `false` at the end of
/// input.
async fn read_line(
    reader: &mut (impl AsyncBufReadExt + Unpin),
    line: &mut Vec<u8>,
) -> io::Result<bool> {
    let mut any = false;
    loop {
        let chunk = reader.fill_buf().await?;
        if chunk.is_empty() {
            return Ok(any);
        }
        any = true;
        let end = chunk.iter().position(|byte| *byte == b'\n');
        let taken = end.unwrap_or(chunk.len());
        let room = LINE_BYTES_MAX.saturating_sub(line.len());
        line.extend_from_slice(&chunk[..taken.min(room)]);
        let used = taken + usize::from(end.is_some());
        reader.consume(used);
        if end.is_some() {
            return Ok(true);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn long_lines_are_truncated_and_the_last_needs_no_newline() {
        let long = "x".repeat(LINE_BYTES_MAX + 5);
        let input = format!("a\n{long}\n\nb");
        let mut reader = BufReader::new(input.as_bytes());
        let mut lengths = Vec::new();
        let mut line = Vec::new();
        while read_line(&mut reader, &mut line).await.unwrap() {
            lengths.push(line.len());
            line.clear();
        }
        assert_eq!(lengths, [1, LINE_BYTES_MAX, 0, 1]);
    }
}
