//! Tests of the services and the store on real engines, without listeners or Raft peers.

mod bounds;
mod calls;
mod corpus;
mod intents;
mod keyspaces;
mod leader_search;
mod multi_get;
mod overdue;
mod pages;
mod paths;
mod pipeline;
mod pressure;
mod reasons;
mod replica_order;
mod routes;
mod scripted;
mod session_owner;
mod sessions;
mod shares;
mod store;
mod time;
mod transfers;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt, stream};
use parking_lot::Mutex;
use quorate_admission::{AdmissionControl, Budget};
use quorate_config::{Environment, Key, Layers, resolve};
use quorate_multiraft::MapCell;
use quorate_multiraft::clock::Clock;
use quorate_multiraft::testing::TEST_LIMITS;
use quorate_multiraft::{Engine, EngineMetrics, EngineOptions, FatalHook, Outbox, SYNC_TIMEOUT};
use quorate_multiraft::{create_replicas, replica_init};
use quorate_placement::{BootstrapConfig, first_map};
use quorate_proto::v1::kv_server::{Kv, KvServer};
use quorate_proto::v1::{
    ClusterMap, Failure, GetRequest, MapNode, NodePhase, OpenSessionRequest, Outcome, PutRequest,
    Reason, Receipt, ScanRequest, ScanResponse, ScanRow, SessionToken, WriteSession,
};
use quorate_proto::version::FEATURE_LEVEL;
use quorate_raft::{GroupId, NodeId};
use quorate_router::Store;
use quorate_router::append_cursors::AppendCursors;
use quorate_router::closers::Closers;
use quorate_router::connections::Connections;
use quorate_router::context::{HOPS_MAX, RequestContext};
use quorate_router::metrics::ServiceMetrics;
use quorate_router::node_context::{MapSync, NodeContext, NodeContextCell};
use quorate_router::peers;
use quorate_router::pinned_leaders::PinnedLeaders;
use quorate_router::routing;
use quorate_router::scan::merge_scripted;
use quorate_router::validate::RequestRules;
use quorate_state_machine::{LogTime, Map, SessionId, SessionIdGenerator, SessionKey, voters_of};
use quorate_storage::{Database, DatabaseOptions, DeltaBudget, LogBackend, RecordLog};
use quorate_testkit::wait::until_true as until;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinHandle;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::Request;
use tonic::metadata::MetadataMap;
use tonic::transport::Server;

use super::kv::KvService;
use crate::middleware::Middleware;

const CLUSTER: [u8; 16] = [7; 16];
const SESSION_KEY: SessionKey = SessionKey::from_bytes([7; 32]);
/// Threads of the runtime that may wait for the disk, and how many of them scans may have.
const READER_THREADS: usize = 4;
const SCAN_THREADS: u64 = 2;

/// A meta group that has committed the map in this cell. It is unreachable while the cell is empty.
struct FakeMetaGroup(MapCell);

impl MapSync for FakeMetaGroup {
    fn sync<'a>(
        &'a self,
        node_ctx: &'a Arc<NodeContext>,
        _: tokio::time::Instant,
    ) -> BoxFuture<'a, bool> {
        Box::pin(async {
            let Some(map) = self.0.get() else { return false };
            node_ctx.map.offer(Map::new(map.proto().clone()));
            // Lets later requests see the new map first.
            tokio::task::yield_now().await;
            true
        })
    }
}

/// Peers that receive nothing.
struct NoPeers;

impl Outbox for NoPeers {
    fn send_all(&self, batch: &mut Vec<(NodeId, quorate_raft::Envelope)>) {
        batch.clear();
    }
}

/// Node 1, which is reached by other nodes at this address.
fn holder(address: &str) -> MapNode {
    MapNode { id: 1, peer_address: address.to_owned(), ..MapNode::default() }
}

/// A map with this number of shards, each with a replica on every one of these nodes.
fn map_of(holders: Vec<MapNode>, shards: u64) -> ClusterMap {
    first_map(&BootstrapConfig {
        cluster_id: CLUSTER,
        cluster_name: "quorate".into(),
        shards,
        replicas: holders.len() as u32,
        cluster_version: FEATURE_LEVEL,
        nodes: holders,
    })
}

