//! The shard that a request addresses.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_crdt::calm::{self, Class, Operation};
use quorate_crdt::{Schema, Seen};
use quorate_proto::map::voters;
use quorate_proto::v1::{Coordination, Copies, CopiesRule, Failure, MapKeyspace, Outcome, Reason};
use quorate_raft::{GroupId, NodeId};
use quorate_router::context::RequestContext;
use quorate_router::node_context::NodeContext;
use quorate_router::validate::{invalid, over_limit};
use quorate_router::{history_mark, keyspace};
use quorate_state_machine::Map;
use tokio::time::Instant;

use crate::context::EventualContext;
use crate::service::CrdtReplicaService;

/// Waits for other nodes end up to this long before the deadline, so that a distant client still
/// learns the outcome.
const RESPONSE_MARGIN: Duration = Duration::from_millis(250);

/// A request's shard, and the map by which it was found.
pub(super) struct Target<'a> {
    pub ctx: &'a Arc<EventualContext>,
    pub context: &'a RequestContext,
    pub map: Arc<Map>,
    pub schema: Schema,
    pub shard: GroupId,
}

impl<'a> Target<'a> {
    /// Waits until disk and memory can take a write of `bytes`.
    pub async fn wait_for_capacity(&self, frees_space: bool, bytes: usize) -> Result<(), Failure> {
        let (node_ctx, until) = (self.node_ctx(), self.context.queue_deadline());
        node_ctx.check_disk(frees_space)?;
        node_ctx.wait_for_room(self.shard, bytes as u64, until).await.map(drop)
    }

    /// Finds the shard of a key in the CRDT keyspace `name`.
    pub async fn of_key(
        service: &'a CrdtReplicaService,
        context: &'a RequestContext,
        name: &str,
        key: &[u8],
    ) -> Result<Self, Failure> {
        quorate_crdt::check_key(key)?;
        let ctx = service.ctx()?;
        keyspace::query(&ctx.node_ctx, context, name, |map, keyspace| {
            let schema = schema_of(keyspace)?;
            let shard = keyspace::owner(map.proto(), keyspace.id, key)?.id;
            Ok(Self { ctx, context, map: map.clone(), schema, shard: GroupId(shard) })
        })
        .await
    }

    pub fn node_ctx(&self) -> &NodeContext {
        &self.ctx.node_ctx
    }

    /// When to stop waiting for other nodes.
    pub fn deadline(&self) -> Instant {
        let RequestContext { deadline, started, .. } = *self.context;
        deadline - RESPONSE_MARGIN.min((deadline - started) / 10)
    }

    /// The end of half of the remaining time.
    pub fn halfway(&self) -> Instant {
        Instant::now() + self.deadline().saturating_duration_since(Instant::now()) / 2
    }

    /// Fails with QUOTA if the keyspace is full, unless the request `is_exempt`.
    pub fn check_quota(&self, is_exempt: bool) -> Result<(), Failure> {
        match self.map.proto().keyspace(self.schema.keyspace) {
            Some(full) if full.over_quota && !is_exempt => Err(keyspace::over_quota(full)),
            _ => Ok(()),
        }
    }

    pub fn is_forwarded(&self) -> bool {
        self.context.caller.is_none()
    }

    /// Whether this node is slow, and the request may still be forwarded.
    pub fn prefers_other_writers(&self) -> bool {
        !self.is_forwarded() && self.node_ctx().members.is_slow(self.node_ctx().node)
    }

    /// Whether `node` is this node, or is connected to it.
    pub fn can_reach(&self, node: u64) -> bool {
        node == self.node_ctx().node.0 || (self.node_ctx().is_connected)(NodeId(node))
    }

    /// The nodes of the shard's voters.
    pub fn voters(&self) -> impl Iterator<Item = u64> {
        voters(self.map.proto().replicas_of(self.shard.0)).map(|voter| voter.node_id)
    }

