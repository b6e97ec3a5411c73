//! The Kv and Cluster services of a fake node.

mod crdt;
mod history;
mod leases;
mod txn;

use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use quorate_proto::lane::Lane;
use quorate_proto::limits::KEY_BYTES_MAX;
use quorate_proto::v1::cluster_server::{Cluster, ClusterServer};
use quorate_proto::v1::crdt_server::CrdtServer;
use quorate_proto::v1::history_server::HistoryServer;
use quorate_proto::v1::kv_server::{Kv, KvServer};
use quorate_proto::v1::leases_server::LeasesServer;
use quorate_proto::v1::txn_server::TxnServer;
use quorate_proto::v1::*;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Response, Status, Streaming};

use crate::pipeline;
use crate::state::{Calls, HISTORY, REQUEST_ID, SeenWrite, State, Step, TERM, VERSION, failure};
use crate::store::{Change, LOG_TIME, stored};

/// The error message for unimplemented methods.
pub const NOT_SERVED: &str = "the nodes of this test do not serve this call";

/// The `leaderless_for` reported for a shard without a leader.
const LEADERLESS_FOR: Duration = Duration::from_secs(4);

/// The default limit of a real node.
const CALLS_PER_CONNECTION: u32 = 256;

type RpcResult<T> = Result<Response<T>, Status>;

type ResponseStream<T> = BoxStream<'static, Result<T, Status>>;

/// State shared between the nodes and the test.
pub(crate) struct Shared {
    pub state: Mutex<State>,
    /// All accepted connections, each with its node id.
    pub sockets: Mutex<Vec<(u64, TcpStream)>>,
}

#[derive(Clone)]
struct Node {
    id: u64,
    shared: Arc<Shared>,
}

/// Runs one node until the future is dropped.
pub(crate) async fn serve(id: u64, listener: TcpListener, shared: Arc<Shared>) {
    let listener = tokio::net::TcpListener::from_std(listener).expect("it does not block");
    let accepted = Arc::clone(&shared);
    let incoming = TcpListenerStream::new(listener).map(move |stream| {
        let stream = stream?.into_std()?;
        accepted.sockets.lock().push((id, stream.try_clone()?));
        tokio::net::TcpStream::from_std(stream)
    });
    let node = Arc::new(Node { id, shared });
    let server = tonic::transport::Server::builder()
        .max_concurrent_streams(CALLS_PER_CONNECTION)
        .add_service(KvServer::from_arc(Arc::clone(&node)))
        .add_service(TxnServer::from_arc(Arc::clone(&node)))
        .add_service(CrdtServer::from_arc(Arc::clone(&node)))
        .add_service(HistoryServer::from_arc(Arc::clone(&node)))
        .add_service(LeasesServer::from_arc(Arc::clone(&node)))
        .add_service(ClusterServer::from_arc(node))
        .serve_with_incoming(incoming);
    server.await.expect("a node of the test serves");
}

fn status(failure: &Failure) -> Status {
    let details = failure.to_details(REQUEST_ID);
    Status::with_details(Code::from(failure.code), failure.message.clone(), details)
}

/// Builds the failure that a real node returns when it rejects a request.
fn rejection(reason: Reason, in_session: bool) -> Failure {
    let mut failure = failure(reason);
    if in_session && failure.outcome() == Outcome::NotApplied {
        failure.outcome = Outcome::AttemptNotApplied as i32;
    }
    failure
}

fn not_served<T>() -> Result<T, Status> {
    Err(Status::unimplemented(NOT_SERVED))
}

/// Records a write and checks its keyspace. Evaluates to the request.
macro_rules! receive_write {
    ($node:ident, $call:ident) => {{
        let (metadata, _, request) = $call.into_parts();
        let (session, route) = (request.session.as_ref(), request.route.as_ref());
        let features = &request.required_features;
        $node.record_write(&metadata, session.cloned(), route.cloned(), features, request.after);
        let state = $node.shared.state.lock();
        let checked = state.check_keyspace(&request.keyspace, route, session.map(|it| &it.id));
        checked.map_err(|failure| status(&failure))?;
        request
    }};
}

