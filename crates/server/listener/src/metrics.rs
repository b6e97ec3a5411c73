//! The metrics that the listeners update.

use std::sync::Arc;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use quorate_router::metrics::ServiceMetrics;

/// Handles to metrics that the node has registered.
pub struct ListenerMetrics {
    /// Request counts and latencies.
    pub service: Arc<ServiceMetrics>,
    /// Open connections.
    pub connections: Gauge,
    /// Requests rejected at the connection limit, and connections closed without a request.
    pub connections_refused: Counter,
    /// Connections asked to close because they were idle.
    pub closed_idle: Counter,
    /// Connections asked to close because they reached the maximum age.
    pub closed_aged: Counter,
    /// Connections evicted to admit another client.
    pub closed_yielded: Counter,
    /// Buffered bytes of requests and responses.
    pub body_bytes: Gauge,
    /// Requests that did not arrive in full before the timeout.
    pub requests_overdue: Counter,
    /// Responses reset because the client stopped reading.
    pub answers_unread: Counter,
    /// Responses of the HTTP listener, by status.
    pub http_responses: Family<[(&'static str, u16); 1], Counter>,
}

#[cfg(test)]
impl ListenerMetrics {
    pub(crate) fn unregistered() -> Arc<Self> {
        Arc::new(Self {
            service: Arc::new(ServiceMetrics::register(&mut Default::default())),
            connections: Gauge::default(),
            connections_refused: Counter::default(),
            closed_idle: Counter::default(),
            closed_aged: Counter::default(),
            closed_yielded: Counter::default(),
            body_bytes: Gauge::default(),
            requests_overdue: Counter::default(),
            answers_unread: Counter::default(),
            http_responses: Family::default(),
        })
    }
}
