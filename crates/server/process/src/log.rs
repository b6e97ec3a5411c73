//! Non-blocking, rate-limited log output to standard error.
//!
//! Lines pass through a bounded queue to a writer thread, so a slow reader never blocks the node.
//! Lines that do not fit are dropped, and their count is logged once writing resumes. Each call
//! site is also rate-limited, so that remote callers cannot flood the log.
//!
//! `tracing-appender` is not used because it bounds its queue in lines instead of bytes, reserves
//! no space for errors, and can be flushed only by shutting it down.

mod queue;
mod rate_limit;

use std::io;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use tracing::{Event, Level, Metadata};

use queue::LineQueue;
use rate_limit::CallsiteLimiter;

/// The message that counts suppressed lines.
pub const LINES_LEFT_OUT: &str = "log: lines left out, they repeat";

/// Capacity of the queue.
const QUEUE_BYTES: usize = 1 << 20;
/// Extra capacity for errors, so that the reason for an exit is not dropped.
const ERROR_BYTES: usize = 64 << 10;
/// How long to wait for queued lines at exit.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which suppressed lines are reported.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// The metric label that says why lines were dropped.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct DroppedLabel {
    reason: &'static str,
}

static DROPPED: LazyLock<Family<DroppedLabel, Counter>> = LazyLock::new(Family::default);
static LIMITER: LazyLock<CallsiteLimiter> = LazyLock::new(CallsiteLimiter::default);
/// The queue, or `None` if its thread could not be spawned. Lines are then written synchronously.
static QUEUE: LazyLock<Option<Arc<LineQueue>>> = LazyLock::new(|| {
    let queue = Arc::new(LineQueue::new(QUEUE_BYTES, count("unread")));
    let writes = queue.clone();
    let run = move || {
        let mut reported = Instant::now();
        writes.write_to(&mut io::stderr(), REPORT_INTERVAL, |lost| {
            if lost > 0 {
                tracing::warn!(lines = lost, "log: lines lost, standard error was not read");
            }
            if reported.elapsed() >= REPORT_INTERVAL {
                reported = Instant::now();
                LIMITER.report();
            }
        });
    };
    std::thread::Builder::new().name("log".to_owned()).spawn(run).ok().map(|_| queue)
});

fn count(reason: &'static str) -> Counter {
    DROPPED.get_or_create_owned(&DroppedLabel { reason })
}

/// Returns the counters of dropped lines, by reason.
pub fn dropped() -> Family<DroppedLabel, Counter> {
    DROPPED.clone()
}

/// Queues formatted lines for standard error. Each call to `write` must pass one line.
#[derive(Debug)]
pub struct Writer {
    limit: usize,
}

impl Writer {
    /// Returns a writer for lines of `level`.
    #[must_use]
    pub fn of(level: Level) -> Self {
        let more = if level == Level::ERROR { ERROR_BYTES } else { 0 };
        Self { limit: QUEUE_BYTES + more }
    }
}

impl io::Write for Writer {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        match &*QUEUE {
            Some(queue) => queue.push(line, self.limit),
            None => io::stderr().write_all(line)?,
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes a plain line to standard error, in order with the log.
pub fn line(text: &str) {
    // There is nowhere to report a failure.
    let _ = io::Write::write_all(&mut Writer::of(Level::ERROR), format!("{text}\n").as_bytes());
}

/// Waits until all queued lines are written, but at most a second, so that a stalled reader cannot
/// keep the process alive.
pub fn flush() {
    LIMITER.report();
    if let Some(queue) = &*QUEUE {
        queue.flush(FLUSH_TIMEOUT);
    }
}

/// Ends the log with the output of `log_last` and flushes it. Later lines from other threads are
/// discarded, so that the reason for an exit comes last.
pub(crate) fn finish_with(log_last: impl FnOnce()) {
    LIMITER.report();
    let Some(queue) = &*QUEUE else { return log_last() };
    queue.close_to_others();
    log_last();
    queue.flush(FLUSH_TIMEOUT);
}

/// Returns whether `event` is within the rate limit of its call site. Fatal errors and debug and
/// trace events are exempt.
#[must_use]
pub fn admits(event: &Event<'_>) -> bool {
    if is_exempt(event.metadata()) || LIMITER.admits(event) {
        return true;
    }
    count("repeated").inc();
    false
}

fn is_exempt(metadata: &Metadata<'_>) -> bool {
    *metadata.level() > Level::INFO
        || metadata.target().starts_with(module_path!())
        || metadata.fields().field("exit_code").is_some()
}
