//! The open files that the connections of clients may use.
//!
//! Most connections usually go to one listener, so the files are not divided in advance. A listener
//! may use three quarters of what the others leave, and has a reserve of its own.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The reserve of a listener, unless files are scarce.
pub(crate) const RESERVE_MAX: usize = 256;

/// The files for the connections of all listeners.
#[derive(Debug)]
pub struct OpenFiles {
    listeners: usize,
    total: AtomicUsize,
    used: AtomicUsize,
}

impl OpenFiles {
    /// Shares `total` files among this many listeners.
    #[must_use]
    pub fn new(total: usize, listeners: usize) -> Self {
        Self { listeners, total: total.into(), used: AtomicUsize::new(0) }
    }

    /// Changes the number of files. No connection is closed for that.
    pub fn set_total(&self, total: usize) {
        self.total.store(total, Ordering::Relaxed);
    }

    /// Returns how many clients a listener may have while the others have `of_others`.
    #[must_use]
    pub fn share(&self, of_others: usize) -> usize {
        let reserves = self.listeners * self.reserve();
        let left = self.total.load(Ordering::Relaxed).saturating_sub(reserves + of_others);
        (left - left / 4).max(1)
    }

    fn reserve(&self) -> usize {
        (self.total.load(Ordering::Relaxed) / 2 / self.listeners).clamp(2, RESERVE_MAX)
    }
}

/// The part of [`OpenFiles`] that one listener uses.
pub(super) struct ListenerFiles {
    all: Arc<OpenFiles>,
    used: AtomicUsize,
}

impl ListenerFiles {
    pub(super) fn new(all: Arc<OpenFiles>) -> Self {
        Self { all, used: AtomicUsize::new(0) }
    }

    /// Returns how many clients the listener may have now.
    pub(super) fn share(&self) -> usize {
        let [all, own] = [&self.all.used, &self.used].map(|it| it.load(Ordering::Relaxed));
        self.all.share(all.saturating_sub(own))
    }

    /// Returns how many connections it may have beyond its limit on clients.
    pub(super) fn reserve(&self) -> usize {
        self.all.reserve()
    }

    pub(super) fn open(&self) {
        self.used.fetch_add(1, Ordering::Relaxed);
        self.all.used.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn close(&self) {
        self.all.used.fetch_sub(1, Ordering::Relaxed);
        self.used.fetch_sub(1, Ordering::Relaxed);
    }
}
