//! The operator's requests of the `Txn` service.

use quorate_proto::v1::{AcceptTimeRequest, ListTransactionsRequest, ListTransactionsResponse};
use tonic::Request;

use crate::attempt::explain_unknown_method;
use crate::client::Client;
use crate::error::Result;
use crate::{admin, stub};

impl Client {
    /// Lists the prepared transactions, oldest first, and the requests that wait for them.
    ///
    /// # Errors
    /// [`Error::NotApplied`](crate::Error::NotApplied) if no node responds.
    pub async fn list_transactions(
        &self,
        filter: ListTransactionsRequest,
    ) -> Result<ListTransactionsResponse> {
        let filter = &filter;
        let send = |channel, time| async move {
            let mut request = Request::new(filter.clone());
            request.set_timeout(time);
            stub::txn(channel).list_transactions(request).await.map_err(explain_unknown_method)
        };
        self.call_any_node(false, send).await
    }

    /// Lets every shard advance its log time to `time_ms`, in Unix milliseconds, which ends
    /// `TIME_AHEAD` errors. Returns the accepted time. Log times never move back.
    ///
    /// # Errors
    /// See [`Client::admin`].
    pub async fn accept_time(&self, time_ms: u64) -> Result<u64> {
        let request = AcceptTimeRequest { time_ms, ..AcceptTimeRequest::default() };
        let send = |channel, time| admin::accept_time(channel, request.clone(), time);
        Ok(self.call_any_node(true, send).await?.time_ms)
    }
}