/// Node 1 of a map holds the one replica of its one shard; the others pass everything on to it.
struct Node {
    shared: Arc<NodeContext>,
    kv: KvService,
    orders: mpsc::Receiver<quorate_multiraft::SnapshotRequest>,
    dir: tempfile::TempDir,
}

impl Node {
    fn start(id: u64, address_of_1: &str) -> Self {
        Self::with(id, vec![holder(address_of_1)], |_| {})
    }

    /// A node of a map in which each of `holders` has a replica of the shard, with another engine.
    fn with(id: u64, holders: Vec<MapNode>, change: impl FnOnce(&mut EngineOptions)) -> Self {
        Self::of_shards(id, holders, 1, change)
    }

    /// The same in a map with this number of shards.
    fn of_shards(
        id: u64,
        holders: Vec<MapNode>,
        shards: u64,
        change: impl FnOnce(&mut EngineOptions),
    ) -> Self {
        Self::of_map(id, map_of(holders, shards), change)
    }

    /// A node with its replicas of any map.
    fn of_map(id: u64, first: ClusterMap, change: impl FnOnce(&mut EngineOptions)) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let flags = BTreeMap::from([(Key::DataDir, dir.path().display().to_string())]);
        let nothing = Environment::from_pairs([]);
        let layers = Layers::new(flags, &nothing, None).expect("the layers");
        let mut config = resolve(&layers, 256 << 20).expect("a configuration").config;
        config.node_id = NodeId(id);
        let sled =
            Database::open(&dir.path().join("sled"), DatabaseOptions::default()).expect("sled");
        let (log, _) = RecordLog::open(LogBackend::Sled, &sled, dir.path()).expect("a log");
        let budget = Arc::new(DeltaBudget::new(config.memory.delta));
        let (map, metrics) = (MapCell::default(), Arc::new(ServiceMetrics::unregistered()));
        let (snapshots, orders) = mpsc::channel(1);
        let mut parts = EngineOptions {
            node: config.node_id,
            seed: 1,
            raft: quorate_raft::Config::default(),
            limits: TEST_LIMITS,
            log,
            budget: budget.clone(),
            outbox: Arc::new(NoPeers),
            map: map.clone(),
            snapshots,
            metrics: Arc::new(EngineMetrics::unregistered()),
            fatal: FatalHook(|error| panic!("the storage failed: {error}")),
            sync_timeout: SYNC_TIMEOUT,
        };
        change(&mut parts);
        let engine = Engine::start(parts).expect("an engine");
        map.offer(Map::new(first));
        let known = map.get().expect("a map");
        let replicas = known.proto().all_shards().filter_map(|shard| {
            let range = shard.span();
            let replicas = voters_of(&shard.replicas);
            replica_init(GroupId(shard.id), &replicas, NodeId(id), range, 1)
        });
        create_replicas(&sled, &budget, &engine, NodeId(id), replicas.collect())
            .expect("its replicas");
        let cell = NodeContextCell::default();
        let shared = Arc::new(NodeContext {
            node: config.node_id,
            cluster_id: CLUSTER.to_vec().into(),
            engine,
            map_sync: Arc::new(FakeMetaGroup(map.clone())),
            map,
            append_cursors: AppendCursors::default(),
            closers: Closers::default(),
            response_holds: Default::default(),
            guards: Default::default(),
            demands: Default::default(),
            connections: Connections::new(Box::new(|_, _| true), Default::default(), 256),
            observations: Default::default(),
            remote_scans: Budget::new(8),
            scan_pins: Default::default(),
            is_connected: Box::new(|_| true),
            is_draining: Box::new(|_| false),
            members: Default::default(),
            read_threads: Budget::new(16),
            scan_threads: Budget::new(SCAN_THREADS),
            sessions: SessionIdGenerator::new(id),
            budget,
            rules: RequestRules {
                value_bytes_max: config.max_value_size.0,
                session_key: SESSION_KEY,
            },
            metrics,
            admission: AdmissionControl::new(config.memory.admission_budget()),
            response_budget: Budget::new(u64::MAX),
            lifecycle: cell.lifecycle.clone(),
            pinned_leaders: PinnedLeaders::default(),
            disk: Arc::default(),
            damaged: Mutex::default(),
            sharding_problems: Mutex::default(),
            clock: Clock,
            clocks: Arc::default(),
            waits: Arc::default(),
            journals: Default::default(),
            config,
        });
        shared.lifecycle.enter(NodePhase::Ready, "");
        cell.set(shared.clone());
        let kv = KvService::new(Middleware::new(cell, shared.metrics.clone()));
        Self { shared, kv, orders, dir }
    }

    async fn put(&self, key: &str, value: Vec<u8>) {
        let put =
            PutRequest { key: key.to_owned().into(), value: value.into(), ..PutRequest::default() };
        self.kv.put(Request::new(put)).await.expect("it is written");
    }

    async fn scan(&self, timeout: &str, request: ScanRequest) -> Messages {
        let scan = self.store().scan(&context(timeout), request, None).await;
        Box::pin(scan.expect("it begins"))
    }

    fn store(&self) -> Store {
        Store::new(self.shared.clone())
    }

    fn stop(self) {
        self.shared.engine.stop();
        drop((self.orders, self.dir));
    }
}

