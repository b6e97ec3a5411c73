//! Polling with a timeout, which tests use instead of fixed sleeps.

use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Calls `poll` until it returns a value.
///
/// # Panics
/// On timeout, with `what` in the message.
pub fn until<T>(what: &str, patience: Duration, mut look: impl FnMut() -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(started.elapsed() < patience, "timed out after {patience:?} waiting until: {what}");
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// The async form of [`until`].
///
/// # Panics
/// On timeout, with `what` in the message.
pub async fn until_async<T, F: Future<Output = Option<T>>>(
    what: &str,
    patience: Duration,
    look: impl FnMut() -> F,
) -> T {
    let found = reached(patience, look).await;
    found.unwrap_or_else(|| panic!("timed out after {patience:?} waiting until: {what}"))
}

/// Like [`until_async`], but returns `None` on timeout.
pub async fn reached<T, F: Future<Output = Option<T>>>(
    patience: Duration,
    mut look: impl FnMut() -> F,
) -> Option<T> {
    let started = Instant::now();
    loop {
        let found = look().await;
        if found.is_some() || started.elapsed() >= patience {
            return found;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
