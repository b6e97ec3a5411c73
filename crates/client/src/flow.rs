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
const WINDOW_FIRST: f64 = 64.0;
/// The minimum window, which keeps probing an overloaded node.
const WINDOW_MIN: f64 = 4.0;
/// The factor by which a rejection shrinks the window.
const SHRINK: f64 = 0.7;
/// The increase after a full window of responses.
const GROW: f64 = 4.0;
/// Rejections within this interval count as one overload, and shrink the window once.
const ONE_QUEUE: Duration = Duration::from_millis(100);

/// The flow-control window for one node.
#[derive(Debug)]
pub(crate) struct Flow {
    state: Mutex<State>,
    /// Notified when a permit may be available.
    room: Notify,
}

#[derive(Debug)]
struct State {
    /// The maximum number of requests in flight.
    window: f64,
    under_way: u32,
    /// When the window shrank last.
    shrank: Option<Instant>,
}

/// A permit for one request in flight. Dropping it releases the slot.
#[derive(Debug)]
pub(crate) struct Place<'a>(&'a Flow);

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.under_way -= 1;
        self.0.wake(&state);
    }
}

impl Default for Flow {
    fn default() -> Self {
        let state = State { window: WINDOW_FIRST, under_way: 0, shrank: None };
        Flow { state: Mutex::new(state), room: Notify::new() }
    }
}

impl State {
    fn has_room(&self) -> bool {
        f64::from(self.under_way) < self.window
    }
}

impl Flow {
    /// Waits for a permit. Returns `None` if none becomes available within `at_most`.
    pub async fn enter(&self, at_most: Duration) -> Option<Place<'_>> {
        if let Some(place) = self.try_enter() {
            return Some(place);
        }
        let waits = async {
            loop {
                let room = self.room.notified();
                tokio::pin!(room);
                // Registered before the check, so that no notification in between is missed.
                room.as_mut().enable();
                if let Some(place) = self.try_enter() {
                    self.wake(&self.state.lock());
                    return place;
                }
                room.await;
            }
        };
        tokio::time::timeout(at_most, waits).await.ok()
    }

    /// Returns whether a permit is available.
    pub fn has_room(&self) -> bool {
        self.state.lock().has_room()
    }

    /// Acquires a permit if one is available.
    pub fn try_enter(&self) -> Option<Place<'_>> {
        let mut state = self.state.lock();
        let free = state.has_room();
        if free {
            state.under_way += 1;
        }
        free.then(|| Place(self))
    }

    /// Records a response other than `OVERLOADED`.
    pub fn answered(&self) {
        let mut state = self.state.lock();
        // A window that is not full gives no evidence that the node could handle more.
        if f64::from(state.under_way) + GROW >= state.window {
            state.window = (state.window + GROW / state.window).min(WINDOW_MAX);
        }
    }

    /// Records an `OVERLOADED` rejection.
    pub fn refused(&self) {
        self.refused_at(Instant::now());
    }

    fn refused_at(&self, now: Instant) {
        let mut state = self.state.lock();
        if state.shrank.is_some_and(|at| now.saturating_duration_since(at) < ONE_QUEUE) {
            return;
        }
        let window = f64::from(state.under_way).min(state.window) * SHRINK;
        state.window = window.max(WINDOW_MIN);
        state.shrank = Some(now);
    }

    fn wake(&self, state: &State) {
        if state.has_room() {
            self.room.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AT_ONCE: Duration = Duration::ZERO;

    #[tokio::test(start_paused = true)]
    async fn a_refusal_shrinks_the_window_and_answers_open_it_again() {
        let flow = Flow::default();
        let mut places = Vec::new();
        for _ in 0..50 {
            places.push(flow.enter(AT_ONCE).await.expect("the window is large"));
        }
        let begun = Instant::now();
        flow.refused_at(begun);
        flow.refused_at(begun + ONE_QUEUE / 2);
        assert_eq!(flow.state.lock().window, 35.0, "two refusals of one queue");
        places.truncate(35);
        assert!(flow.enter(Duration::from_secs(1)).await.is_none(), "the window is full");
        places.truncate(34);
        places.push(flow.enter(AT_ONCE).await.expect("one has left"));
        for _ in 0..35 {
            flow.answered();
        }
        assert!(flow.state.lock().window > 38.0, "{flow:?}");
        for n in 1..20 {
            flow.refused_at(begun + ONE_QUEUE * n);
        }
        assert_eq!(flow.state.lock().window, WINDOW_MIN);
    }

    #[tokio::test(start_paused = true)]
    async fn those_who_wait_enter_one_after_the_other() {
        let flow = Flow::default();
        let mut places = Vec::new();
        for _ in 0..6 {
            places.push(flow.enter(AT_ONCE).await.expect("the window is large"));
        }
        flow.refused();
        let waits = || async { flow.enter(Duration::from_secs(1)).await.is_some() };
        let leave = async {
            tokio::time::sleep(Duration::from_millis(10)).await;
            places.clear();
        };
        // Each leaves as soon as it has entered.
        let all: Vec<_> = (0..50).map(|_| waits()).collect();
        let (entered, ()) = futures::join!(futures::future::join_all(all), leave);
        assert!(entered.into_iter().all(|entered| entered));
        assert_eq!(flow.state.lock().under_way, 0);
    }
}