/// The service over a node's engine with another core.
fn changed(node: &Node, change: impl FnOnce(&mut NodeContext)) -> KvService {
    let shared = &node.shared;
    let cell = NodeContextCell::default();
    let mut changed = NodeContext {
        config: shared.config.clone(),
        node: shared.node,
        cluster_id: shared.cluster_id.clone(),
        engine: shared.engine.clone(),
        map: shared.map.clone(),
        map_sync: shared.map_sync.clone(),
        append_cursors: AppendCursors::default(),
        closers: Closers::default(),
        response_holds: Default::default(),
        guards: Default::default(),
        demands: Default::default(),
        connections: Connections::new(Box::new(|_, _| true), Default::default(), 256),
        observations: Default::default(),
        remote_scans: Budget::new(8),
        scan_pins: Default::default(),
        is_connected: Box::new(|_| true),
        is_draining: Box::new(|_| false),
        members: Default::default(),
        read_threads: shared.read_threads.clone(),
        scan_threads: shared.scan_threads.clone(),
        sessions: SessionIdGenerator::new(shared.node.0),
        budget: shared.budget.clone(),
        rules: shared.rules,
        metrics: shared.metrics.clone(),
        admission: AdmissionControl::new(u64::MAX),
        response_budget: shared.response_budget.clone(),
        lifecycle: cell.lifecycle.clone(),
        pinned_leaders: PinnedLeaders::default(),
        disk: Arc::default(),
        damaged: Mutex::default(),
        sharding_problems: Mutex::default(),
        clock: Clock,
        clocks: shared.clocks.clone(),
        waits: shared.waits.clone(),
        journals: Default::default(),
    };
    changed.lifecycle.enter(NodePhase::Ready, "");
    change(&mut changed);
    cell.set(Arc::new(changed));
    KvService::new(Middleware::new(cell, shared.metrics.clone()))
}

/// A server, which ends with its test.
type Serving = JoinHandle<Result<(), tonic::transport::Error>>;

/// Serves on a port of its own; with the address.
async fn serve(kv: &KvService) -> (String, Serving) {
    let (listener, address) = silent_node().await;
    (address, serve_on(listener, kv))
}

fn serve_on(listener: tokio::net::TcpListener, kv: &KvService) -> Serving {
    let service = KvServer::new(kv.clone());
    let incoming = TcpListenerStream::new(listener);
    tokio::spawn(Server::builder().add_service(service).serve_with_incoming(incoming))
}

/// Node 1, which holds the shard, with its server, and node 2, which reaches it there.
async fn served_and_asked() -> (Node, Node, Serving) {
    let (listener, address) = silent_node().await;
    let (holder, asked) = (Node::start(1, &address), Node::start(2, &address));
    let server = serve_on(listener, &holder.kv);
    (holder, asked, server)
}

/// The messages of a scan, before they are the answers of a call.
type Messages = BoxStream<'static, Result<ScanResponse, Failure>>;

