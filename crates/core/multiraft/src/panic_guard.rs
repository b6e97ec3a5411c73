//! Guarded sections, in which a panic becomes an error instead of exiting the process.
//!
//! They wrap work that reads possibly corrupt data and can be discarded as a whole: opening the
//! storage, and applying, checkpointing or scrubbing one shard. The node's panic hook exits unless
//! [`is_guarded`]. The storage crate catches panics in database calls itself.

use std::any::Any;
use std::cell::Cell;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicUsize, Ordering};

/// A panic that happened inside [`guarded`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Panicked {
    /// The message of the panic.
    pub message: String,
}

impl fmt::Display for Panicked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "panicked: {}", self.message)
    }
}

impl std::error::Error for Panicked {}

thread_local! {
    /// The number of guarded sections that this thread is in.
    static GUARDED: Cell<usize> = const { Cell::new(0) };
}

/// The number of [`guarded_open`] sections in progress in the process.
static OPENING: AtomicUsize = AtomicUsize::new(0);

/// The name prefix of the database's threads. While it is being opened, their panics count as a
/// failure to open it.
const ENGINE_THREADS: &str = "sled";

/// Runs `f` and catches a panic on this thread.
///
/// For unwind safety, the caller must then discard everything that `f` may have partly modified.
///
/// # Errors
/// Returns the panic.
pub fn guarded<T>(f: impl FnOnce() -> T) -> Result<T, Panicked> {
    GUARDED.set(GUARDED.get() + 1);
    let result = catch_unwind(AssertUnwindSafe(f));
    GUARDED.set(GUARDED.get() - 1);
    result.map_err(|payload| Panicked { message: payload_text(payload.as_ref()).to_owned() })
}

/// Like [`guarded`], for opening the storage. Panics on the database's own threads are also
/// non-fatal in the meantime.
///
/// # Errors
/// Returns a panic on this thread.
pub fn guarded_open<T>(f: impl FnOnce() -> T) -> Result<T, Panicked> {
    OPENING.fetch_add(1, Ordering::SeqCst);
    let result = guarded(f);
    OPENING.fetch_sub(1, Ordering::SeqCst);
    result
}

/// Whether a panic of the current thread belongs to a guarded section.
#[must_use]
pub fn is_guarded() -> bool {
    if GUARDED.get() > 0 || quorate_storage::panic_is_caught() {
        return true;
    }
    let thread = std::thread::current();
    OPENING.load(Ordering::SeqCst) > 0
        && thread.name().is_some_and(|name| name.starts_with(ENGINE_THREADS))
}

/// The message of a panic.
#[must_use]
pub fn payload_text(payload: &(dyn Any + Send)) -> &str {
    if let Some(text) = payload.downcast_ref::<&'static str>() {
        text
    } else if let Some(text) = payload.downcast_ref::<String>() {
        text
    } else {
        "(a panic without a message)"
    }
}