/// Handles a single-key write. `$change` converts the request to a `Change`, and `$number` names
/// the response field for an increment's result.
macro_rules! write_one {
    ($node:ident, $call:ident, $condition:ident, $change:expr
        => $answer:ident $(, $number:ident)?) => {{
        let request = receive_write!($node, $call);
        let session = request.session.clone();
        let (keyspace, ack) = (request.keyspace.clone(), request.ack());
        let (key, keep) = (request.key.clone(), request.return_previous);
        let condition = request.$condition.clone();
        let change = $change(request);
        let write = |state: &mut State| {
            state.store.write(key.clone(), condition, session.clone(), change)
        };
        let written =
            $node.serve_key(Calls::Writes, Some(&key), session.is_some(), write).await?;
        let (receipt, token) = $node.write_receipt(ack, session.is_some(), &keyspace, &key);
        Ok(Response::new($answer {
            applied: written.applied,
            found: written.before.is_some(),
            revision: written.after.as_ref().map_or(0, |row| row.revision),
            create_revision: written.after.as_ref().map_or(0, |row| row.create_revision),
            previous: written.before.as_ref().filter(|_| keep).map(stored),
            replayed: written.replayed,
            $($number: written.number(),)?
            receipt,
            token,
            ..Default::default()
        }))
    }};
}

impl Node {
    /// Handles a request according to the script, calling `execute` if the step requires it.
    async fn serve<T: Send>(
        &self,
        calls: Calls,
        in_session: bool,
        execute: impl FnOnce(&mut State) -> Result<T, Failure>,
    ) -> Result<T, Status> {
        self.serve_key(calls, None, in_session, execute).await
    }

    /// Like `serve`, but applies per-key overrides for `key`.
    async fn serve_key<T: Send>(
        &self,
        calls: Calls,
        key: Option<&Bytes>,
        in_session: bool,
        execute: impl FnOnce(&mut State) -> Result<T, Failure>,
    ) -> Result<T, Status> {
        {
            let mut state = self.shared.state.lock();
            match state.step(self.id, calls, key) {
                Step::Answer => return execute(&mut state).map_err(|failure| status(&failure)),
                Step::Fail(failure) => return Err(status(&failure)),
                Step::Refuse(reason) => return Err(status(&rejection(reason, in_session))),
                Step::Foreign(code) => return Err(Status::new(code, "from somebody else")),
                Step::Hang => drop(execute(&mut state)),
                Step::Break => {
                    drop(execute(&mut state));
                    self.close_connections();
                }
            }
        }
        std::future::pending().await
    }

    fn close_connections(&self) {
        for (id, socket) in self.shared.sockets.lock().iter() {
            if *id == self.id {
                // Fails harmlessly if the socket is already closed.
                let _ = socket.shutdown(Shutdown::Both);
            }
        }
    }

    fn record_write(
        &self,
        metadata: &MetadataMap,
        session: Option<WriteSession>,
        route: Option<RouteHint>,
        required_features: &[u32],
        after: u64,
    ) {
        let header = |name: &str| {
            let value = metadata.get(name)?;
            value.to_str().ok().map(str::to_owned)
        };
        let seen = SeenWrite {
            node: self.id,
            session,
            route,
            request_id: header("x-request-id").unwrap_or_default(),
            timeout: header("grpc-timeout"),
            required_features: required_features.to_vec(),
            after,
        };
        self.shared.state.lock().writes.push(seen);
    }

    /// Executes a read, and returns the requested level and the result.
    async fn read<T: Send>(
        &self,
        options: Option<ReadOptions>,
        execute: impl FnOnce(&mut State) -> T,
    ) -> Result<(i32, T), Status> {
        let options = options.unwrap_or_default();
        let level = options.level().row().level as i32;
        self.shared.state.lock().reads.push((self.id, options));
        let read = self.serve(Calls::Reads, false, |state| Ok(execute(state))).await?;
        Ok((level, read))
    }