/// The context of a call with this time-out, in its wire form.
fn context(timeout: &str) -> RequestContext {
    let mut metadata = MetadataMap::new();
    metadata.insert("grpc-timeout", timeout.parse().expect("ascii"));
    RequestContext::of(&metadata)
}

/// Runs a test on a node by itself.
fn run<F: Future<Output = ()>>(test: impl FnOnce(Node) -> F) {
    block_on(async { test(Node::start(1, "")).await });
}

fn block_on(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .max_blocking_threads(READER_THREADS)
        .enable_all()
        .build()
        .expect("a runtime");
    runtime.block_on(test);
    runtime.shutdown_background();
}

/// The rows of a page and its last message.
async fn page(
    mut scan: impl Stream<Item = Result<ScanResponse, impl std::fmt::Debug>> + Unpin,
) -> (Vec<Bytes>, ScanResponse) {
    let (mut keys, mut last) = (Vec::new(), None);
    while let Some(message) = scan.next().await {
        let message = message.expect("a message");
        assert!(last.is_none(), "a message after the last one");
        keys.extend(message.rows.iter().map(|row| row.key.clone()));
        if message.token.is_some() {
            assert!(!message.receipts.is_empty());
            last = Some(message);
        }
    }
    (keys, last.expect("a last message"))
}

#[test]
fn scans_that_nobody_reads_hold_no_thread_and_end_their_page_in_time() {
    run(|node| async {
        let keys: Vec<String> = (0..8).map(|n| format!("key{n}")).collect();
        for key in &keys {
            node.put(key, vec![1; 700_000]).await;
        }
        let mut unread = Vec::new();
        for _ in 0..2 * READER_THREADS {
            unread.push(node.scan("5S", ScanRequest::default()).await);
        }
        // Scans take turns, so the unread ones have filled their buffers when this one ends.
        let whole = page(node.scan("10S", ScanRequest::default()).await).await;
        assert_eq!((whole.0.len(), whole.1.next_page_token.len()), (keys.len(), 0));
        tokio::task::spawn_blocking(|| {}).await.expect("it runs");
        assert!(
            node.shared.lifecycle.in_flight() >= unread.len(),
            "no thread was free until a scan ended"
        );
        until("the unread scans expire", || node.shared.lifecycle.in_flight() == 0).await;
        for scan in unread {
            let (mut found, last) = page(scan).await;
            assert!(!found.is_empty() && found.len() < keys.len(), "{} rows", found.len());
            assert_eq!(last.count, found.len() as u64);
            let rest =
                ScanRequest { page_token: last.next_page_token.clone(), ..ScanRequest::default() };
            let (more, end) = page(node.scan("10S", rest).await).await;
            assert!(end.next_page_token.is_empty());
            found.extend(more);
            assert_eq!(found, keys);
        }
        node.stop();
    });
}

/// A message of another node with these keys.
fn message(keys: &[&'static str]) -> ScanResponse {
    let row = |key: &&'static str| ScanRow {
        key: Bytes::from_static(key.as_bytes()),
        ..ScanRow::default()
    };
    ScanResponse { rows: keys.iter().map(row).collect(), ..ScanResponse::default() }
}

/// The same as the last message of its page.
fn last_message(shard: u64, keys: &[&'static str], next_page_token: &'static [u8]) -> ScanResponse {
    ScanResponse {
        next_page_token: Bytes::from_static(next_page_token),
        receipts: vec![Receipt { shard, ..Receipt::default() }],
        token: Some(SessionToken::default()),
        ..message(keys)
    }
}

fn there(messages: Vec<ScanResponse>) -> BoxStream<'static, Result<ScanResponse, tonic::Status>> {
    stream::iter(messages.into_iter().map(Ok)).boxed()
}

#[test]
fn a_page_ends_where_another_node_ended_its_own() {
    run(|node| async {
        for (count_only, rows) in [(false, 3), (true, 0)] {
            let request = ScanRequest { count_only, ..ScanRequest::default() };
            let sources = vec![
                there(vec![message(&["a"]), last_message(1, &["c"], b"more")]),
                there(vec![last_message(2, &["b", "d", "e"], b"")]),
            ];
            let scan = merge_scripted(&node.shared, &context("2S"), &request, sources);
            let (keys, last) = page(Box::pin(scan)).await;
            // Whether the first node has a row before "d" is not known.
            assert_eq!(keys, ["a", "b", "c"][..rows]);
            assert_eq!(last.count, 3);
            assert!(!last.next_page_token.is_empty(), "the other node has more");
            assert_eq!(last.receipts.len(), 2);
        }
        node.stop();
    });
}

