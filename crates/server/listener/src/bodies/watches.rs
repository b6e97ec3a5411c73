//! The memory budget for unread responses of watches.
//!
//! A watcher may stop reading for any length of time. It then holds one response, which is charged
//! here so that it cannot displace other requests. Above half of the budget, watches that are slow
//! to take a response are reset; their clients resume. At the full budget, no watch produces
//! another response until half is free. That bounds the copies of a large event that many watch.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

pub(super) struct WatchBudget {
    limit: u64,
    usage: Mutex<Usage>,
}

#[derive(Default)]
struct Usage {
    bytes: u64,
    /// Set while watches are paused, and cancelled when they may continue.
    pause: Option<CancellationToken>,
}

impl WatchBudget {
    pub(super) fn new(limit: u64) -> Self {
        Self { limit, usage: Mutex::default() }
    }

    /// Returns whether stalled watches must give up their responses.
    pub(super) fn is_scarce(&self) -> bool {
        self.usage.lock().bytes > self.limit / 2
    }
}

/// One watch's part of the budget, released on drop.
pub(super) struct WatchShare {
    budget: Arc<WatchBudget>,
    bytes: u64,
    pause: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
}

impl WatchShare {
    pub(super) fn new(budget: Arc<WatchBudget>) -> Self {
        Self { budget, bytes: 0, pause: None }
    }

    /// Waits until the watch may produce a response.
    pub(super) fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<()> {
        loop {
            if let Some(pause) = &mut self.pause {
                ready!(pause.as_mut().poll(context));
            }
            let pause = self.budget.usage.lock().pause.clone();
            self.pause = pause.map(|pause| Box::pin(pause.cancelled_owned()));
            if self.pause.is_none() {
                return Poll::Ready(());
            }
        }
    }

    /// Sets the size of the response that the watch holds.
    pub(super) fn reserve(&mut self, bytes: u64) {
        if bytes == self.bytes {
            return;
        }
        let mut usage = self.budget.usage.lock();
        usage.bytes = usage.bytes + bytes - std::mem::replace(&mut self.bytes, bytes);
        if usage.bytes >= self.budget.limit {
            usage.pause.get_or_insert_default();
        } else if usage.bytes <= self.budget.limit / 2
            && let Some(pause) = usage.pause.take()
        {
            drop(usage);
            pause.cancel();
        }
    }
}

impl Drop for WatchShare {
    fn drop(&mut self) {
        self.reserve(0);
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    #[test]
    fn a_full_budget_pauses_watches_until_half_is_free() {
        let budget = Arc::new(WatchBudget::new(100));
        let [mut first, mut second, mut next] = [(); 3].map(|()| WatchShare::new(budget.clone()));
        let mut is_paused =
            || next.poll_ready(&mut Context::from_waker(Waker::noop())).is_pending();
        first.reserve(60);
        assert!(budget.is_scarce() && !is_paused());
        second.reserve(40);
        assert!(is_paused());
        second.reserve(0);
        assert!(is_paused());
        drop(first);
        assert!(!budget.is_scarce() && !is_paused());
    }
}