    /// Builds the receipt and session token for a read of `key`.
    fn receipt(
        &self,
        level: i32,
        keyspace: &str,
        key: &[u8],
    ) -> (Option<Receipt>, Option<SessionToken>) {
        let state = self.shared.state.lock();
        let receipt = Receipt {
            level,
            shard: state.shard_id(keyspace, key).unwrap_or(1),
            term: state.read_term,
            index: state.store.index.saturating_sub(state.uncommitted),
            node_id: self.id,
            map_epoch: state.epoch(),
            history: HISTORY,
            age_bound: None,
            leader_node_id: state.leader,
            ..Default::default()
        };
        let token = SessionToken::of_receipt(state.cluster_id(), &receipt);
        (Some(receipt), Some(token))
    }

    /// Like `receipt`, for a write. It states an acknowledgement level only if one was requested.
    fn write_receipt(
        &self,
        requested: AckLevel,
        in_session: bool,
        keyspace: &str,
        key: &[u8],
    ) -> (Option<Receipt>, Option<SessionToken>) {
        let (level, ack, copies) = match requested {
            AckLevel::Leader if !in_session => (ReadLevel::Eventual, requested, 1),
            AckLevel::Leader | AckLevel::Quorum => (ReadLevel::Linearizable, AckLevel::Quorum, 2),
            AckLevel::All | AckLevel::Unspecified => (ReadLevel::Linearizable, requested, 3),
        };
        let read = self.receipt(level.into(), keyspace, key).0.unwrap_or_default();
        let state = self.shared.state.lock();
        let index = state.store.index;
        let receipt = Receipt { term: TERM, index, ack: ack.into(), copies, replicas: 3, ..read };
        let token = SessionToken::of_receipt(state.cluster_id(), &receipt);
        (Some(receipt), (ack != AckLevel::Leader).then_some(token))
    }

    /// Returns the status of this node's replica of `shard`, if any. The meta group (shard 0) is
    /// led by its first replica.
    fn replica(&self, state: &State, shard: u64, of: &[MapReplica]) -> Option<ReplicaStatus> {
        let here = of.iter().find(|replica| replica.node_id == self.id)?;
        let leader = if shard == 0 { of[0].node_id } else { state.leader };
        let followers = of.iter().filter(|it| leader == self.id && it.node_id != leader);
        let progress = |it: &MapReplica| ReplicaProgress {
            replica_id: it.replica_id,
            node_id: it.node_id,
            matched: state.store.index,
            active: true,
            snapshot: false,
        };
        Some(ReplicaStatus {
            shard,
            replica_id: here.replica_id,
            role: match leader == self.id {
                true => ReplicaRole::Leader.into(),
                false => ReplicaRole::Follower.into(),
            },
            term: TERM,
            commit: state.store.index,
            applied: state.store.index,
            keys: state.store.rows.len() as u64,
            voters: of.to_vec(),
            progress: followers.map(progress).collect(),
            health: ReplicaHealth::Ok.into(),
            leaderless_for: match leader {
                0 => LEADERLESS_FOR.try_into().ok(),
                _ => None,
            },
            ..ReplicaStatus::default()
        })
    }
}

#[tonic::async_trait]
impl Kv for Node {
    type MultiGetStream = ResponseStream<MultiGetResponse>;
    type ScanStream = ResponseStream<ScanResponse>;
    type PipelineStream = ResponseStream<PipelineResponse>;