#[test]
fn a_node_that_falls_silent_ends_the_page_or_fails_the_scan() {
    run(|node| async {
        let silent = |messages: Vec<ScanResponse>| {
            let rows = stream::iter(messages.into_iter().map(Ok)).chain(stream::pending());
            vec![rows.boxed()]
        };
        let begin = |sources| {
            Box::pin(merge_scripted(&node.shared, &context("300m"), &Default::default(), sources))
        };
        let with_receipts = ScanResponse {
            receipts: vec![Receipt { shard: 1, ..Receipt::default() }],
            ..message(&["a", "b"])
        };
        let (keys, last) = page(begin(silent(vec![with_receipts]))).await;
        assert_eq!((keys.len(), last.next_page_token.is_empty()), (2, false));
        for (sources, reason) in
            [(silent(vec![]), Reason::ReadTimeout), (vec![there(vec![])], Reason::NoLeader)]
        {
            let failure = begin(sources).next().await.expect("an answer").expect_err("a failure");
            assert_eq!(failure.reason(), reason);
        }
        // The node serves as before.
        let get = GetRequest { key: Bytes::from_static(b"none"), ..GetRequest::default() };
        assert!(!node.kv.get(Request::new(get)).await.expect("an answer").get_ref().found);
        node.stop();
    });
}

#[test]
fn a_scan_that_gets_no_thread_in_time_is_refused() {
    run(|node| async {
        node.put("key", vec![1]).await;
        let threads = node.shared.scan_threads.clone();
        let busy =
            futures::future::join_all((0..SCAN_THREADS).map(|_| threads.take(None, 1))).await;
        let mut refused = node.scan("200m", ScanRequest::default()).await;
        let failure = refused.next().await.expect("an answer").expect_err("no thread was free");
        assert_eq!(failure.reason(), Reason::Overloaded);
        let waiting = node.scan("2S", ScanRequest::default()).await;
        drop(busy);
        assert_eq!(page(waiting).await.0, ["key"]);
        node.stop();
    });
}

#[test]
#[ignore = "full tier"]
fn a_scan_through_another_node_is_the_same_scan() {
    block_on(async {
        let (holder, asked, server) = served_and_asked().await;
        let keys: Vec<String> = (0..8).map(|n| format!("key{n}")).collect();
        for key in &keys {
            holder.put(key, vec![1; 700_000]).await;
        }
        let all = ScanRequest::default;
        let (found, last) = page(asked.scan("5S", all()).await).await;
        assert_eq!((found.len(), last.count, last.next_page_token.len()), (8, 8, 0));
        assert_eq!((last.receipts.len(), last.receipts[0].node_id), (1, 1));
        let (found, last) = page(asked.scan("5S", ScanRequest { limit: 3, ..all() }).await).await;
        assert_eq!(
            (&found[..], last.next_page_token.len()),
            (&[Bytes::from("key0"), Bytes::from("key1"), Bytes::from("key2")][..], 0)
        );
        let count = ScanRequest { count_only: true, reverse: true, ..all() };
        assert_eq!(page(asked.scan("5S", count).await).await.1.count, 8);

        // It is not read until its time is up: the page ends, and the next one continues after it.
        let unread = asked.scan("3S", all()).await;
        until("the unread scan expires", || asked.shared.lifecycle.in_flight() == 0).await;
        let (mut found, last) = page(unread).await;
        assert!(!found.is_empty() && found.len() < keys.len(), "{} rows", found.len());
        let rest = ScanRequest { page_token: last.next_page_token, ..all() };
        let (more, end) = page(asked.scan("5S", rest).await).await;
        assert!(end.next_page_token.is_empty());
        found.extend(more);
        assert_eq!(found, keys);

        let mut too_far = context("5S");
        too_far.hops = HOPS_MAX;
        let refused = asked.store().scan(&too_far, all(), None).await.err();
        assert_eq!(refused.expect("it goes no further").reason(), Reason::NoLeader);
        server.abort();
        asked.stop();
        holder.stop();
    });
}

