//! Records the periods in which keyspaces are standbys, so that reads of those times are refused.

use quorate_proto::raft::v1::StoredMirrors;
use quorate_proto::v1::{ClusterMap, Failure, KeyspaceMode, MapKeyspace, MirrorCheckpoint};
use quorate_proto::version::PERIOD_LEVEL;
use quorate_router::context::RequestContext;
use quorate_state_machine::LogTime;

use super::map::{MapEditor, find_version};

/// Updates the periods of `new`, which is `old` after a change of mode.
pub(super) fn follow_mode(
    old: &MapKeyspace,
    new: &mut MapKeyspace,
    stored: &StoredMirrors,
    now: LogTime,
) {
    if old.is_passive() {
        let is_valid = |it: &&MirrorCheckpoint| {
            it.source_time != 0 && it.keyspace.iter().any(|it| it.mode_epoch >= old.standby_epoch)
        };
        let checkpoint = stored.checkpoints.get(&old.id).filter(is_valid);
        // One that was created as a standby, or became one before an upgrade, has no period yet.
        let after = old.open_period().map_or(0, |it| it.after);
        new.open_unknown_period(after, checkpoint.map_or(0, |it| it.standby_time));
    } else if new.is_passive() {
        // Nothing tells when it was a standby before an upgrade.
        let is_unlisted =
            old.standby_epoch != 0 && old.unknown_periods.iter().all(|it| it.recovery);
        new.open_unknown_period(if is_unlisted { 0 } else { now.0 }, 0);
    }
    new.close_unknown_period(now.0);
}

/// Updates the periods of standbys whose checkpoints have been stored.
pub(super) async fn follow_checkpoints(
    editor: &MapEditor,
    context: &RequestContext,
    checkpoints: &[MirrorCheckpoint],
) -> Result<(), Failure> {
    let edit =
        |map: &ClusterMap| Vec::from_iter(checkpoints.iter().filter_map(|it| widen(map, it)));
    if edit(editor.node_ctx.map()?.proto()).is_empty() {
        return Ok(());
    }
    editor.update(context, |map| Ok(edit(map))).await.map(drop)
}

/// Returns the keyspace if all of its past becomes unknown. A first copy brings keys that existed
/// elsewhere at any earlier time, whereas the source of a switchover keeps its own past.
pub(super) fn widen(map: &ClusterMap, checkpoint: &MirrorCheckpoint) -> Option<MapKeyspace> {
    let keyspace = find_version(map, checkpoint.keyspace.as_ref()?).ok()?;
    let is_copying = checkpoint.source_time == 0 && keyspace.mode() == KeyspaceMode::Standby;
    let is_due = keyspace.open_period().is_none_or(|it| is_copying && it.after != 0);
    (is_due && map.cluster_version >= PERIOD_LEVEL).then(|| {
        let mut keyspace = keyspace.clone();
        keyspace.open_unknown_period(0, if is_copying { 0 } else { checkpoint.standby_time });
        keyspace
    })
}
