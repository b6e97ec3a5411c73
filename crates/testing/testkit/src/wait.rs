//! Polling with a timeout, which tests use instead of fixed sleeps.

use std::time::{Duration, Instant};

use crate::pressure;

/// The timeout for conditions that normally hold within a second or two. It is generous because
/// tests run concurrently on noisy machines.
pub const TIMEOUT: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Long waits and slow polls are repeated less often, because each takes CPU time from the nodes.
fn pause(started: Instant, polled: Instant) -> Duration {
    let for_wait = (started.elapsed() / 10).clamp(POLL_INTERVAL, 5 * POLL_INTERVAL);
    (4 * polled.elapsed()).clamp(for_wait, 10 * POLL_INTERVAL)
}

/// Calls `poll` until it returns a value.
///
/// # Panics
/// On timeout, with `what` in the message.
pub fn until<T>(what: &str, timeout: Duration, mut poll: impl FnMut() -> Option<T>) -> T {
    pressure::print_on_panic();
    let started = Instant::now();
    loop {
        let polled = Instant::now();
        if let Some(found) = poll() {
            return found;
        }
        assert!(started.elapsed() < timeout, "timed out after {timeout:?} waiting until: {what}");
        std::thread::sleep(pause(started, polled));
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
    pressure::print_on_panic();
    let started = Instant::now();
    loop {
        let polled = Instant::now();
        let found = poll().await;
        if found.is_some() || started.elapsed() >= timeout {
            return found;
        }
        tokio::time::sleep(pause(started, polled)).await;
    }
}

/// Waits for a condition within this process, which is cheap enough to poll more often.
///
/// # Panics
/// After 10 s, with `what` in the message.
pub async fn until_true(what: &str, mut condition: impl FnMut() -> bool) {
    pressure::print_on_panic();
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < Duration::from_secs(10), "timed out waiting until: {what}");
        tokio::time::sleep(POLL_INTERVAL / 4).await;
    }
}
