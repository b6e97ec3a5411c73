//! The phase of a node, and the calls that a drain waits for.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicUsize, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use quorate_proto::v1::NodePhase;
use tokio::sync::Notify;

/// The lifecycle of a node: its phase, and its calls in flight.
#[derive(Debug)]
pub struct Lifecycle {
    phase: AtomicU8,
    detail: Mutex<String>,
    /// Client calls being served.
    in_flight: AtomicUsize,
    /// Set when a draining node rejects new calls.
    refusing: AtomicBool,
    /// Notified when `refusing` is set.
    refuses: Notify,
    /// When the process started.
    pub started: Instant,
}

impl Default for Lifecycle {
    fn default() -> Self {
        Self {
            phase: AtomicU8::new(NodePhase::Forming as u8),
            detail: Mutex::default(),
            in_flight: AtomicUsize::new(0),
            refusing: AtomicBool::new(false),
            refuses: Notify::new(),
            started: Instant::now(),
        }
    }
}

impl Lifecycle {
    /// The current phase.
    #[must_use]
    pub fn phase(&self) -> NodePhase {
        NodePhase::try_from(i32::from(self.phase.load(Ordering::Acquire)))
            .unwrap_or(NodePhase::Unspecified)
    }

    /// Enters a phase. `detail` describes what the node is waiting for, or what failed.
    pub fn enter(&self, phase: NodePhase, detail: impl Into<String>) {
        let mut now = self.detail.lock();
        *now = detail.into();
        self.phase.store(phase as u8, Ordering::Release);
    }

    /// Enters `to` only if the node is still in `from`, and returns whether it was.
    pub fn advance(&self, from: NodePhase, to: NodePhase, detail: impl Into<String>) -> bool {
        let mut now = self.detail.lock();
        let (from, to) = (from as u8, to as u8);
        let phase = &self.phase;
        let advanced =
            phase.compare_exchange(from, to, Ordering::AcqRel, Ordering::Acquire).is_ok();
        if advanced {
            *now = detail.into();
        }
        advanced
    }

    /// Starts rejecting new requests; until then a draining node keeps serving.
    ///
    /// A request is counted before it checks this flag, and both use `SeqCst`. It is therefore
    /// either rejected or visible to [`Self::in_flight`].
    pub fn start_rejecting(&self) {
        self.refusing.store(true, Ordering::SeqCst);
        self.refuses.notify_waiters();
    }

    /// Waits until new calls are rejected.
    pub async fn wait_until_rejecting(&self) {
        let refuses = self.refuses.notified();
        if !self.refuses() {
            refuses.await;
        }
    }

    /// Whether new calls are rejected.
    #[must_use]
    pub fn refuses(&self) -> bool {
        self.refusing.load(Ordering::SeqCst)
    }

    /// What the node is waiting for, or what failed.
    #[must_use]
    pub fn detail(&self) -> String {
        self.detail.lock().clone()
    }

    /// Locks the detail, which blocks a request that is about to be rejected.
    #[cfg(feature = "testing")]
    pub fn hold_detail(&self) -> parking_lot::MutexGuard<'_, String> {
        self.detail.lock()
    }

    /// Counts a client call for as long as the guard lives.
    #[must_use]
    pub fn call(self: &Arc<Self>) -> DrainGuard {
        self.in_flight.fetch_add(1, Ordering::SeqCst);
        DrainGuard(self.clone())
    }

    /// How many client calls are being served.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.in_flight.load(Ordering::SeqCst)
    }
}

/// Counts one client call.
#[derive(Debug)]
pub struct DrainGuard(Arc<Lifecycle>);

impl Drop for DrainGuard {
    fn drop(&mut self) {
        self.0.in_flight.fetch_sub(1, Ordering::SeqCst);
    }
}
