//! The state that tests configure and inspect.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::hash::even_range;
use quorate_proto::v1::{
    ClusterMap, CommitRequest, CommitResponse, Failure, LeaseStatus, ListTransactionsResponse,
    MapNode, MapReplica, MapShard, MultiGetResult, OpenSessionRequest, ReadOptions, Reason,
    ReplicaCheck, ReplicaVerdict, RouteHint, ShapeReport, UpdateRequest, WriteSession,
};
use tonic::Code;

use crate::store::{LOG_TIME, Store};

/// The cluster id.
pub const CLUSTER: Bytes = Bytes::from_static(b"cluster-16-bytes");

/// The history id.
pub const HISTORY: Bytes = Bytes::from_static(b"history-16-bytes");

/// The request id that failures carry.
pub const REQUEST_ID: &str = "request-1";

/// The version that the nodes report.
pub const VERSION: &str = "0.1.0";

/// The term of every shard.
pub(crate) const TERM: u64 = 2;

/// Creates a failure with the standard code and outcome for `reason`.
#[must_use]
pub fn failure(reason: Reason) -> Failure {
    Failure::of(reason, "as the test says")
}

/// How a node handles one request.
#[derive(Clone, Debug)]
pub enum Step {
    /// Executes the request and responds.
    Answer,
    /// Returns this failure without executing the request.
    Fail(Failure),
    /// Rejects the request as a real node would. For a write with a session, the outcome covers
    /// only this attempt.
    Refuse(Reason),
    /// Returns a status without Quorate details, as a proxy would.
    Foreign(Code),
    /// Executes the request, then closes the node's connections without responding.
    Break,
    /// Executes the request and never responds.
    Hang,
}

/// The requests that a rule applies to. `OpenSession`, `GetMap` and `GetInfo` cannot be scripted,
/// because the client sends them implicitly.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Calls {
    /// All scriptable requests.
    All,
    /// Read requests.
    Reads,
    /// Write requests.
    Writes,
}

/// A write that a node received.
#[derive(Clone, Debug)]
pub struct SeenWrite {
    /// The receiving node.
    pub node: u64,
    /// The session and sequence number.
    pub session: Option<WriteSession>,
    /// The client's routing hint.
    pub route: Option<RouteHint>,
    /// The client's request id, or empty.
    pub request_id: String,
    /// The `grpc-timeout` header.
    pub timeout: Option<String>,
    /// The features that the request requires.
    pub required_features: Vec<u32>,
    /// The lower bound of the log time.
    pub after: u64,
}

