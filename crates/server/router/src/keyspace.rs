//! Resolution of keyspace names, and of the owners of keys in named keyspaces.
//!
//! A request resolves its keyspace's name once, and keeps the id through retries and forwarding. A
//! write also keeps the [`Resolved`] entry, and looks it up again only in a newer map.
//! Ids are never reused, so it cannot reach a keyspace that was created again under that name.
//!
//! This node's map may lag, so a request that the map rejects is checked again after a sync with
//! the meta group. Errors mention only the keyspace that the caller named.

use std::ops::Deref;
use std::sync::Arc;

use quorate_multiraft::ReplicaHandle;
use quorate_proto::grant::ShownKey;
use quorate_proto::keyspace::{DEFAULT_KEYSPACE_ID, is_default, is_valid_name};
use quorate_proto::limits::KEYSPACE_NAME_BYTES_MAX;
use quorate_proto::v1::{
    ClusterMap, Failure, KeyspaceMode, MapKeyspace, MapShard, MapShardState, Partitioner, Reason,
    RouteHint,
};
use quorate_proto::version::KEYSPACE_LEVEL;
use quorate_state_machine::Map;
use tokio::time::{Instant, timeout_at};

use crate::context::RequestContext;
use crate::node_context::NodeContext;
use crate::outcome::retry_after;
use crate::routing::{self, RETRY_DELAY, no_leader};
use crate::validate::invalid;

/// A keyspace of plain values, and the map in which it was found.
#[derive(Clone)]
pub struct Resolved {
    map: Arc<Map>,
    /// Its place in the map, which omits the default keyspace until that is altered.
    position: Option<usize>,
}

impl Resolved {
    /// Looks up a keyspace that is in use. It must have the `pinned` id, if there is one.
    pub(crate) fn find(map: &Arc<Map>, name: &str, pinned: Option<u32>) -> Result<Self, Failure> {
        let position = map.proto().keyspaces.element_offset(find(map.proto(), name, pinned)?);
        Ok(Self { map: map.clone(), position })
    }

    /// The same keyspace in `map`. It is looked up only if that is another map.
    pub(crate) fn in_map(&self, map: &Arc<Map>) -> Result<Self, Failure> {
        match Arc::ptr_eq(map, &self.map) {
            true => Ok(self.clone()),
            false => Self::find(map, &self.name, Some(self.id)),
        }
    }

    pub(crate) fn map(&self) -> &Arc<Map> {
        &self.map
    }
}

impl Deref for Resolved {
    type Target = MapKeyspace;

    fn deref(&self) -> &MapKeyspace {
        let map = self.map.proto();
        match self.position {
            Some(position) => &map.keyspaces[position],
            None => map.keyspace(DEFAULT_KEYSPACE_ID).expect("every map has the default keyspace"),
        }
    }
}

impl std::fmt::Debug for Resolved {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "keyspace {} in map {}", self.id, self.map.epoch())
    }
}

/// Returns the id of the keyspace that a request names.
///
/// # Errors
/// BAD_KEYSPACE if it does not exist, NO_LEADER if that cannot be confirmed, or WRONG_SHARD if the
/// hint is for an earlier keyspace of this name. WRONG_KIND if it has a CRDT type.
pub async fn resolve(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
    name: &str,
    hint: Option<&RouteHint>,
) -> Result<u32, Failure> {
    if is_default(name) {
        return Ok(DEFAULT_KEYSPACE_ID);
    }
    let pinned = pinned_id(name, hint)?;
    with_current_map(node_ctx, context, |map| Ok(find(map.proto(), name, pinned)?.id)).await
}

/// Runs a query on the named keyspace, of either kind. It contacts the meta group only if the query
/// fails or the keyspace is unknown.
///
/// # Errors
/// The query's failure, BAD_KEYSPACE, or NO_LEADER if the failure cannot be confirmed.
pub async fn query<T>(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
    name: &str,
    query: impl Fn(&Arc<Map>, &MapKeyspace) -> Result<T, Failure>,
) -> Result<T, Failure> {
    pinned_id(name, None)?;
    let query = move |map: &Arc<Map>| query(map, find_any(map.proto(), name, None)?);
    with_current_map(node_ctx, context, query).await
}

/// Returns the map for one attempt to route a request. In a named keyspace, the map still has the
/// keyspace `id` and passes `check`. Waits for shards that fail [`check_created`].
pub(crate) async fn map_for(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
    name: &str,
    id: u32,
    check: impl Fn(&ClusterMap, &MapKeyspace) -> Result<(), Failure>,
) -> Result<Arc<Map>, Failure> {
    if id == DEFAULT_KEYSPACE_ID {
        return node_ctx.map();
    }
    let query = move |map: &Arc<Map>| {
        check(map.proto(), find(map.proto(), name, Some(id))?)?;
        Ok(map.clone())
    };
    with_current_map(node_ctx, context, query).await
}

