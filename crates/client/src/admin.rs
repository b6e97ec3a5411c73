//! Administrative requests: membership, replica placement, splits and merges.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use quorate_proto::v1::keyspaces_client::KeyspacesClient;
use quorate_proto::v1::{
    AcceptTimeRequest, AcceptTimeResponse, ClusterHealth, Feature, GetInfoRequest,
    GetStatusRequest, Reason, ShapeReport,
};
use tonic::{Code, Request, Response, Status};

use crate::AdminRequest;
use crate::attempt::{Effect, explain_unknown_method};
use crate::channel::Channel;
use crate::client::Client;
use crate::cluster::attempt;
use crate::error::{Error, Result};
use crate::inner::cluster;
use crate::kv::builder::require;
use crate::pool::RECONNECTS_MAX;
use crate::stub;

impl Client {
    /// Sends an administrative request, such as removing or maintaining a node, storing a setting,
    /// splitting a shard or listing replica moves.
    ///
    /// A change returns once it is committed to the cluster map. Replicas move afterwards.
    ///
    /// # Errors
    /// - [`Error::Invalid`] if the node, shard or keyspace does not exist.
    /// - [`Error::Refused`] if the change would be unsafe.
    /// - [`Error::NotApplied`] while the meta group has no leader.
    /// - [`Error::Unknown`] if the response was lost. The request can then be sent again.
    pub async fn admin(&self, mut request: AdminRequest) -> Result<ShapeReport> {
        require_features(&mut request);
        let send = |channel, time| Box::pin(send(channel, request.clone(), time));
        let report = self.call_any_node(!request.is_read_only(), send).await?.unwrap_or_default();
        if request.keyspace().is_some() && report.map_epoch > self.inner.router.epoch() {
            Box::pin(self.inner.refresh_map(self.inner.deadline(None))).await;
        }
        Ok(report)
    }

    /// Asks one node for the state and the problems of the whole cluster. This needs no quorum.
    ///
    /// # Errors
    /// [`Error::NotApplied`] if no node responds. [`Error::Invalid`] if it is older than 0.2.0.
    pub async fn health(&self) -> Result<ClusterHealth> {
        let send = |node: Channel, _| async {
            let request =
                GetStatusRequest { whole_cluster: true, omit_replicas: true, ..Default::default() };
            cluster(node).get_status(request).await
        };
        self.call_any_node(false, send).await?.cluster.ok_or_else(|| {
            let message = "the node reports only its own status; upgrade it".to_owned();
            Error::invalid(Reason::NotOffered, message)
        })
    }

    /// Sends a request that any node can serve. `send` receives the remaining time. If `changes` is
    /// set, the request is not retried once it may have arrived.
    pub(crate) async fn call_any_node<T, F>(
        &self,
        changes: bool,
        send: impl Fn(Channel, Duration) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let deadline = self.inner.deadline(None);
        self.inner.with_login(deadline, || self.ask_any_node(changes, deadline, &send)).await
    }

    /// Like [`Self::call_any_node`], but does not log in again after a rejection.
    pub(crate) async fn ask_any_node<T, F>(
        &self,
        changes: bool,
        deadline: Instant,
        send: impl Fn(Channel, Duration) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        self.inner.ensure_map(deadline).await;
        self.check_endpoints()?;
        let all_connections = self.inner.router.all_connections();
        let has_stranger = &AtomicBool::new(false);
        // Operators often act while nodes are failing, so probe for a responsive node first.
        let mut alive: Vec<_> = all_connections
            .iter()
            .map(|(_, connection)| {
                Box::pin(async move {
                    let ask = async |node| cluster(node).get_info(GetInfoRequest::default()).await;
                    match attempt(connection, deadline, ask).await {
                        // An auth error shows that the node is up, and the actual request may need
                        // no permission.
                        Err(error) if !error.is_auth_error() => Err(error),
                        Err(_) => Ok(connection),
                        Ok(info) => {
                            let checked = self.inner.check_info(connection, &info);
                            has_stranger.fetch_or(checked.is_err(), Ordering::Relaxed);
                            checked.map(|()| connection)
                        }
                    }
                })
            })
            .collect();
        let mut last = None;
        loop {
            let connection;
            (connection, alive) = match futures::future::select_ok(alive).await {
                Ok(first) => first,
                Err(error) => {
                    if has_stranger.load(Ordering::Relaxed) {
                        self.inner.refresh_map(deadline).await;
                        self.check_endpoints()?;
                    }
                    return Err(last.unwrap_or(error).into_error(""));
                }
            };
            let mut reconnects = 0..RECONNECTS_MAX;
            let error = loop {
                let left = deadline.saturating_duration_since(Instant::now());
                match attempt(connection, deadline, |node| send(node, left)).await {
                    Ok(response) => return Ok(response),
                    Err(error)
                        if error.is_starting()
                            && error.effect != Effect::Maybe
                            && reconnects.next().is_some() => {}
                    Err(error) => break error,
                }
            };
            if error.effect == Effect::Maybe && changes {
                return Err(Error::Unknown { detail: Box::new(error.detail("")), write: None });
            }
            let of_node =
                error.broken || matches!(error.code, Code::Unavailable | Code::Unimplemented);
            if !of_node || alive.is_empty() {
                return Err(error.into_error(""));
            }
            last = Some(error);
        }
    }
}

