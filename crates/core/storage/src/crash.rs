//! Crash points, at which tests kill the process to check recovery.
//!
//! They surround each write to storage and to the node's identity file. In a debug build, the
//! process sends itself SIGKILL at the point selected by `arm`. In a release build they compile to
//! nothing.

#[cfg(debug_assertions)]
use std::sync::atomic::{AtomicU64, Ordering};

/// Points passed since the process started or [`arm`] was called.
#[cfg(debug_assertions)]
static PASSED: AtomicU64 = AtomicU64::new(0);

/// The number of the point at which the process dies; 0 means never.
#[cfg(debug_assertions)]
static FATAL: AtomicU64 = AtomicU64::new(0);

/// Restarts the count, and kills the process at the `fatal`-th point from here (0 for never).
#[cfg(debug_assertions)]
pub fn arm(fatal: u64) {
    PASSED.store(0, Ordering::SeqCst);
    FATAL.store(fatal, Ordering::SeqCst);
}

/// Returns the points passed since [`arm`].
#[cfg(debug_assertions)]
pub fn passed() -> u64 {
    PASSED.load(Ordering::SeqCst)
}

/// Marks a crash point. `name` is printed if the process is killed here.
#[cfg(debug_assertions)]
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

/// Marks a crash point. Does nothing in a release build.
#[cfg(not(debug_assertions))]
#[inline(always)]
pub fn point(_name: &'static str) {}
