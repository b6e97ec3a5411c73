//! Binds a write to its keyspace and, if it is an append, to a lane.

use std::sync::Arc;

use quorate_proto::keyspace::{DEFAULT_KEYSPACE_ID, is_default};
use quorate_proto::lane::Lane;
use quorate_proto::v1::{ClusterMap, Failure, MapKeyspace, MapShard, Partitioner, Reason};
use quorate_proto::version::KEYSPACE_LEVEL;
use quorate_state_machine::{Map, SessionKey};

use super::command::{WriteAction, WriteCommand};
use crate::context::RequestContext;
use crate::keyspace::{self, Resolved};
use crate::node_context::NodeContext;
use crate::validate::{check_cluster_version, check_session_keyspace, invalid};

/// The part of a write's route that no split or merge changes. The default is the default keyspace.
#[derive(Clone, Debug, Default)]
pub struct Destination {
    /// `None` for the default keyspace, if nothing had to be checked before validation.
    pub(super) keyspace: Option<Resolved>,
    /// The lane of an append, or of the append that a Cancel names.
    pub(super) lane: Option<Lane>,
}

impl Destination {
    pub(crate) fn keyspace_id(&self) -> u32 {
        self.keyspace.as_ref().map_or(DEFAULT_KEYSPACE_ID, |keyspace| keyspace.id)
    }

    /// The keyspace as `map` has it.
    pub(crate) fn keyspace_in(&self, map: &Arc<Map>) -> Result<Resolved, Failure> {
        match &self.keyspace {
            Some(keyspace) => keyspace.in_map(map),
            None => Resolved::find(map, "", None),
        }
    }
}

impl WriteCommand {
    /// Whether the write has the default [`Destination`], whatever the map says.
    pub(crate) fn has_default_destination(&self) -> bool {
        is_default(&self.options.keyspace) && !matches!(self.action, WriteAction::Append { .. })
    }

    /// Finds the destination, and checks that its keyspace allows the write.
    pub(crate) async fn resolve(
        &mut self,
        node_ctx: &Arc<NodeContext>,
        context: &RequestContext,
    ) -> Result<Destination, Failure> {
        let pinned = keyspace::pinned_id(&self.options.keyspace, self.options.route.as_ref())?;
        let query = |map: &Arc<Map>| self.resolve_in(node_ctx, map, pinned);
        keyspace::with_current_map(node_ctx, context, query).await
    }

    fn resolve_in(
        &mut self,
        node_ctx: &NodeContext,
        map: &Arc<Map>,
        pinned: Option<u32>,
    ) -> Result<Destination, Failure> {
        if matches!(self.action, WriteAction::Append { .. }) {
            check_cluster_version("an append", KEYSPACE_LEVEL, map.cluster_version())?;
        }
        let keyspace = match self.located.take().filter(|it| Arc::ptr_eq(it.map(), map)) {
            Some(keyspace) => keyspace,
            None => Resolved::find(map, &self.options.keyspace, pinned)?,
        };
        self.check_partitioner(&keyspace)?;
        // Validation checks this too, but here a session that is newer than the map causes a sync.
        if let Some(session) = &self.options.session
            && SessionKey::keyspace_of(&session.id) > keyspace.id
        {
            let is_cancel = matches!(self.action, WriteAction::Cancel(_));
            let field = if is_cancel { "session_id" } else { "session.id" };
            check_session_keyspace(field, &session.id, keyspace.id)?;
        }
        let lane = self.choose_lane(node_ctx, map.proto(), &keyspace);
        Ok(Destination { keyspace: Some(keyspace), lane })
    }

    /// Returns the shard to which `map` routes the write, if any. This fixes the lane of an append.
    pub fn locate<'m>(
        &mut self,
        node_ctx: &NodeContext,
        map: &'m Arc<Map>,
    ) -> Option<&'m MapShard> {
        let (name, hint) = (&self.options.keyspace, self.options.route.as_ref());
        if self.has_default_destination() {
            return map.proto().shard_in(DEFAULT_KEYSPACE_ID, self.routing_key()?);
        }
        let keyspace = Resolved::find(map, name, keyspace::pinned_id(name, hint).ok()?).ok()?;
        let (id, lane) = (keyspace.id, self.choose_lane(node_ctx, map.proto(), &keyspace));
        self.located = Some(keyspace);
        match lane {
            Some(lane) => map.proto().shard_in(id, &lane.tail()),
            None => map.proto().shard_in(id, self.routing_key()?),
        }
    }

    fn choose_lane(
        &mut self,
        node_ctx: &NodeContext,
        map: &ClusterMap,
        keyspace: &MapKeyspace,
    ) -> Option<Lane> {
        if keyspace.partitioner() != Partitioner::RoundRobin {
            return None;
        }
        let session = self.options.session.as_ref();
        let of_session = session.map(|it| {
            let name = if it.id.is_empty() { it.idempotency_key.as_bytes() } else { &it.id[..] };
            Lane::for_write(name, it.sequence, keyspace.lanes)
        });
        let cursor = match &mut self.action {
            WriteAction::Append { cursor, .. } if of_session.is_none() => cursor,
            WriteAction::Append { .. } => return of_session,
            WriteAction::Cancel(key) if key.is_empty() || is_tail(key) => return of_session,
            WriteAction::Cancel(_) | WriteAction::Operations(_) => return None,
        };
        if let Some(hint) = &mut self.options.route
            && hint.shard != 0
            && hint.keyspace_id == keyspace.id
            && let Some(shard) = map.shard(hint.shard).filter(|it| it.keyspace == keyspace.id)
        {
            // Any shard of the lane selects it, so the hint holds while the lane splits.
            *cursor = Lane::of_key(&shard.start).map(|lane| lane.0);
            hint.shard = 0;
        }
        let cursor = cursor.get_or_insert_with(|| node_ctx.append_cursors.next(map, keyspace.id));
        cursor.checked_rem(keyspace.lanes).map(Lane)
    }

    /// Only appends store values in a round-robin keyspace, so none can overwrite a key.
    fn check_partitioner(&self, keyspace: &MapKeyspace) -> Result<(), Failure> {
        let (name, partitioner) = (&keyspace.name, keyspace.partitioner());
        let message = match (&self.action, partitioner == Partitioner::RoundRobin) {
            (WriteAction::Append { .. }, false) => format!(
                "an append needs a round-robin keyspace, but \"{name}\" is partitioned by {}; use \
                 put, or `kvctl keyspace create NAME --partition round-robin`",
                partitioner.name()
            ),
            (WriteAction::Operations(all), true) if all.iter().any(|it| it.stores_value()) => {
                return Err(generated_keys(name));
            }
            _ => return Ok(()),
        };
        Err(invalid(Reason::WrongKind, "keyspace", message))
    }
}

/// The failure of a write that stores a value under its own key in a round-robin keyspace.
pub(crate) fn generated_keys(name: &str) -> Failure {
    let message = format!(
        "the round-robin keyspace \"{name}\" generates its keys, which can only be read and \
         deleted; use append to store a value"
    );
    invalid(Reason::WrongKind, "keyspace", message)
}

fn is_tail(key: &[u8]) -> bool {
    Lane::of_key(key).is_some_and(|lane| lane.tail() == key)
}
