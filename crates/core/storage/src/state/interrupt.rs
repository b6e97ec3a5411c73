//! Stops the pinned reads of a thread once nobody waits for their result.
//!
//! The signal belongs to the thread and not to a pin, so that it covers every evaluator without
//! passing through it. Apply and checkpoints run on other threads, and are never interrupted.

use std::cell::RefCell;
use std::sync::{Arc, Weak};

use crate::error::{Result, StorageError};

thread_local! {
    static INTEREST: RefCell<Option<Weak<()>>> = const { RefCell::new(None) };
}

/// Held by whoever waits for a read. Dropping it interrupts the read.
#[derive(Debug, Default)]
pub struct ReadInterest(Arc<()>);

impl ReadInterest {
    /// Wraps `read`, whose pins fail with [`StorageError::Interrupted`] once `self` is dropped.
    pub fn bind<T, F: FnOnce() -> T>(&self, read: F) -> impl FnOnce() -> T + use<T, F> {
        let interest = Arc::downgrade(&self.0);
        move || {
            let _restore = Restore(INTEREST.replace(Some(interest)));
            read()
        }
    }
}

struct Restore(Option<Weak<()>>);

impl Drop for Restore {
    fn drop(&mut self) {
        INTEREST.set(self.0.take());
    }
}

pub(super) fn check() -> Result<()> {
    match INTEREST.with_borrow(|it| it.as_ref().map(Weak::strong_count)) {
        Some(0) => Err(StorageError::Interrupted),
        _ => Ok(()),
    }
}
