//! Polling with a timeout, which tests use instead of fixed sleeps.

use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Calls `poll` until it returns a value.
///
/// # Panics
/// On timeout, with `what` in the message.
pub fn until<T>(what: &str, timeout: Duration, mut poll: impl FnMut() -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        if let Some(found) = poll() {
            return found;
        }
        assert!(started.elapsed() < timeout, "timed out after {timeout:?} waiting until: {what}");
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// The async form of [`until`].
///
/// # Panics
/// On timeout, with `what` in the message.
pub async fn until_async<T, F: Future<Output = Option<T>>>(
    what: &str,
    timeout: Duration,
    poll: impl FnMut() -> F,
) -> T {
    let found = try_until(timeout, poll).await;
    found.unwrap_or_else(|| panic!("timed out after {timeout:?} waiting until: {what}"))
}

/// Like [`until_async`], but returns `None` on timeout.
pub async fn try_until<T, F: Future<Output = Option<T>>>(
    timeout: Duration,
    mut poll: impl FnMut() -> F,
) -> Option<T> {
    let started = Instant::now();
    loop {
        let found = poll().await;
        if found.is_some() || started.elapsed() >= timeout {
            return found;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
