//! The checkpoints of mirrors. They share one record of the meta group, so that those of several
//! keyspaces change in one step.
//!
//! A request reads the record, then checks its mode epochs in the map, then swaps the record.
//! `SetMode` changes the map and then rewrites the record. A request that passed the check with the
//! old map has therefore either swapped before `SetMode` returns, or fails to swap.

use std::sync::Arc;

use prost::Message;
use quorate_auth::Principal;
use quorate_proto::keyspace::is_valid_name;
use quorate_proto::limits::{
    ID_BYTES, KEYSPACE_NAME_BYTES_MAX, MIRROR_OMISSIONS_MAX, OMISSION_REASON_BYTES_MAX,
};
use quorate_proto::raft::v1::StoredMirrors;
use quorate_proto::v1::{
    ClusterMap, Failure, KeyspaceMode, KeyspaceVersion, ListMirrorsResponse, MapKeyspace,
    MirrorCheckpoint, MirrorOmission, MirrorOmissions, Reason,
};
use quorate_proto::version::GAP_LEVEL;
use quorate_router::context::RequestContext;
use quorate_router::node_context::NodeContext;
use quorate_router::time;
use quorate_router::validate::{invalid, over_limit};

use super::map::{MapEditor, back_off, check_names, current, find_version};
use crate::auth::records;

const MIRRORS_KEY: &str = "mirrors";

/// The length to which the description of a source is shortened.
const SOURCE_CHARS_MAX: usize = 256;

/// How much of the map, which is sent in one message, the omissions of all mirrors may take.
const OMISSIONS_BYTES_MAX: usize = 512 << 10;

/// Reads the record's revision and value linearizably. It may include dropped keyspaces.
///
/// # Errors
/// NO_LEADER if the meta group is unavailable.
pub async fn read(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
) -> Result<(u64, StoredMirrors), Failure> {
    records::read(node_ctx, context, MIRRORS_KEY, 0).await
}

pub(super) async fn list(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
    viewer: Option<&Principal>,
) -> Result<ListMirrorsResponse, Failure> {
    let (_, mut stored) = read(node_ctx, context).await?;
    let map = current(node_ctx, context).await?;
    let is_shown =
        |it: &&MapKeyspace| !it.is_dropping() && viewer.is_none_or(|user| user.can_see(&it.name));
    let shown = map.proto().all_keyspaces().filter(is_shown);
    let checkpoints = shown.filter_map(|it| stored.checkpoints.remove(&it.id)).collect();
    Ok(ListMirrorsResponse { checkpoints, now: time::now(node_ctx).0 })
}

pub(super) async fn record(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
    checkpoints: &[MirrorCheckpoint],
) -> Result<(), Failure> {
    check_names("checkpoints", checkpoints.iter().flat_map(|it| &it.keyspace).map(|it| &it.name))?;
    loop {
        let (revision, mut stored) = read(node_ctx, context).await?;
        let map = current(node_ctx, context).await?;
        merge(&mut stored, map.proto(), checkpoints)?;
        let value = stored.encode_to_vec().into();
        if records::swap(node_ctx, context, MIRRORS_KEY, revision, value).await? {
            return Ok(());
        }
        back_off(context).await?;
    }
}

/// Stores what a mirror leaves out. It is in the map, so that status shows it without a quorum.
pub(super) async fn record_omissions(
    editor: &MapEditor,
    context: &RequestContext,
    lists: &[MirrorOmissions],
) -> Result<(), Failure> {
    if lists.is_empty() || editor.node_ctx.map()?.cluster_version() < GAP_LEVEL {
        return Ok(());
    }
    check_names("omissions", lists.iter().flat_map(|it| &it.keyspace).map(|it| &it.name))?;
    let edit = |map: &ClusterMap| {
        let edited = lists.iter().map(|list| with_omissions(map, list));
        let edited = edited.collect::<Result<Vec<_>, _>>()?;
        let others = map.keyspaces.iter().filter(|it| edited.iter().all(|new| new.id != it.id));
        let all = others.chain(&edited).flat_map(|it| &it.mirror_omissions);
        if all.map(Message::encoded_len).sum::<usize>() > OMISSIONS_BYTES_MAX {
            let message = format!(
                "the omissions of all mirrors exceed {OMISSIONS_BYTES_MAX} bytes; run fewer mirrors"
            );
            return Err(over_limit(Reason::TooLarge, "omissions", message, OMISSIONS_BYTES_MAX));
        }
        Ok(edited)
    };
    editor.update(context, edit).await.map(drop)
}

