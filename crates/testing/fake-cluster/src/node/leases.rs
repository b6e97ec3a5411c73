//! The Leases service of a fake node. Its leases have no keys and never expire.

use quorate_proto::v1::leases_server::Leases;
use quorate_proto::v1::*;
use tonic::{Request, Response};

use super::{Node, RpcResult};
use crate::state::{Calls, State, failure};

/// The number of leases in one page of the list.
const PAGE: usize = 2;

#[tonic::async_trait]
impl Leases for Node {
    async fn grant_lease(&self, call: Request<GrantLeaseRequest>) -> RpcResult<GrantLeaseResponse> {
        let ttl = call.get_ref().ttl;
        let grant = |state: &mut State| {
            state.store.index += 1;
            let lease = LeaseStatus { id: state.store.index, ttl, remaining: ttl };
            state.leases.insert(lease.id, lease);
            Ok(GrantLeaseResponse { lease: Some(lease) })
        };
        self.serve(Calls::Writes, false, grant).await.map(Response::new)
    }

    async fn keep_alive(&self, call: Request<KeepAliveRequest>) -> RpcResult<KeepAliveResponse> {
        let ids = call.into_inner().ids;
        self.shared.state.lock().keep_alives.push((self.id, ids.len()));
        let renew = |state: &mut State| {
            Ok(KeepAliveResponse {
                renewed: ids.iter().filter_map(|id| state.leases.get(id).copied()).collect(),
                ended: ids.iter().copied().filter(|id| !state.leases.contains_key(id)).collect(),
                unavailable: Vec::new(),
            })
        };
        self.serve(Calls::Writes, false, renew).await.map(Response::new)
    }

    async fn revoke_lease(
        &self,
        call: Request<RevokeLeaseRequest>,
    ) -> RpcResult<RevokeLeaseResponse> {
        let revoke = |state: &mut State| {
            Ok(RevokeLeaseResponse { found: state.leases.remove(&call.get_ref().id).is_some() })
        };
        self.serve(Calls::Writes, false, revoke).await.map(Response::new)
    }

    async fn get_lease(&self, call: Request<GetLeaseRequest>) -> RpcResult<GetLeaseResponse> {
        let get = |state: &mut State| match state.leases.get(&call.get_ref().id) {
            Some(lease) => Ok(GetLeaseResponse { lease: Some(*lease), ..Default::default() }),
            None => Err(failure(Reason::NoLease)),
        };
        self.serve(Calls::Reads, false, get).await.map(Response::new)
    }

    async fn list_leases(&self, call: Request<ListLeasesRequest>) -> RpcResult<ListLeasesResponse> {
        let list = |state: &mut State| {
            let mut rest = state.leases.values().filter(|it| it.id > call.get_ref().after_id);
            let leases = rest.by_ref().take(PAGE).copied().collect();
            Ok(ListLeasesResponse { leases, more: rest.next().is_some() })
        };
        self.serve(Calls::Reads, false, list).await.map(Response::new)
    }
}