/// Runs a query on the map, and reports its failure only once the map is known to be current.
/// Repeats it while it fails with NO_LEADER.
pub(crate) async fn with_current_map<T>(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
    mut query: impl FnMut(&Arc<Map>) -> Result<T, Failure>,
) -> Result<T, Failure> {
    if let Ok(found) = query(&node_ctx.map()?) {
        return Ok(found);
    }
    // Boxed to keep the futures of ordinary requests small.
    Box::pin(sync_and_repeat(node_ctx, context, query)).await
}

async fn sync_and_repeat<T>(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
    mut query: impl FnMut(&Arc<Map>) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let deadline = routing::leader_deadline(node_ctx, context, context.started);
    let (mut maps, mut since) = (node_ctx.map.watch(), context.started);
    loop {
        let is_current = timeout_at(deadline, node_ctx.map_sync.sync(node_ctx, since)).await;
        let map = node_ctx.map()?;
        let failure = match query(&map) {
            Err(failure) if failure.reason() == Reason::NoLeader => failure,
            // CRDT keyspaces are used in partitions, where NO_LEADER would hide the mistake.
            Err(failure) if failure.reason() == Reason::WrongKind => return Err(failure),
            // Nodes of older versions may be unable to confirm a map, and have no keyspaces.
            Err(_) if is_current != Ok(true) && map.cluster_version() >= KEYSPACE_LEVEL => {
                let message = "this node's map lacks the keyspace or partition of the request, \
                               and the meta group cannot be reached for a newer map; retry later";
                retry_after(Failure::of(Reason::NoLeader, message), 100)
            }
            settled => return settled,
        };
        since = Instant::now();
        if since + RETRY_DELAY >= deadline {
            return Err(failure);
        }
        let _ = timeout_at(since + RETRY_DELAY, maps.changed()).await;
    }
}

/// Validates a keyspace name and a hint without the map, and returns the hint's keyspace id.
pub(crate) fn pinned_id(name: &str, hint: Option<&RouteHint>) -> Result<Option<u32>, Failure> {
    if is_default(name) {
        return Ok(None);
    }
    if !is_valid_name(name) {
        let rule = format!("a name has 1 to {KEYSPACE_NAME_BYTES_MAX} characters from a-z 0-9 - _");
        return Err(bad_keyspace(name, &format!("does not exist; {rule}")));
    }
    match hint {
        Some(hint) if hint.keyspace_id != DEFAULT_KEYSPACE_ID => Ok(Some(hint.keyspace_id)),
        // Such a client also takes its session token from the wrong shard.
        Some(hint) if hint.shard != 0 => {
            let problem = "cannot be used by a client that routes by the default keyspace; \
                           upgrade the client, or set route.keyspace_id";
            Err(bad_keyspace(name, problem))
        }
        _ => Ok(None),
    }
}

/// Like [`find_any`], for a keyspace of plain values.
pub(crate) fn find<'m>(
    map: &'m ClusterMap,
    name: &str,
    pinned: Option<u32>,
) -> Result<&'m MapKeyspace, Failure> {
    let keyspace = find_any(map, name, pinned)?;
    if !keyspace.is_crdt() {
        return Ok(keyspace);
    }
    let message = format!(
        "the keyspace \"{name}\" has the CRDT type {}, so it has no linearizable operations, \
         sessions, transactions, change history, leases or locks; call the Crdt service, or in \
         kvctl get, scan, incr, add, remove, put or del",
        keyspace.crdt_type().name()
    );
    Err(invalid(Reason::WrongKind, "keyspace", message))
}

/// Looks up a keyspace that is in use. It must have the `pinned` id, if there is one.
fn find_any<'m>(
    map: &'m ClusterMap,
    name: &str,
    pinned: Option<u32>,
) -> Result<&'m MapKeyspace, Failure> {
    let by_id = pinned.and_then(|id| map.keyspace(id)).filter(|keyspace| keyspace.name == name);
    match by_id.or_else(|| map.keyspace_named(name)) {
        None => Err(bad_keyspace(name, "does not exist; create it with `kvctl keyspace create`")),
        Some(keyspace) if keyspace.is_dropping() => {
            Err(bad_keyspace(name, "is being dropped; it can be created again afterwards"))
        }
        Some(keyspace) if pinned.is_some_and(|id| id != keyspace.id) => {
            let message = format!(
                "the request was routed to another keyspace than the current \"{name}\", which \
                 may have been dropped and created again; fetch the cluster map again"
            );
            Err(invalid(Reason::WrongShard, "route.keyspace_id", message))
        }
        Some(keyspace) => Ok(keyspace),
    }
}

