//! The requests of the `Monitor` service.

use quorate_proto::v1;
use quorate_proto::v1::monitor_client::MonitorClient;

use crate::attempt::explain_unknown_method;
use crate::client::Client;
use crate::error::Result;

macro_rules! methods {
    ($($(#[$doc:meta])+ $name:ident = $rpc:ident($request:ident) -> $response:ident;)+) => {$(
        $(#[$doc])+
        ///
        /// # Errors
        /// No node responds, the caller lacks the right, or the node is older than 0.2.0.
        pub async fn $name(&self, request: v1::$request) -> Result<v1::$response> {
            let request = &request;
            let send = |channel, _| async move {
                let response = MonitorClient::new(channel).$rpc(request.clone()).await;
                response.map_err(explain_unknown_method)
            };
            self.call_any_node(false, send).await
        }
    )+};
}

impl Client {
    methods! {
        /// Returns the problems of the cluster with their remedies, its nodes and its shards.
        overview = get_overview(GetOverviewRequest) -> GetOverviewResponse;
        /// Returns request rates, the causes of the load, slow requests and awaited locks.
        activity = get_activity(GetActivityRequest) -> GetActivityResponse;
        /// Lists starts, lost links, elections and changes of the map.
        events = list_events(ListEventsRequest) -> ListEventsResponse;
        /// Returns the settings and the metrics of a node.
        diagnostics = get_diagnostics(GetDiagnosticsRequest) -> GetDiagnosticsResponse;
    }
}