    async fn get(&self, call: Request<GetRequest>) -> RpcResult<GetResponse> {
        let GetRequest { key, read, keyspace, .. } = call.into_inner();
        self.shared.state.lock().keyspace_id(&keyspace).map_err(|failure| status(&failure))?;
        let row = |state: &mut State| state.store.rows.get(&key).cloned();
        let (level, row) = self.read(read, row).await?;
        let (receipt, token) = self.receipt(level, &keyspace, &key);
        let mut response = GetResponse { receipt, token, ..GetResponse::default() };
        if let Some(row) = row {
            response.found = true;
            response.value = row.value;
            response.revision = row.revision;
            response.create_revision = row.create_revision;
            response.log_time = LOG_TIME;
            response.expires_at_ms = self.shared.state.lock().store.deadline(&key);
        }
        Ok(Response::new(response))
    }

    async fn put(&self, call: Request<PutRequest>) -> RpcResult<PutResponse> {
        let ttl = call.get_ref().ttl.and_then(|ttl| ttl.try_into().ok());
        self.shared.state.lock().put_ttls.extend(ttl.map(|ttl| (call.get_ref().key.clone(), ttl)));
        let change = |put: PutRequest| Change::Set(put.value);
        write_one!(self, call, condition, change => PutResponse)
    }

    async fn delete(&self, call: Request<DeleteRequest>) -> RpcResult<DeleteResponse> {
        let change = |_: DeleteRequest| Change::Remove;
        write_one!(self, call, condition, change => DeleteResponse)
    }

    async fn compare_and_set(
        &self,
        call: Request<CompareAndSetRequest>,
    ) -> RpcResult<CompareAndSetResponse> {
        let change = |cas: CompareAndSetRequest| Change::Set(cas.value);
        write_one!(self, call, expect, change => CompareAndSetResponse)
    }

    async fn increment(&self, call: Request<IncrementRequest>) -> RpcResult<IncrementResponse> {
        let change = |increment: IncrementRequest| Change::Add(increment.delta);
        write_one!(self, call, condition, change => IncrementResponse, number)
    }

    async fn batch(&self, call: Request<BatchRequest>) -> RpcResult<BatchResponse> {
        let request = receive_write!(self, call);
        let ttls = request
            .operations
            .iter()
            .filter_map(|it| Some((it.key.clone(), it.ttl?.try_into().ok()?)));
        self.shared.state.lock().put_ttls.extend(ttls);
        let session = request.session.clone();
        let first = request.operations.first().map_or_else(Bytes::new, |first| first.key.clone());
        let write = |state: &mut State| Ok(state.store.batch(&request.operations));
        let answer = self.serve(Calls::Writes, session.is_some(), write).await?;
        let (receipt, token) = self.write_receipt(request.ack(), true, &request.keyspace, &first);
        Ok(Response::new(BatchResponse { receipt, token, ..answer }))
    }

    async fn append(&self, call: Request<AppendRequest>) -> RpcResult<AppendResponse> {
        let request = receive_write!(self, call);
        let session = request.session.as_ref();
        let lane = session.map_or(Lane(0), |it| Lane::for_write(&it.id, it.sequence, 2));
        let write = |state: &mut State| {
            let key = lane.key(state.store.index + 1);
            state.store.write(key, None, session.cloned(), Change::Set(request.value.clone()))
        };
        let written = self.serve(Calls::Writes, session.is_some(), write).await?;
        let (revision, replayed) = (written.after.map_or(0, |row| row.revision), written.replayed);
        let (key, log_time) = (lane.key(revision), LOG_TIME);
        let (receipt, token) = self.write_receipt(request.ack(), true, &request.keyspace, &key);
        Ok(Response::new(AppendResponse { key, revision, log_time, replayed, receipt, token }))
    }