/// A node that accepts connections and answers nothing, as one that is stopped.
async fn silent_node() -> (tokio::net::TcpListener, String) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("its address").to_string();
    (listener, address)
}

#[test]
fn a_node_without_a_replica_goes_round_a_node_that_does_not_answer() {
    block_on(async {
        let (holder, _, server) = served_and_asked().await;
        let address = holder.shared.map().expect("a map").node(NodeId(1)).cloned();
        let address = address.expect("node 1").peer_address;
        let (_listener, silent) = silent_node().await;
        // Whichever of the two ids the map prefers belongs to the silent node.
        let holders = |first: &str, second: &str| {
            let of = |id, address: &str| MapNode {
                id,
                peer_address: address.to_owned(),
                ..MapNode::default()
            };
            vec![of(3, first), of(4, second)]
        };
        let mut asked = Node::with(9, holders(&silent, &address), |_| {});
        let first = |node: &Node| peers::next_hop(&node.shared, GroupId(1)).expect("a replica");
        let preferred = first(&asked);
        for (state, load) in [(quorate_proto::v1::MemberState::Down.into(), 0), (1, 90)] {
            use quorate_proto::raft::v1::GossipRecord;
            let record =
                GossipRecord { node_id: preferred.0, state, load, ..GossipRecord::default() };
            asked.shared.members.publish([&record]);
            assert_ne!(first(&asked), preferred, "{record:?}");
            asked.shared.members.publish([]);
        }
        let map = asked.shared.map().expect("a map");
        let mut with_learner = map.proto().clone();
        with_learner.shards[0].replicas[0].role = 1;
        with_learner.epoch += 1;
        asked.shared.map.offer(Map::new(with_learner));
        assert_ne!(first(&asked), preferred, "a learner is asked after the voter");
        asked.stop();
        asked = Node::with(9, holders(&silent, &address), |_| {});
        if preferred == NodeId(4) {
            asked.stop();
            asked = Node::with(9, holders(&address, &silent), |_| {});
        }
        let opened = asked.kv.open_session(Request::new(OpenSessionRequest::default())).await;
        let id = opened.expect("a session").into_inner().session_id;
        let put = |key: &'static str, timeout, sequence: Option<u64>| {
            let session = sequence.map(|sequence| WriteSession {
                id: id.clone(),
                sequence,
                ..WriteSession::default()
            });
            let key = Bytes::from_static(key.as_bytes());
            let put = PutRequest { key, session, ..PutRequest::default() };
            let mut request = Request::new(put);
            request.set_timeout(timeout);
            asked.kv.put(request)
        };
        // It waits for a stream to the silent node, and is certainly not written.
        let (long, short) = (Duration::from_secs(4), Duration::from_secs(1));
        let silent_id = first(&asked);
        let waited = put("a", short, None).await.expect_err("it is for the silent node");
        let (failure, _) = Failure::from_details(waited.details()).expect("a failure of ours");
        assert_eq!((failure.reason(), failure.outcome()), (Reason::NoLeader, Outcome::NotApplied));
        // From now on that node is asked last.
        assert_ne!(first(&asked), silent_id);
        put("b", long, None).await.expect("it is written");
        // Without that memory, a read and a write of a session go on after their share of the time.
        asked.shared.observations.record_response(NodeId(3), GroupId::META, 0);
        asked.shared.observations.record_response(NodeId(4), GroupId::META, 0);
        put("c", long, Some(1)).await.expect("it is written");
        asked.shared.observations.record_response(NodeId(3), GroupId::META, 0);
        asked.shared.observations.record_response(NodeId(4), GroupId::META, 0);
        let get = GetRequest { key: Bytes::from_static(b"c"), ..GetRequest::default() };
        assert!(asked.kv.get(Request::new(get)).await.expect("an answer").get_ref().found);
        server.abort();
        asked.stop();
        holder.stop();
    });
}
