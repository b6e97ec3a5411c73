//! Crash points, at which tests kill the process to check recovery.
//!
//! They surround each write to storage and to the node's identity file. With the `testing` feature,
//! the process sends itself SIGKILL at the point selected by `arm`. Without it they compile to
//! nothing.

#[cfg(feature = "testing")]
use std::sync::atomic::{AtomicU64, Ordering};

/// Points passed since the process started or [`arm`] was called.
#[cfg(feature = "testing")]
static PASSED: AtomicU64 = AtomicU64::new(0);

/// The number of the point at which the process dies; 0 means never.
#[cfg(feature = "testing")]
static FATAL: AtomicU64 = AtomicU64::new(0);

/// Restarts the count, and kills the process at the `fatal`-th point from here (0 for never).
#[cfg(feature = "testing")]
pub fn arm(fatal: u64) {
    PASSED.store(0, Ordering::SeqCst);
    FATAL.store(fatal, Ordering::SeqCst);
}

/// Returns the points passed since [`arm`].
#[cfg(feature = "testing")]
pub fn passed() -> u64 {
    PASSED.load(Ordering::SeqCst)
}

/// Marks a crash point. `name` is printed if the process is killed here.
#[cfg(feature = "testing")]
pub fn point(name: &'static str) {
    let number = PASSED.fetch_add(1, Ordering::SeqCst) + 1;
    if number == FATAL.load(Ordering::SeqCst) {
        eprintln!("killed at crash point {number}, {name}");
        let me = rustix::process::getpid();
        rustix::process::kill_process(me, rustix::process::Signal::KILL).ok();
        // Until the signal arrives, nothing more may be written.
        loop {
            std::thread::park();
        }
    }
}

/// Marks a crash point. Does nothing without the `testing` feature.
#[cfg(not(feature = "testing"))]
#[inline(always)]
pub fn point(_name: &'static str) {}