    async fn multi_get(&self, call: Request<MultiGetRequest>) -> RpcResult<Self::MultiGetStream> {
        let MultiGetRequest { keys, read, keyspace, .. } = call.into_inner();
        {
            let mut state = self.shared.state.lock();
            if state.serves_no_multi_get {
                return Err(status(&rejection(Reason::NotOffered, false)));
            }
            state.multi_gets.push((self.id, keys.len()));
        }
        if let Some(at) = keys.iter().position(|key| key.is_empty()) {
            let field = format!("keys[{at}]");
            return Err(status(&Failure { field, ..failure(Reason::BadKey) }));
        }
        let results = |state: &mut State| {
            let results: Vec<_> = keys.iter().map(|key| state.result(key)).collect();
            (results, state.message_rows, state.multi_get_breaks_after.take())
        };
        let (level, (results, message_rows, breaks_after)) = self.read(read, results).await?;
        let (mut receipts, mut token) = (Vec::<Receipt>::new(), SessionToken::default());
        for (receipt, part) in keys.iter().map(|key| self.receipt(level, &keyspace, key)) {
            receipts.extend(receipt.filter(|new| receipts.iter().all(|r| r.shard != new.shard)));
            token.merge(&part.unwrap_or_default()).expect("there is one history");
        }
        let message = |results: &[MultiGetResult]| {
            Ok(MultiGetResponse { results: results.to_vec(), ..MultiGetResponse::default() })
        };
        let mut messages: Vec<_> = results.chunks(message_rows).map(message).collect();
        messages.push(Ok(MultiGetResponse { receipts, token: Some(token), ..Default::default() }));
        if let Some(after) = breaks_after {
            messages.truncate(after);
            messages.push(Err(Status::unavailable("the stream broke")));
        }
        Ok(Response::new(futures::stream::iter(messages).boxed()))
    }

    async fn scan(&self, call: Request<ScanRequest>) -> RpcResult<Self::ScanStream> {
        let scan = call.into_inner();
        let page = |state: &mut State| {
            let (rows, next) = state.store.page(&scan, state.page_rows);
            let breaks_after = match state.every_scan_breaks {
                true => state.scan_breaks_after,
                false => state.scan_breaks_after.take(),
            };
            (rows, next, state.message_rows, breaks_after)
        };
        let (level, (rows, next_page_token, message_rows, breaks_after)) =
            self.read(scan.read.clone(), page).await?;
        let (receipt, token) = self.receipt(level, &scan.keyspace, &scan.start);
        let count = rows.len() as u64;
        let mut messages: Vec<Result<ScanResponse, Status>> = Vec::new();
        if !scan.count_only {
            for rows in rows.chunks(message_rows) {
                messages.push(Ok(ScanResponse { rows: rows.to_vec(), ..ScanResponse::default() }));
            }
        }
        messages.push(Ok(ScanResponse {
            count,
            next_page_token,
            receipts: receipt.into_iter().collect(),
            token,
            ..ScanResponse::default()
        }));
        if let Some(after) = breaks_after {
            messages.truncate(after);
            messages.push(Err(Status::unavailable("the stream broke")));
        }
        Ok(Response::new(futures::stream::iter(messages).boxed()))
    }

    async fn pipeline(
        &self,
        call: Request<Streaming<PipelineRequest>>,
    ) -> RpcResult<Self::PipelineStream> {
        {
            let mut state = self.shared.state.lock();
            if state.serves_no_streams {
                return not_served();
            }
            state.streams.push(self.id);
        }
        let shared = Arc::clone(&self.shared);
        let frames = call.into_inner().inspect(move |frame| {
            let operations = frame.as_ref().map_or(0, |frame| frame.operations.len());
            shared.state.lock().pipelined_operations += operations;
        });
        Ok(Response::new(pipeline::serve(self.clone(), frames).boxed()))
    }

    async fn open_session(
        &self,
        call: Request<OpenSessionRequest>,
    ) -> RpcResult<OpenSessionResponse> {
        let mut state = self.shared.state.lock();
        let keyspace = state.keyspace_id(&call.get_ref().keyspace).map_err(|it| status(&it))?;
        let session_id = state.store.open_session();
        state.session_keyspaces.insert(session_id.clone(), keyspace);
        state.opened.push((self.id, call.into_inner()));
        Ok(Response::new(OpenSessionResponse {
            session_id,
            born: 1,
            ttl: state.session_ttl.try_into().ok(),
        }))
    }

