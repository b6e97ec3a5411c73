//! Per-node flow control, which limits the number of requests in flight. Excess requests wait in
//! the client, where they cost the node nothing and are known not to have been applied.
//!
//! The window uses additive increase and multiplicative decrease, as in TCP congestion control,
//! with `OVERLOADED` rejections in place of packet loss.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

/// The maximum window, equal to a node's default limit per connection. Beyond it HTTP/2 would queue
/// requests, hiding whether they were sent.
const WINDOW_MAX: f64 = 256.0;
/// The initial window.
const WINDOW_INITIAL: f64 = 64.0;
/// The minimum window, which keeps probing an overloaded node.
const WINDOW_MIN: f64 = 4.0;
/// The factor by which a rejection shrinks the window.
const SHRINK: f64 = 0.7;
/// The increase after a full window of responses.
const GROW: f64 = 4.0;
/// Rejections within this interval count as one overload, and shrink the window once.
const SHRINK_INTERVAL: Duration = Duration::from_millis(100);

/// The flow-control window for one node.
#[derive(Debug)]
pub(crate) struct FlowControl {
    state: Mutex<WindowState>,
    /// Notified when a permit may be available.
    available: Notify,
}

#[derive(Debug)]
struct WindowState {
    /// The maximum number of requests in flight.
    window: f64,
    in_flight: u32,
    /// When the window shrank last.
    last_shrink: Option<Instant>,
}

/// A permit for one request in flight. Dropping it releases the slot.
#[derive(Debug)]
pub(crate) struct FlowPermit<'a>(&'a FlowControl);

impl Drop for FlowPermit<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.in_flight -= 1;
        self.0.wake(&state);
    }
}

impl Default for FlowControl {
    fn default() -> Self {
        let state = WindowState { window: WINDOW_INITIAL, in_flight: 0, last_shrink: None };
        FlowControl { state: Mutex::new(state), available: Notify::new() }
    }
}

impl WindowState {
    fn has_capacity(&self) -> bool {
        f64::from(self.in_flight) < self.window
    }
}

impl FlowControl {
    /// Waits for a permit. Returns `None` if none becomes available within `at_most`.
    pub async fn acquire(&self, at_most: Duration) -> Option<FlowPermit<'_>> {
        if let Some(permit) = self.try_acquire() {
            return Some(permit);
        }
        let waits = async {
            loop {
                let available = self.available.notified();
                tokio::pin!(available);
                // Registered before the check, so that no notification in between is missed.
                available.as_mut().enable();
                if let Some(permit) = self.try_acquire() {
                    self.wake(&self.state.lock());
                    return permit;
                }
                available.await;
            }
        };
        tokio::time::timeout(at_most, waits).await.ok()
    }

    /// Returns whether a permit is available.
    pub fn has_capacity(&self) -> bool {
        self.state.lock().has_capacity()
    }

    /// Acquires a permit if one is available.
    pub fn try_acquire(&self) -> Option<FlowPermit<'_>> {
        let mut state = self.state.lock();
        let free = state.has_capacity();
        if free {
            state.in_flight += 1;
        }
        free.then(|| FlowPermit(self))
    }

    /// Records a response other than `OVERLOADED`.
    pub fn record_response(&self) {
        let mut state = self.state.lock();
        // A window that is not full gives no evidence that the node could handle more.
        if f64::from(state.in_flight) + GROW >= state.window {
            state.window = (state.window + GROW / state.window).min(WINDOW_MAX);
        }
    }

    /// Records an `OVERLOADED` rejection.
    pub fn record_overload(&self) {
        self.record_overload_at(Instant::now());
    }

    fn record_overload_at(&self, now: Instant) {
        let mut state = self.state.lock();
        if state.last_shrink.is_some_and(|at| now.saturating_duration_since(at) < SHRINK_INTERVAL) {
            return;
        }
        let window = f64::from(state.in_flight).min(state.window) * SHRINK;
        state.window = window.max(WINDOW_MIN);
        state.last_shrink = Some(now);
    }

    fn wake(&self, state: &WindowState) {
        if state.has_capacity() {
            self.available.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AT_ONCE: Duration = Duration::ZERO;

    #[tokio::test(start_paused = true)]
    async fn a_refusal_shrinks_the_window_and_answers_open_it_again() {
        let flow = FlowControl::default();
        let mut permits = Vec::new();
        for _ in 0..50 {
            permits.push(flow.acquire(AT_ONCE).await.expect("the window is large"));
        }
        let started = Instant::now();
        flow.record_overload_at(started);
        flow.record_overload_at(started + SHRINK_INTERVAL / 2);
        assert_eq!(flow.state.lock().window, 35.0, "two refusals of one queue");
        permits.truncate(35);
        assert!(flow.acquire(Duration::from_secs(1)).await.is_none(), "the window is full");
        permits.truncate(34);
        permits.push(flow.acquire(AT_ONCE).await.expect("one has left"));
        for _ in 0..35 {
            flow.record_response();
        }
        assert!(flow.state.lock().window > 38.0, "{flow:?}");
        for n in 1..20 {
            flow.record_overload_at(started + SHRINK_INTERVAL * n);
        }
        assert_eq!(flow.state.lock().window, WINDOW_MIN);
    }

    #[tokio::test(start_paused = true)]
    async fn those_who_wait_enter_one_after_the_other() {
        let flow = FlowControl::default();
        let mut permits = Vec::new();
        for _ in 0..6 {
            permits.push(flow.acquire(AT_ONCE).await.expect("the window is large"));
        }
        flow.record_overload();
        let waits = || async { flow.acquire(Duration::from_secs(1)).await.is_some() };
        let leave = async {
            tokio::time::sleep(Duration::from_millis(10)).await;
            permits.clear();
        };
        // Each leaves as soon as it has entered.
        let all: Vec<_> = (0..50).map(|_| waits()).collect();
        let (entered, ()) = futures::join!(futures::future::join_all(all), leave);
        assert!(entered.into_iter().all(|entered| entered));
        assert_eq!(flow.state.lock().in_flight, 0);
    }
}