    pub fn reaches_majority(&self) -> bool {
        self.voters().filter(|node| self.can_reach(*node)).count() * 2 > self.voters().count()
    }

    pub fn decode_seen(&self, seen: &[Bytes]) -> Result<Seen, Failure> {
        let check_mark = |mark| history_mark::check(self.node_ctx(), mark);
        Seen::decode(seen, self.schema.keyspace, self.shard.0, check_mark)
    }

    pub fn encode_seen(&self, seen: &Seen) -> Bytes {
        seen.encode(self.schema.keyspace, self.shard.0, self.map.proto().history_mark())
    }

    pub fn classify(&self, operation: Operation, is_sealed: bool) -> Class {
        calm::classify(self.schema.crdt_type, operation, is_sealed)
    }

    /// Looks up the path of an operation that is about to execute, and counts it.
    pub fn choose_path(&self, operation: Operation, is_sealed: bool) -> Coordination {
        let coordination = self.classify(operation, is_sealed).coordination;
        self.node_ctx().metrics.count_coordination(operation.label(), calm::label(coordination));
        coordination
    }

    pub fn failure(&self, reason: Reason, message: impl Into<String>) -> Failure {
        Failure { shard: self.shard.0, ..Failure::of(reason, message) }
    }

    /// The failure that sends a request on to another writer.
    pub fn no_writer(&self) -> Failure {
        let (node, shard) = (self.node_ctx().node.0, self.shard);
        let message = format!("node {node} has no open writer of shard {shard}", shard = shard.0);
        Failure { only_this_node: true, ..self.failure(Reason::NoLeader, message) }
    }

    pub fn token_ahead(&self) -> Failure {
        let message = format!(
            "a context or `seen` value names updates of shard {} that no reachable replica has \
             received; retry later, or read again for a new one",
            self.shard.0
        );
        Failure { outcome: Outcome::NotApplied.into(), ..self.failure(Reason::TokenAhead, message) }
    }
}

/// Fails with WRONG_KIND unless the keyspace has a CRDT type.
pub(super) fn schema_of(keyspace: &MapKeyspace) -> Result<Schema, Failure> {
    if keyspace.is_crdt() {
        return Ok(Schema { keyspace: keyspace.id, crdt_type: keyspace.crdt_type() });
    }
    Err(not_crdt(keyspace))
}

pub(super) fn not_crdt(keyspace: &MapKeyspace) -> Failure {
    let message = format!(
        "the keyspace \"{}\" has no CRDT type; use get, put and delete, or create a keyspace with \
         `kvctl keyspace create NAME --type TYPE`",
        keyspace.name
    );
    invalid(Reason::WrongKind, "keyspace", message)
}

/// Returns how many of the shard's `writers` the request's `field` asks for.
pub(super) fn replica_count(
    field: &str,
    copies: Option<Copies>,
    writers: usize,
) -> Result<usize, Failure> {
    let Some(copies) = copies else { return Ok(1) };
    let bad = |problem| Err(invalid(Reason::BadRequest, field, format!("{field} {problem}")));
    match CopiesRule::try_from(copies.rule) {
        Err(_) => return bad("has an unknown rule"),
        Ok(CopiesRule::Unspecified) => {}
        Ok(_) if copies.count != 0 => return bad("has both a count and a rule"),
        Ok(CopiesRule::Settled) if field == "reads" => return bad("cannot be `settled`"),
        Ok(_) => {}
    }
    let count = copies.among(writers);
    if count > writers {
        let message = format!("{field} asks for {count} replicas, but the shard has {writers}");
        return Err(over_limit(Reason::BadRequest, field, message, writers));
    }
    Ok(count)
}

/// Lists nodes as `n1, n3`.
pub(super) fn node_names(nodes: impl IntoIterator<Item = u64>) -> String {
    nodes.into_iter().map(|node| format!("n{node}")).collect::<Vec<_>>().join(", ")
}