fn with_omissions(map: &ClusterMap, list: &MirrorOmissions) -> Result<MapKeyspace, Failure> {
    let is_valid = |it: &MirrorOmission| {
        is_valid_name(&it.keyspace)
            && it.reason.len() <= OMISSION_REASON_BYTES_MAX
            && !it.reason.contains(char::is_control)
    };
    let fits = list.omitted.len() <= MIRROR_OMISSIONS_MAX && list.omitted.iter().all(is_valid);
    let Some(version) = list.keyspace.as_ref().filter(|_| fits) else {
        let message = format!(
            "omissions need a standby keyspace and at most {MIRROR_OMISSIONS_MAX} valid names, \
             each with a printable reason of at most {OMISSION_REASON_BYTES_MAX} bytes"
        );
        return Err(invalid(Reason::BadRequest, "omissions", message));
    };
    let keyspace = find_standby(map, version)?.clone();
    Ok(MapKeyspace { mirror_omissions: list.omitted.clone(), ..keyspace })
}

/// Makes the requests in flight read the map again.
pub(super) async fn fence(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
) -> Result<(), Failure> {
    let (revision, stored) = read(node_ctx, context).await?;
    // If another request swaps first, that changes the revision just as well.
    let value = stored.encode_to_vec().into();
    records::swap(node_ctx, context, MIRRORS_KEY, revision, value).await.map(drop)
}

/// Adds checkpoints, and removes those of dropped keyspaces. `map` must be read after `stored`.
pub(super) fn merge(
    stored: &mut StoredMirrors,
    map: &ClusterMap,
    checkpoints: &[MirrorCheckpoint],
) -> Result<(), Failure> {
    stored.checkpoints.retain(|id, _| map.keyspace(*id).is_some());
    let order = |it: &MirrorCheckpoint| (it.keyspace.as_ref().map(|it| it.mode_epoch), it.sequence);
    for checkpoint in checkpoints {
        let keyspace = check(map, checkpoint)?;
        let last = stored.checkpoints.entry(keyspace.id).or_default();
        if order(last) <= order(checkpoint) {
            let source = checkpoint.source.chars().take(SOURCE_CHARS_MAX).collect();
            let keyspace = Some(keyspace.version());
            *last = MirrorCheckpoint { keyspace, source, ..checkpoint.clone() };
        }
    }
    Ok(())
}

/// Validates a checkpoint, and returns its keyspace.
fn check<'m>(
    map: &'m ClusterMap,
    checkpoint: &MirrorCheckpoint,
) -> Result<&'m MapKeyspace, Failure> {
    for (field, bytes, limit) in [
        ("source_history", checkpoint.source_history.len(), ID_BYTES),
        ("source_keyspace", checkpoint.source_keyspace.len(), KEYSPACE_NAME_BYTES_MAX),
    ] {
        if bytes > limit {
            let message = format!("a checkpoint's {field} has {bytes} bytes; the limit is {limit}");
            return Err(over_limit(Reason::TooLarge, "checkpoints", message, limit));
        }
    }
    let unnamed = || invalid(Reason::BadRequest, "checkpoints", "a checkpoint names no keyspace");
    find_standby(map, checkpoint.keyspace.as_ref().ok_or_else(unnamed)?)
}

fn find_standby<'m>(
    map: &'m ClusterMap,
    version: &KeyspaceVersion,
) -> Result<&'m MapKeyspace, Failure> {
    let keyspace = find_version(map, version)?;
    if matches!(keyspace.mode(), KeyspaceMode::Standby | KeyspaceMode::Promoting) {
        return Ok(keyspace);
    }
    let (name, mode) = (&keyspace.name, keyspace.mode().name());
    let message = format!("keyspace {name} is {mode}, and only a standby has checkpoints");
    Err(Failure::of(Reason::WrongMode, message))
}
