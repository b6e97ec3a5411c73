//! Attributes a request to its user, address, keyspace and keys as it arrives.

use quorate_auth::{Access, AccessRule};
use quorate_proto::method::Method;
use quorate_router::metrics::Arrival;

use super::active::ActiveRequest;
use super::request::RequestInfo;

impl ActiveRequest {
    /// Records the request, unless the node that its client called already has.
    pub fn record_arrival(&self, request: &dyn RequestInfo, is_refused: bool) {
        let Some(caller) = &self.context.caller else { return };
        let middleware = &self.middleware;
        let keyspace = self.uses_keyspace().then_some(self.keyspace.as_str());
        if let Some(name) = keyspace {
            let exists =
                || middleware.map().is_some_and(|it| it.proto().keyspace_named(name).is_some());
            middleware.metrics.keyspaces.count(name, exists);
        }
        middleware.metrics.sample.offer(|| {
            // A refused request may have no permit.
            let identify = || middleware.guard().viewer(Some(caller.as_ref())).ok().flatten();
            let principal = self.permit.principal.clone().or_else(identify);
            Arrival {
                method: Some(self.method),
                request: request.permissions(),
                keyspace,
                user: principal.map(|it| it.name.clone()),
                address: caller.address,
                is_refused,
            }
        });
    }

    /// An empty name stands for the default keyspace only in a request for keys.
    fn uses_keyspace(&self) -> bool {
        match AccessRule::of(self.method).access {
            Access::Keys | Access::CrdtKeys => {
                !matches!(self.method, Method::Pipeline | Method::OpenSession | Method::ChangeGrant)
            }
            // Every request of the etcd API has the keyspace of its listener.
            _ => !self.keyspace.is_empty() && self.method.service() != "Etcd",
        }
    }
}