/// Makes older nodes reject the settings that they would ignore.
fn require_features(request: &mut AdminRequest) {
    match request {
        AdminRequest::CreateKeyspace(create) => {
            if create.crdt_type != 0 {
                require(&mut create.required_features, Feature::Crdt);
            }
            let settings = create.settings.as_ref();
            if settings.is_some_and(|it| it.retention.is_some() || it.retention_bytes != 0) {
                require(&mut create.required_features, Feature::Watch);
            }
            if settings.is_some_and(|it| it.delete_in_parts) {
                require(&mut create.required_features, Feature::DeleteInParts);
            }
        }
        AdminRequest::AlterKeyspace(alter) => {
            if alter.fields.iter().any(|field| field.starts_with("retention")) {
                require(&mut alter.required_features, Feature::Watch);
            }
            if alter.fields.iter().any(|field| field == "delete_in_parts") {
                require(&mut alter.required_features, Feature::DeleteInParts);
            }
        }
        _ => {}
    }
}

/// Boxed, so that the calls of all these methods are compiled only in this crate.
fn send(
    channel: Channel,
    request: AdminRequest,
    time: Duration,
) -> BoxFuture<'static, Result<Response<Option<ShapeReport>>, Status>> {
    Box::pin(call_method(channel, request, time))
}

async fn call_method(
    channel: Channel,
    request: AdminRequest,
    time: Duration,
) -> Result<Response<Option<ShapeReport>>, Status> {
    macro_rules! call {
        ($method:ident, $message:ident) => {
            call!(cluster, $method, $message)
        };
        ($stub:path, $method:ident, $message:ident) => {{
            let mut request = Request::new($message);
            request.set_timeout(time);
            let response = $stub(channel).$method(request).await.map_err(explain_unknown_method)?;
            Ok(response.map(|response| response.report))
        }};
    }
    match request {
        AdminRequest::AddNode(it) => call!(add_node, it),
        AdminRequest::Decommission(it) => call!(decommission, it),
        AdminRequest::RemoveNode(it) => call!(remove_node, it),
        AdminRequest::ReplaceNode(it) => call!(replace_node, it),
        AdminRequest::LabelNode(it) => call!(label_node, it),
        AdminRequest::SetReplicas(it) => call!(set_replicas, it),
        AdminRequest::SetZones(it) => call!(set_zones, it),
        AdminRequest::SetBalance(it) => call!(set_balance, it),
        AdminRequest::SplitShard(it) => call!(split_shard, it),
        AdminRequest::MergeShards(it) => call!(merge_shards, it),
        AdminRequest::CancelMove(it) => call!(cancel_move, it),
        AdminRequest::Resize(it) => call!(resize, it),
        AdminRequest::RecoverShards(it) => call!(recover_shards, it),
        AdminRequest::SetSetting(it) => call!(set_setting, it),
        AdminRequest::MaintainNode(it) => call!(maintain_node, it),
        AdminRequest::VerifyShard(it) => call!(verify_shard, it),
        AdminRequest::ListMoves(it) => call!(list_moves, it),
        AdminRequest::CreateKeyspace(it) => call!(KeyspacesClient::new, create_keyspace, it),
        AdminRequest::AlterKeyspace(it) => call!(KeyspacesClient::new, alter_keyspace, it),
        AdminRequest::DropKeyspace(it) => call!(KeyspacesClient::new, drop_keyspace, it),
        AdminRequest::AcceptTime(it) => Ok(accept_time(channel, it, time).await?.map(|_| None)),
    }
}

pub(crate) async fn accept_time(
    channel: Channel,
    message: AcceptTimeRequest,
    time: Duration,
) -> Result<Response<AcceptTimeResponse>, Status> {
    let mut request = Request::new(message);
    request.set_timeout(time);
    stub::txn(channel).accept_time(request).await.map_err(explain_unknown_method)
}