/// State shared by all nodes.
#[derive(Debug)]
pub struct State {
    /// The cluster map.
    pub map: Option<ClusterMap>,
    /// An old and a new map. Clients that have the old map and accept incremental changes receive
    /// the difference.
    pub changed: Option<(ClusterMap, ClusterMap)>,
    /// How many of the next `GetMap` requests get no map, as from a node that is starting.
    pub maps_withheld: usize,
    /// The number of `GetInfo` requests received.
    pub infos: usize,
    /// Rejects every `GetInfo` request.
    pub info_failure: Option<Failure>,
    /// The node reported as the leader of every shard; 0 = unknown.
    pub leader: u64,
    /// Per shard, the verdict of its next verification and the map that takes effect during it.
    pub on_verify: HashMap<u64, (ReplicaVerdict, ClusterMap)>,
    /// Rows and sessions.
    pub store: Store,
    /// The session lifetime.
    pub session_ttl: Duration,
    /// Per-node overrides of the reported value size limit, which defaults to 1 MiB.
    pub value_bytes_max: HashMap<u64, u64>,
    /// Rows in one message of a scan.
    pub message_rows: usize,
    /// Rows in one page of a scan.
    pub page_rows: usize,
    /// Fails the next scan after this many messages.
    pub scan_breaks_after: Option<usize>,
    /// Applies `scan_breaks_after` to every scan.
    pub every_scan_breaks: bool,
    /// The steps for each node's next requests.
    pub script: HashMap<u64, VecDeque<Step>>,
    /// The step to use once a node's script is exhausted. By default the node responds normally.
    pub always: HashMap<(u64, Calls), Step>,
    /// Per-key steps for writes, which take precedence over the script.
    pub of_key: HashMap<Bytes, Step>,
    /// All writes received, including failed writes.
    pub writes: Vec<SeenWrite>,
    /// The last TTL that a Put or a Batch gave each key.
    pub put_ttls: HashMap<Bytes, Duration>,
    /// Each Commit request, with the node that received it.
    pub commits: Vec<(u64, CommitRequest)>,
    /// Each CRDT update, with the node that received it.
    pub updates: Vec<(u64, UpdateRequest)>,
    /// The responses to the next commits. Later ones succeed without results.
    pub commit_responses: VecDeque<CommitResponse>,
    /// The transactions to list.
    pub prepared: ListTransactionsResponse,
    /// The node and options of each read received.
    pub reads: Vec<(u64, ReadOptions)>,
    /// Per-key failures for successive MultiGet requests.
    pub key_failures: HashMap<Bytes, VecDeque<Failure>>,
    /// The node and key count of each MultiGet received.
    pub multi_gets: Vec<(u64, usize)>,
    /// Fails the next MultiGet after this many messages.
    pub multi_get_breaks_after: Option<usize>,
    /// Simulates a version without MultiGet.
    pub serves_no_multi_get: bool,
    /// The node of each Pipeline stream opened.
    pub streams: Vec<u64>,
    /// The number of operations received over those streams.
    pub pipelined_operations: usize,
    /// Simulates a version without Pipeline.
    pub serves_no_streams: bool,
    /// Each OpenSession request, with the node that received it.
    pub opened: Vec<(u64, OpenSessionRequest)>,
    /// The term in the receipts of reads. Raising it simulates an election after every write.
    pub read_term: u64,
    /// How far the index in the receipts of reads is behind the last write.
    pub uncommitted: u64,
    /// The number of cuts taken, which is also the time of the last one.
    pub cuts: u64,
    /// The values of the events that every watch sends. Their times count from 1.
    pub events: Vec<Bytes>,
    /// For each of the next watches, the number of responses after which it is interrupted, and
    /// how: `Refuse` fails it, `Hang` silences it, and any other step closes it.
    pub watch_ends: VecDeque<(usize, Step)>,
    /// The node of each watch started.
    pub watches: Vec<u64>,
    /// The leases by id. They never expire.
    pub leases: BTreeMap<u64, LeaseStatus>,
    /// The node and lease count of each KeepAlive received.
    pub keep_alives: Vec<(u64, usize)>,
    /// The keyspace in which each session was opened.
    pub(crate) session_keyspaces: HashMap<Bytes, u32>,
}

impl State {
    pub(crate) fn new(addresses: &[String]) -> State {
        State {
            map: Some(map_of(addresses, 1, 1)),
            changed: None,
            maps_withheld: 0,
            infos: 0,
            info_failure: None,
            leader: 0,
            on_verify: HashMap::new(),
            store: Store::default(),
            session_ttl: Duration::from_secs(600),
            value_bytes_max: HashMap::new(),
            message_rows: 100,
            page_rows: usize::MAX,
            scan_breaks_after: None,
            every_scan_breaks: false,
            script: HashMap::new(),
            always: HashMap::new(),
            of_key: HashMap::new(),
            writes: Vec::new(),
            put_ttls: HashMap::new(),
            commits: Vec::new(),
            updates: Vec::new(),
            commit_responses: VecDeque::new(),
            prepared: ListTransactionsResponse::default(),
            reads: Vec::new(),
            key_failures: HashMap::new(),
            multi_gets: Vec::new(),
            multi_get_breaks_after: None,
            serves_no_multi_get: false,
            streams: Vec::new(),
            pipelined_operations: 0,
            serves_no_streams: false,
            opened: Vec::new(),
            read_term: TERM,
            uncommitted: 0,
            cuts: 0,
            events: Vec::new(),
            watch_ends: VecDeque::new(),
            watches: Vec::new(),
            leases: BTreeMap::new(),
            keep_alives: Vec::new(),
            session_keyspaces: HashMap::new(),
        }
    }

