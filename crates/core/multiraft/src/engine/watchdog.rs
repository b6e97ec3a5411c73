//! Exits the process if the disk hangs, so that the other nodes can take over.
//!
//! The watchdog covers every sync in the data directory (log, checkpoints, snapshot installs, node
//! records and `MARK`) and the log writer's plain writes. Its thread does no I/O and takes no lock
//! that is held across a sync. It runs until the engine is dropped, because a clean shutdown also
//! syncs.
//!
//! It counts its own polls rather than elapsed time, so a paused process is not mistaken for a hung
//! disk.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use quorate_storage::SyncMonitor;

use crate::fatal::FatalHook;

/// A disk sync that takes longer than this is considered hung.
pub const SYNC_TIMEOUT: Duration = Duration::from_secs(30);
/// The polling interval.
const WATCH_INTERVAL: Duration = Duration::from_millis(250);

/// A handle to the watchdog thread, which exits when this is dropped.
pub(crate) struct Watchdog {
    end: Arc<StopSignal>,
    /// The age of the oldest disk operation in progress, in milliseconds.
    busy_ms: Arc<AtomicU64>,
}

#[derive(Default)]
struct StopSignal {
    stopped: Mutex<bool>,
    changed: Condvar,
}

/// The minimum duration of an operation seen by this many polls.
fn seen(readings: u32) -> Duration {
    WATCH_INTERVAL * readings.saturating_sub(1)
}

impl Watchdog {
    /// Starts a thread that calls `fatal` if a disk operation exceeds `sync_timeout`.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub(crate) fn start(
        syncs: Arc<SyncMonitor>,
        sync_timeout: Duration,
        fatal: FatalHook,
    ) -> io::Result<Self> {
        let watchdog = Self { end: Arc::default(), busy_ms: Arc::default() };
        let (end, busy_ms) = (watchdog.end.clone(), watchdog.busy_ms.clone());
        let readings_max = sync_timeout.div_duration_f64(WATCH_INTERVAL).ceil() as u32;
        std::thread::Builder::new().name("watchdog".to_owned()).spawn(move || {
            let mut stopped = end.stopped.lock();
            while !*stopped {
                let readings = syncs.tick();
                busy_ms.store(seen(readings).as_millis() as u64, Ordering::Relaxed);
                if let Some(error) = syncs.hanging(readings_max) {
                    fatal.exit(&error);
                }
                end.changed.wait_for(&mut stopped, WATCH_INTERVAL);
            }
        })?;
        Ok(watchdog)
    }

    /// The age of the oldest disk operation in progress, rounded down to [`WATCH_INTERVAL`].
    pub(crate) fn disk_busy_for(&self) -> Duration {
        Duration::from_millis(self.busy_ms.load(Ordering::Relaxed))
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        *self.end.stopped.lock() = true;
        self.end.changed.notify_all();
    }
}

#[cfg(test)]
mod tests;