    async fn cancel(&self, call: Request<CancelRequest>) -> RpcResult<CancelResponse> {
        let CancelRequest { session_id, sequence, keyspace, key, route, .. } = call.into_inner();
        let settle = |state: &mut State| {
            state.check_keyspace(&keyspace, route.as_ref(), Some(&session_id))?;
            Ok(state.store.cancel(session_id, sequence))
        };
        let response = self.serve(Calls::Writes, false, settle).await?;
        let (receipt, token) = self.write_receipt(AckLevel::Quorum, true, &keyspace, &key);
        Ok(Response::new(CancelResponse { receipt, token, ..response }))
    }
}

#[tonic::async_trait]
impl Cluster for Node {
    async fn get_info(&self, _: Request<GetInfoRequest>) -> RpcResult<GetInfoResponse> {
        let key_bytes_max = KEY_BYTES_MAX as u64;
        let mut state = self.shared.state.lock();
        state.infos += 1;
        if let Some(failure) = &state.info_failure {
            return Err(status(failure));
        }
        let value_bytes_max = state.value_bytes_max.get(&self.id).copied().unwrap_or(1 << 20);
        Ok(Response::new(GetInfoResponse {
            node_id: self.id,
            version: VERSION.into(),
            limits: Some(Limits { key_bytes_max, value_bytes_max, ..Limits::default() }),
            levels: vec![ReadLevel::Linearizable.into(), ReadLevel::Stale.into()],
            ..GetInfoResponse::default()
        }))
    }

    async fn get_map(&self, call: Request<GetMapRequest>) -> RpcResult<GetMapResponse> {
        let GetMapRequest { newer_than, changes_known, .. } = call.into_inner();
        let mut state = self.shared.state.lock();
        if state.maps_withheld > 0 {
            state.maps_withheld -= 1;
            return Ok(Response::new(GetMapResponse { node_id: self.id, ..Default::default() }));
        }
        if let Some((old, new)) = &state.changed
            && old.epoch == newer_than
            && changes_known > 0
        {
            return Ok(Response::new(GetMapResponse {
                map_epoch: new.epoch,
                changes: old.changes_to(new),
                changes_from: old.epoch,
                cluster_id: new.cluster_id.clone(),
                ..GetMapResponse::default()
            }));
        }
        let shards =
            state.map.iter().flat_map(ClusterMap::all_shards).filter(|_| state.leader != 0);
        let leader =
            |shard: &MapShard| ShardLeader { shard: shard.id, node_id: state.leader, term: TERM };
        Ok(Response::new(GetMapResponse {
            map: state.map.clone().filter(|map| map.epoch > newer_than),
            map_epoch: state.epoch(),
            node_id: self.id,
            leaders: shards.map(leader).collect(),
            ..GetMapResponse::default()
        }))
    }

    async fn get_status(&self, _: Request<GetStatusRequest>) -> RpcResult<GetStatusResponse> {
        let replicas = |state: &mut State| {
            let state = &*state;
            let map = state.map.iter();
            let groups = map.flat_map(|map| {
                let shards = map.all_shards().map(|shard| (shard.id, &shard.replicas));
                [(0, &map.meta_replicas)].into_iter().chain(shards)
            });
            let replicas = groups.filter_map(|(shard, of)| self.replica(state, shard, of));
            Ok((state.cluster_id(), replicas.collect()))
        };
        let (cluster_id, replicas) = self.serve(Calls::All, false, replicas).await?;
        Ok(Response::new(GetStatusResponse {
            node_id: self.id,
            phase: NodePhase::Ready.into(),
            ready: true,
            live: true,
            version: VERSION.into(),
            map_epoch: self.shared.state.lock().epoch(),
            cluster_id,
            replicas,
            ..GetStatusResponse::default()
        }))
    }

