//! Accounting for the parts of a request's life that no handler sees.

use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use quorate_proto::method::Method;
use quorate_router::lifecycle::DrainGuard;
use quorate_router::metrics::ServiceMetrics;
use tonic::Code;

/// Tracks a client request from its arrival. If no handler ever sees the request, because it is
/// rejected by the listener, malformed, unknown or abandoned, it is counted when this is dropped.
pub struct RequestTracker {
    metrics: Arc<ServiceMetrics>,
    /// `None` if the method is unknown.
    method: Option<Method>,
    started: Instant,
    code: AtomicI32,
    /// Whether a handler has received the request, and so counts it.
    handled: AtomicBool,
    /// The drain guard of an admitted request. The listener holds it until the response is sent.
    guard: OnceLock<Arc<DrainGuard>>,
}

impl RequestTracker {
    /// Starts tracking a request, or returns `None` if `path` is not in the client API. The result
    /// belongs in the request's extensions.
    #[must_use]
    pub fn of(path: &str, metrics: &Arc<ServiceMetrics>) -> Option<Arc<Self>> {
        let (_, method) = path.strip_prefix("/quorate.v1.")?.split_once('/')?;
        Some(Self::of_method(Method::named(method), metrics))
    }

    /// Starts tracking a request of a method, or of an unknown one.
    #[must_use]
    pub fn of_method(method: Option<Method>, metrics: &Arc<ServiceMetrics>) -> Arc<Self> {
        Arc::new(Self {
            metrics: metrics.clone(),
            method,
            started: Instant::now(),
            code: AtomicI32::new(Code::Cancelled as i32),
            handled: AtomicBool::new(false),
            guard: OnceLock::new(),
        })
    }

    /// Leaves the counting to the handler. The first call returns the time since the arrival.
    pub(super) fn mark_handled(&self) -> Option<Duration> {
        (!self.handled.swap(true, Ordering::Relaxed)).then(|| self.started.elapsed())
    }

    /// Delays a drain until the response is sent.
    pub(super) fn hold(&self, guard: Arc<DrainGuard>) {
        // A request is admitted only once, so the cell is empty.
        let _ = self.guard.set(guard);
    }

    /// Whether a handler has received the request.
    #[must_use]
    pub fn is_handled(&self) -> bool {
        self.handled.load(Ordering::Relaxed)
    }

    /// Records the status code, for a request that no handler counts.
    pub fn answered(&self, code: i32) {
        self.code.store(code, Ordering::Relaxed);
    }
}

impl Drop for RequestTracker {
    fn drop(&mut self) {
        if *self.handled.get_mut() {
            return;
        }
        let (requests, code) = (&self.metrics.requests, *self.code.get_mut());
        match self.method {
            Some(method) => requests.observe(method, code, None, self.started.elapsed()),
            None => requests.observe_unknown(code),
        }
    }
}