fn bad_keyspace(name: &str, problem: &str) -> Failure {
    let message = format!("the keyspace {} {problem}", ShownKey(name.as_bytes()));
    invalid(Reason::BadKeyspace, "keyspace", message)
}

/// Returns the shard that serves a key.
///
/// # Errors
/// NO_PARTITION for the field `key` if no shard owns it, or the failure of [`check_created`].
pub fn owner<'m>(map: &'m ClusterMap, keyspace: u32, key: &[u8]) -> Result<&'m MapShard, Failure> {
    let shard = map.shard_in(keyspace, key).ok_or_else(|| no_partition(map, keyspace, key))?;
    check_created(shard)?;
    Ok(shard)
}

/// Checks that every key has an [`owner`]. `field` names the key at a position.
pub(crate) fn check_owners(
    map: &ClusterMap,
    keyspace: u32,
    keys: impl IntoIterator<Item: AsRef<[u8]>>,
    field: impl Fn(usize) -> String,
) -> Result<(), Failure> {
    for (at, key) in keys.into_iter().enumerate() {
        owner(map, keyspace, key.as_ref()).map_err(|failure| match failure.reason() {
            Reason::NoPartition => Failure { field: field(at), ..failure },
            _ => failure,
        })?;
    }
    Ok(())
}

/// Fails with NO_LEADER while a shard's replicas are being created.
pub fn check_created(shard: &MapShard) -> Result<(), Failure> {
    if shard.state() != MapShardState::Creating {
        return Ok(());
    }
    let message = format!("shard {} is still being created; retry later", shard.id);
    Err(retry_after(Failure { shard: shard.id, ..Failure::of(Reason::NoLeader, message) }, 100))
}

/// Fails with NO_LEADER until a shard enforces the mode of an inactive keyspace. A shard that a
/// recovery has created starts without one.
pub fn check_mode_applied(keyspace: &MapKeyspace, shard: &ReplicaHandle) -> Result<(), Failure> {
    if keyspace.mode() != KeyspaceMode::Active && shard.watermark().mode.epoch < keyspace.mode_epoch
    {
        return Err(no_leader(shard, "it is changing its mode"));
    }
    Ok(())
}

/// The failure of a write that would add to a keyspace over its quota.
#[must_use]
pub fn over_quota(keyspace: &MapKeyspace) -> Failure {
    let (name, limit) = (&keyspace.name, keyspace.settings().max_bytes);
    let message = format!(
        "the keyspace \"{name}\" has used up its quota of {limit} bytes; delete keys, or raise \
         the quota with `kvctl keyspace alter {name} --max-bytes SIZE`"
    );
    Failure { limit, ..Failure::of(Reason::Quota, message) }
}

#[cold]
fn no_partition(map: &ClusterMap, keyspace: u32, key: &[u8]) -> Failure {
    let Some(keyspace @ MapKeyspace { name, lanes, .. }) = map.keyspace(keyspace) else {
        return Failure::of(Reason::Internal, "the request was routed without its keyspace");
    };
    let value = key.iter().position(|byte| *byte == b'/').map(|slash| ShownKey(&key[..slash]));
    let key = ShownKey(key);
    let message = match (keyspace.partitioner(), value) {
        (Partitioner::RoundRobin, _) => format!(
            "the key {key} is in none of the {lanes} lanes of the round-robin keyspace \
             \"{name}\"; use a key that an append returned"
        ),
        (_, Some(value)) => format!(
            "no partition of the keyspace \"{name}\" lists the value {value}; add it with \
             `kvctl keyspace alter {name} --list PARTITION=VALUE`"
        ),
        (_, None) => format!(
            "the key {key} has no partition; keys of the list keyspace \"{name}\" start with a \
             listed value and a slash, see `kvctl keyspace show {name}`"
        ),
    };
    invalid(Reason::NoPartition, "key", message)
}

/// Returns the hint for a forwarded request, which binds it to the keyspace `id`.
pub(crate) fn pin(hint: Option<RouteHint>, id: u32) -> Option<RouteHint> {
    if id == DEFAULT_KEYSPACE_ID {
        return hint;
    }
    Some(RouteHint { keyspace_id: id, ..hint.unwrap_or_default() })
}

/// Returns the name for a forwarded request. Older nodes know the default keyspace only as "".
pub(crate) fn forwarded_name(name: &str) -> String {
    if is_default(name) { String::new() } else { name.to_owned() }
}

/// The encoded size of a hint that [`pin`] may have added. Size limits exclude it, so that a
/// request that one node accepts is not too large for the next.
pub(crate) fn pin_bytes(hint: Option<&RouteHint>) -> usize {
    const ROUTE_FIELD: u32 = 11;
    let pinned = hint.filter(|hint| hint.keyspace_id != DEFAULT_KEYSPACE_ID);
    pinned.map_or(0, |hint| prost::encoding::message::encoded_len(ROUTE_FIELD, hint))
}