    /// Makes the target node, if it exists, the leader of every shard.
    async fn transfer_leader(
        &self,
        call: Request<TransferLeaderRequest>,
    ) -> RpcResult<TransferLeaderResponse> {
        let to = call.into_inner().to_node_id;
        let leader = |state: &mut State| {
            let node = |map: &ClusterMap| map.nodes.iter().any(|node| node.id == to);
            if to != 0 && !state.map.as_ref().is_some_and(node) {
                return Err(failure(Reason::BadRequest));
            }
            state.leader = if to == 0 { 1 } else { to };
            Ok(state.leader)
        };
        let leader_node_id = self.serve(Calls::All, false, leader).await?;
        Ok(Response::new(TransferLeaderResponse { leader_node_id, term: TERM }))
    }

    async fn add_node(&self, _: Request<AddNodeRequest>) -> RpcResult<AddNodeResponse> {
        self.serve(Calls::All, false, |_| Ok(Default::default())).await.map(Response::new)
    }

    async fn decommission(
        &self,
        _: Request<DecommissionRequest>,
    ) -> RpcResult<DecommissionResponse> {
        self.serve(Calls::All, false, |_| Ok(Default::default())).await.map(Response::new)
    }

    async fn remove_node(&self, _: Request<RemoveNodeRequest>) -> RpcResult<RemoveNodeResponse> {
        self.serve(Calls::All, false, |_| Ok(Default::default())).await.map(Response::new)
    }

    async fn replace_node(&self, _: Request<ReplaceNodeRequest>) -> RpcResult<ReplaceNodeResponse> {
        self.serve(Calls::All, false, |_| Ok(Default::default())).await.map(Response::new)
    }

    async fn label_node(&self, _: Request<LabelNodeRequest>) -> RpcResult<LabelNodeResponse> {
        self.serve(Calls::All, false, |_| Ok(Default::default())).await.map(Response::new)
    }

    async fn set_replicas(&self, _: Request<SetReplicasRequest>) -> RpcResult<SetReplicasResponse> {
        self.serve(Calls::All, false, |_| Ok(Default::default())).await.map(Response::new)
    }

    async fn set_zones(&self, _: Request<SetZonesRequest>) -> RpcResult<SetZonesResponse> {
        self.serve(Calls::All, false, |_| Ok(Default::default())).await.map(Response::new)
    }

    async fn set_balance(&self, _: Request<SetBalanceRequest>) -> RpcResult<SetBalanceResponse> {
        self.serve(Calls::All, false, |_| Ok(Default::default())).await.map(Response::new)
    }

    async fn split_shard(&self, _: Request<SplitShardRequest>) -> RpcResult<SplitShardResponse> {
        self.serve(Calls::All, false, |_| Ok(Default::default())).await.map(Response::new)
    }

    async fn merge_shards(&self, _: Request<MergeShardsRequest>) -> RpcResult<MergeShardsResponse> {
        self.serve(Calls::All, false, |_| Ok(Default::default())).await.map(Response::new)
    }

    async fn cancel_move(&self, _: Request<CancelMoveRequest>) -> RpcResult<CancelMoveResponse> {
        self.serve(Calls::All, false, |_| Ok(Default::default())).await.map(Response::new)
    }

    async fn list_moves(&self, _: Request<ListMovesRequest>) -> RpcResult<ListMovesResponse> {
        self.serve(Calls::All, false, |_| Ok(Default::default())).await.map(Response::new)
    }

    async fn verify_shard(
        &self,
        call: Request<VerifyShardRequest>,
    ) -> RpcResult<VerifyShardResponse> {
        let shard = call.into_inner().shard;
        let verify =
            |state: &mut State| Ok(VerifyShardResponse { report: Some(state.verify(shard)?) });
        self.serve(Calls::All, false, verify).await.map(Response::new)
    }
}
