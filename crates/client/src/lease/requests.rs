//! The requests of the `Leases` service.

use std::time::Duration;

use quorate_proto::v1::{
    GetLeaseRequest, GetLeaseResponse, GrantLeaseRequest, KeepAliveRequest, KeepAliveResponse,
    LeaseStatus, ListLeasesRequest, RevokeLeaseRequest,
};

use crate::client::Client;
use crate::error::Result;
use crate::kv::builder::{idempotent_options, read_options, wire_ttl};
use crate::router::Route;
use crate::rpc::Rpc;

impl Client {
    /// Creates a lease that the caller must renew. [`Client::lease`] does so automatically.
    ///
    /// # Errors
    /// [`Error::Invalid`](crate::Error::Invalid) unless `ttl` is between 1 s and 10 years. If a
    /// response is lost, that lease expires unused.
    pub async fn grant_lease(&self, ttl: Duration) -> Result<LeaseStatus> {
        let keyspace = self.keyspace_name().to_owned();
        let request = GrantLeaseRequest { ttl: wire_ttl(ttl), keyspace, ..Default::default() };
        Ok(self.send_repeatable(request).await?.lease.unwrap_or_default())
    }

    /// Renews up to 4,096 leases once. The response has the result for each.
    ///
    /// # Errors
    /// Fails if no node responds, in which case the leases may or may not have been renewed.
    pub async fn renew_leases(
        &self,
        ids: impl IntoIterator<Item = u64>,
    ) -> Result<KeepAliveResponse> {
        let (ids, keyspace) = (ids.into_iter().collect(), self.keyspace_name().to_owned());
        self.send_repeatable(KeepAliveRequest { ids, keyspace, ..Default::default() }).await
    }

    /// Ends a lease, and waits until its keys are deleted. Returns `false` if it had already ended,
    /// possibly through an earlier attempt of this call.
    ///
    /// # Errors
    /// After [`Error::Unknown`](crate::Error::Unknown), the call can safely be repeated.
    pub async fn revoke_lease(&self, id: u64) -> Result<bool> {
        let keyspace = self.keyspace_name().to_owned();
        // Its locks can pass to others before the response arrives.
        if let Some(validity) = self.inner.keepers.validity(&keyspace, id) {
            validity.end();
        }
        let request = RevokeLeaseRequest { id, keyspace, ..Default::default() };
        let options = idempotent_options(Route::Replica, self.inner.deadline(None));
        Ok(Box::pin(self.inner.execute(request, options)).await?.found)
    }

    /// Returns the state of a lease and, if `keys` is set, its first keys.
    ///
    /// # Errors
    /// [`Error::Refused`](crate::Error::Refused) with `NO_LEASE` if it has ended.
    pub async fn describe_lease(&self, id: u64, keys: bool) -> Result<GetLeaseResponse> {
        let keyspace = self.keyspace_name().to_owned();
        self.send_repeatable(GetLeaseRequest { id, keys, keyspace, ..Default::default() }).await
    }

    /// Returns the leases of this handle's keyspace that the caller may use, ordered by id.
    ///
    /// # Errors
    /// [`Error::NotApplied`](crate::Error::NotApplied) if a shard is unavailable.
    pub async fn leases(&self) -> Result<Vec<LeaseStatus>> {
        let keyspace = self.keyspace_name().to_owned();
        let mut request = ListLeasesRequest { keyspace, ..Default::default() };
        let mut all = Vec::new();
        loop {
            let page = self.send_repeatable(request.clone()).await?;
            all.extend_from_slice(&page.leases);
            match page.leases.last() {
                Some(last) if page.more => request.after_id = last.id,
                _ => return Ok(all),
            }
        }
    }

    async fn send_repeatable<R: Rpc>(&self, request: R) -> Result<R::Answer> {
        let options = read_options(Route::Replica, self.inner.deadline(None));
        Box::pin(self.inner.execute(request, options)).await
    }
}
