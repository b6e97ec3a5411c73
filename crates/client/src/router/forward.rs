//! Routing for a client behind a port forward or a load balancer.
//!
//! The advertised addresses may then drop packets. The client still connects to them, but its
//! requests do not wait for that: they go to the configured endpoint, whose node forwards them.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Router;
use crate::pool::{Connection, ConnectionHealth};

/// How long a request waits for the first connection to an advertised address.
const CONNECT_WAIT: Duration = Duration::from_millis(50);

impl Router {
    /// Returns `node`, or an endpoint to use while its first connection is pending.
    pub async fn reachable(&self, node: Arc<Connection>) -> Arc<Connection> {
        let Some(endpoint) = self.endpoint_for(&node) else { return node };
        let is_slow = self.has_slow_addresses.load(Ordering::Relaxed);
        if !node.is_unreachable() {
            node.probe();
        }
        if !is_slow || endpoint.health() == ConnectionHealth::Suspect {
            let has_ended = tokio::time::timeout(CONNECT_WAIT, node.probed()).await.is_ok();
            // An address that refuses at once delays nothing.
            if node.has_connected() || (has_ended && !is_slow) {
                return node;
            }
            self.has_slow_addresses.store(true, Ordering::Relaxed);
        }
        endpoint
    }

    /// Returns an endpoint that can ask `node` about itself, if this client has never reached it.
    ///
    /// Other advertised addresses may work: in a container, that of its own node does.
    pub async fn relay_for(&self, node: &Arc<Connection>) -> Option<Arc<Connection>> {
        if !node.has_connected() && !node.is_unreachable() {
            node.probe();
            let _ = tokio::time::timeout(CONNECT_WAIT, node.probed()).await;
        }
        if node.has_connected() {
            return None;
        }
        let all = self.all_connections().into_iter().map(|it| it.1);
        best_proven(all.filter(|it| self.is_seed(it)))
    }

    /// Returns a working endpoint, unless there is evidence that `node` can be reached directly:
    /// it has been, or the user has named an advertised address.
    fn endpoint_for(&self, node: &Arc<Connection>) -> Option<Arc<Connection>> {
        if node.has_connected() || self.is_seed(node) {
            return None;
        }
        let (nodes, endpoints): (Vec<_>, Vec<_>) =
            self.all_connections().into_iter().partition(|(id, _)| id.is_some());
        if nodes.iter().any(|(_, node)| self.is_seed(node)) {
            return None;
        }
        best_proven(endpoints.into_iter().map(|it| it.1))
    }
}

/// Returns the healthiest of the endpoints that have served the map and can still be reached.
fn best_proven(endpoints: impl Iterator<Item = Arc<Connection>>) -> Option<Arc<Connection>> {
    endpoints
        .filter(|it| it.has_served_map())
        .filter(|it| it.health() == ConnectionHealth::Healthy || !it.is_unreachable())
        .min_by_key(|it| it.health() == ConnectionHealth::Suspect)
}
