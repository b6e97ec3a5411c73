//! Service names of a node in the standard gRPC health service.

/// The service that is healthy while the node's threads make progress.
pub const LIVE_SERVICE: &str = "quorate.live";
/// The service that is healthy while the node accepts requests.
pub const READY_SERVICE: &str = "";
/// The service that is healthy while the node is ready, once it has been current in all its groups.
pub const CAUGHT_UP_SERVICE: &str = "quorate.caught-up";
/// The service that is healthy while the node is ready and can serve what other nodes can.
pub const SERVING_SERVICE: &str = "quorate.serving";
/// The service for an orchestrator that has one probe for both traffic and rollouts.
pub const CAUGHT_UP_AND_SERVING_SERVICE: &str = "quorate.caught-up-and-serving";
/// The header with the reason for `NOT_SERVING` in the response to `Check`, in UTF-8.
pub const REASON_HEADER: &str = "quorate-reason-bin";
