//! The queue between logging threads and standard error.

#[cfg(test)]
mod tests;

use std::io::Write;
use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use prometheus_client::metrics::counter::Counter;

/// A queue of lines, bounded in bytes. Only the writer thread blocks on the output.
pub(super) struct LineQueue {
    waiting: Mutex<QueueState>,
    /// Notified when lines are queued.
    available: Condvar,
    /// Notified when lines have been written.
    written: Condvar,
    lost: Counter,
}

#[derive(Default)]
struct QueueState {
    /// Concatenated complete lines.
    lines: Vec<u8>,
    /// Lines dropped since the last report.
    lost: u64,
    /// Total bytes queued. `done` counts those whose write has finished or failed.
    accepted: u64,
    done: u64,
    /// Threads that are exiting the process. If there are any, only their lines are accepted.
    exiting: Vec<ThreadId>,
}

impl LineQueue {
    /// Creates an empty queue. `bytes` is a capacity hint, and `lost` counts dropped lines.
    pub(super) fn new(bytes: usize, lost: Counter) -> Self {
        let lines = Vec::with_capacity(bytes.min(8 << 10));
        let waiting = Mutex::new(QueueState { lines, ..QueueState::default() });
        Self { waiting, available: Condvar::new(), written: Condvar::new(), lost }
    }

    /// Queues a line, or drops it if the queue would exceed `limit` bytes.
    pub(super) fn push(&self, line: &[u8], limit: usize) {
        let mut waiting = self.waiting.lock();
        if !waiting.exiting.is_empty() && !waiting.exiting.contains(&thread::current().id()) {
            return;
        }
        if waiting.lines.len() + line.len() > limit {
            waiting.lost += 1;
            self.lost.inc();
            return;
        }
        waiting.lines.extend_from_slice(line);
        waiting.accepted += line.len() as u64;
        drop(waiting);
        self.available.notify_one();
    }

    /// Accepts further lines only from threads that have called this. Any of them may be the one
    /// that sets the exit code.
    pub(super) fn close_to_others(&self) {
        self.waiting.lock().exiting.push(thread::current().id());
    }

    /// Writes lines forever. Calls `report` with the number of newly dropped lines before each
    /// write and at least once per `interval` when idle. Its output appears in place of those
    /// lines.
    pub(super) fn write_to(
        &self,
        out: &mut dyn Write,
        interval: Duration,
        mut report: impl FnMut(u64),
    ) -> ! {
        let mut lines = Vec::new();
        loop {
            let lost = self.take(&mut lines, interval);
            report(lost);
            // Ignore errors: the reader may have gone.
            let _ = out.write_all(&lines);
            self.waiting.lock().done += lines.len() as u64;
            self.written.notify_all();
            lines.clear();
        }
    }

    /// Waits up to `interval` for lines and swaps them into the empty `lines`. Returns the number
    /// dropped.
    fn take(&self, lines: &mut Vec<u8>, interval: Duration) -> u64 {
        let mut waiting = self.waiting.lock();
        if waiting.lines.is_empty() {
            self.available.wait_for(&mut waiting, interval);
        }
        std::mem::swap(&mut waiting.lines, lines);
        std::mem::take(&mut waiting.lost)
    }

    /// Waits up to `timeout` for all queued lines to be written. Returns whether they were.
    pub(super) fn flush(&self, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        let mut waiting = self.waiting.lock();
        let accepted = waiting.accepted;
        while waiting.done < accepted {
            if self.written.wait_until(&mut waiting, deadline).timed_out() {
                return waiting.done >= accepted;
            }
        }
        true
    }
}
