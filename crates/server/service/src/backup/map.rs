//! Reads and edits the keyspaces of the cluster map.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_proto::grant::ShownKey;
use quorate_proto::keyspace::{DEFAULT_KEYSPACE, is_default};
use quorate_proto::limits::KEYSPACES_MAX;
use quorate_proto::raft::v1::SwapKeyspaces;
use quorate_proto::v1::{ClusterMap, Failure, KeyspaceVersion, MapKeyspace, Reason};
use quorate_proto::version::BACKUP_LEVEL;
use quorate_raft::GroupId;
use quorate_router::admin::KeyspaceSwapper;
use quorate_router::context::RequestContext;
use quorate_router::node_context::NodeContext;
use quorate_router::outcome::retry_after;
use quorate_router::routing::{LEADER_TIMEOUT, RETRY_DELAY, wait_for_route};
use quorate_router::validate::{invalid, over_limit};
use quorate_state_machine::Map;
use tokio::time::{Instant, sleep, timeout_at};

/// The number of keyspaces that an event names.
const EVENT_NAMES_MAX: usize = 4;

/// Changes keyspaces from any node.
#[derive(Clone)]
pub(super) struct MapEditor {
    pub node_ctx: Arc<NodeContext>,
    pub swapper: KeyspaceSwapper,
}

impl MapEditor {
    /// Commits, in one map change, the keyspaces that `edit` derives from the current map, and
    /// returns them. Calls `edit` again if one of them has changed meanwhile.
    pub async fn update(
        &self,
        context: &RequestContext,
        mut edit: impl FnMut(&ClusterMap) -> Result<Vec<MapKeyspace>, Failure>,
    ) -> Result<Vec<MapKeyspace>, Failure> {
        loop {
            let map = current(&self.node_ctx, context).await?;
            let edited = edit(map.proto())?;
            let swap = swap_to(map.proto(), &edited);
            if swap.expected == swap.replacements {
                return Ok(edited);
            }
            let attempt = RequestContext { started: Instant::now(), ..context.clone() };
            match (self.swapper)(attempt, swap).await {
                Err(failure) if failure.reason() == Reason::Contended => back_off(context).await?,
                result => return result.map(|()| edited),
            }
        }
    }
}

/// Only a new mode is an event, because holds and epochs change all the time.
fn swap_to(map: &ClusterMap, edited: &[MapKeyspace]) -> SwapKeyspaces {
    let expected: Vec<_> = edited.iter().filter_map(|it| map.keyspace(it.id).cloned()).collect();
    let mut changed = edited.iter().zip(&expected).filter(|(new, old)| new.mode != old.mode);
    let named = changed.by_ref().take(EVENT_NAMES_MAX);
    let mut parts: Vec<_> =
        named.map(|(it, _)| format!("keyspace {} is now {}", it.name, it.mode().name())).collect();
    if let more @ 1.. = changed.count() {
        parts.push(format!("and {more} more"));
    }
    SwapKeyspaces { expected, replacements: edited.to_vec(), event: parts.join(", ") }
}

/// Waits for a random time after a failed compare-and-swap.
pub(super) async fn back_off(context: &RequestContext) -> Result<(), Failure> {
    if context.remaining() <= RETRY_DELAY {
        let message = "other backups or mirrors keep changing the same state; retry later";
        return Err(retry_after(Failure::of(Reason::Overloaded, message), 100));
    }
    sleep(RETRY_DELAY.mul_f64(rand::random())).await;
    Ok(())
}

/// Reads the map linearizably.
pub(super) async fn current(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
) -> Result<Arc<Map>, Failure> {
    let since = Instant::now();
    let until = context.deadline.min(since + LEADER_TIMEOUT);
    while timeout_at(until, node_ctx.map_sync.sync(node_ctx, since)).await != Ok(true) {
        if Instant::now() + RETRY_DELAY >= until {
            let message = "the meta group, which keeps holds, modes and checkpoints, has no leader";
            return Err(retry_after(Failure::of(Reason::NoLeader, message), 100));
        }
        wait_for_route(node_ctx, GroupId::META, RETRY_DELAY).await;
    }
    node_ctx.map()
}

pub(super) fn check_offered(node_ctx: &NodeContext) -> Result<(), Failure> {
    if node_ctx.map()?.cluster_version() >= BACKUP_LEVEL {
        return Ok(());
    }
    let message = format!(
        "backups, restores and mirrors require cluster version {BACKUP_LEVEL}, which is reached \
         once every node is upgraded and running; see `kvctl version`"
    );
    Err(Failure::of(Reason::NotOffered, message))
}

/// Checks that a request names no keyspace twice, and no more than can exist.
pub(super) fn check_names<'a>(
    field: &str,
    names: impl IntoIterator<Item = &'a String>,
) -> Result<(), Failure> {
    let (mut seen, limit) = (BTreeSet::new(), KEYSPACES_MAX + 1);
    for name in names {
        let name = if is_default(name) { DEFAULT_KEYSPACE } else { name };
        if !seen.insert(name) {
            let message = format!("the keyspace {} is named twice", ShownKey(name.as_bytes()));
            return Err(invalid(Reason::BadRequest, field, message));
        }
        if seen.len() > limit {
            let message = format!("the request names more than {limit} keyspaces");
            return Err(over_limit(Reason::TooLarge, field, message, limit));
        }
    }
    Ok(())
}

/// Looks up a keyspace that is in use.
pub(super) fn find<'m>(map: &'m ClusterMap, name: &str) -> Result<&'m MapKeyspace, Failure> {
    map.keyspace_named(name).filter(|it| !it.is_dropping()).ok_or_else(|| {
        let name = ShownKey(name.as_bytes());
        let message = format!("the keyspace {name} does not exist; `kvctl keyspaces` lists them");
        invalid(Reason::BadKeyspace, "keyspaces", message)
    })
}

/// Looks up a keyspace that must still have the id and the mode epoch of `version`.
pub(super) fn find_version<'m>(
    map: &'m ClusterMap,
    version: &KeyspaceVersion,
) -> Result<&'m MapKeyspace, Failure> {
    let keyspace = find(map, &version.name)?;
    let MapKeyspace { id, name, mode_epoch, .. } = keyspace;
    let message = if *id != version.id {
        format!("keyspace {name} has id {id}, not {}; it was dropped and created again", version.id)
    } else if *mode_epoch != version.mode_epoch {
        format!(
            "keyspace {name} is {} at mode epoch {mode_epoch}, not {}; another restore, mirror or \
             promotion has taken it over",
            keyspace.mode().name(),
            version.mode_epoch
        )
    } else {
        return Ok(keyspace);
    };
    Err(Failure::of(Reason::WrongMode, message))
}