    /// Takes the step for an incoming request. `key` is set only for single-key writes.
    pub(crate) fn step(&mut self, node: u64, calls: Calls, key: Option<&Bytes>) -> Step {
        if let Some(step) = key.and_then(|key| self.of_key.get(key)) {
            return step.clone();
        }
        let scripted = self.script.get_mut(&node).and_then(VecDeque::pop_front);
        let always = || self.always.get(&(node, calls)).or(self.always.get(&(node, Calls::All)));
        scripted.or_else(|| always().cloned()).unwrap_or(Step::Answer)
    }

    /// The result of a MultiGet for one key.
    pub(crate) fn result(&mut self, key: &Bytes) -> MultiGetResult {
        let failure = self.key_failures.get_mut(key).and_then(VecDeque::pop_front);
        match self.store.rows.get(key) {
            Some(row) if failure.is_none() => MultiGetResult {
                found: true,
                value: row.value.clone(),
                revision: row.revision,
                create_revision: row.create_revision,
                log_time: LOG_TIME,
                expires_at_ms: self.store.deadline(key),
                lease_id: 0,
                overwrites: 0,
                takeover_revision: 0,
                failure,
            },
            _ => MultiGetResult { failure, ..MultiGetResult::default() },
        }
    }

    /// Verifies a shard. Its replicas are healthy unless [`State::on_verify`] overrides the
    /// verdict.
    pub(crate) fn verify(&mut self, shard: u64) -> Result<ShapeReport, Failure> {
        let map = self.map.clone().filter(|map| !map.replicas_of(shard).is_empty());
        let map = map.ok_or_else(|| failure(Reason::BadRequest))?;
        let mut verdict = ReplicaVerdict::Sound as i32;
        if let Some((scripted, next)) = self.on_verify.remove(&shard) {
            (verdict, self.map) = (scripted as i32, Some(next));
        }
        let check = |it: &MapReplica| ReplicaCheck { node_id: it.node_id, verdict, index: 1 };
        let checks = map.replicas_of(shard).iter().map(check).collect();
        Ok(ShapeReport { map_epoch: map.epoch, checks, ..ShapeReport::default() })
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.map.as_ref().map_or(0, |map| map.epoch)
    }

    pub(crate) fn cluster_id(&self) -> Bytes {
        self.map.as_ref().map_or(CLUSTER, |map| map.cluster_id.clone())
    }
}

/// Builds a map with `shards` shards, each replicated on every node. Node ids start at 1.
pub(crate) fn map_of(addresses: &[String], epoch: u64, shards: u64) -> ClusterMap {
    let ids = || 1..=addresses.len() as u64;
    let replica = |id: u64, of: u64| MapReplica {
        replica_id: of * ids().end() + id,
        node_id: id,
        ..MapReplica::default()
    };
    let node = |(id, address): (u64, &String)| MapNode {
        id,
        client_address: address.clone(),
        ..MapNode::default()
    };
    let shard = |of: u64| MapShard {
        id: of + 1,
        first: even_range(of, shards).0,
        last: even_range(of, shards).1,
        epoch: 1,
        replicas: ids().map(|id| replica(id, of)).collect(),
        ..MapShard::default()
    };
    ClusterMap {
        cluster_id: CLUSTER,
        history: HISTORY,
        epoch,
        nodes: ids().zip(addresses).map(node).collect(),
        shards: (0..shards).map(shard).collect(),
        meta_replicas: ids().map(|id| replica(id, 0)).collect(),
        replicas_wanted: *ids().end() as u32,
        ..ClusterMap::default()
    }
}
