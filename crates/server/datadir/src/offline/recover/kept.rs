//! The [kept copies](quorate_placement::recovery::kept) of an offline recovery.

use std::collections::BTreeMap;

use quorate_placement::recovery::kept;
use quorate_proto::raft::v1::SurvivingLog;
use quorate_proto::v1::{ClusterMap, MapReplica};
use quorate_proto::version::KEPT_COPY_LEVEL;
use quorate_raft::ReplicaId;
use quorate_state_machine::LogTime;

use super::Saved;
use super::salvage::Loss;
use super::survivor::Survivor;
use crate::offline::inspect::{Health, LogTip};

/// Keeps the other survivors of a shard, and replaces `saved` by a kept copy that is newer.
pub(super) fn plan(
    survivors: &BTreeMap<u64, Survivor>,
    map: &mut ClusterMap,
    id: u64,
    saved: &mut Option<Saved>,
) {
    let shard = map.shard(id).filter(|_| map.cluster_version >= KEPT_COPY_LEVEL);
    let Some(mut shard) = shard.cloned() else { return };
    let voters = shard.replicas.iter().filter(|it| !it.reader).count();
    shard.kept.retain(|copy| survivors.contains_key(&copy.node_id));
    for (replica, log) in survivors.values().filter_map(|survivor| replica_of(survivor, id)) {
        kept::add(&mut shard, &replica, &log);
    }
    let newest = saved.as_ref().map(|it| (it.tip.last.term.0, it.through));
    if let Some(copy) = kept::newer_than(map, &shard, newest) {
        *saved = Some(Saved {
            node: copy.node_id,
            voters: (0, voters),
            is_complete: false,
            through: copy.last_index,
            time_ms: LogTime(copy.log_time).millis(),
            undecided: 0,
            gap: 0,
            replica: ReplicaId(copy.replica_id),
            tip: LogTip::default(),
            source: Some(copy),
            is_salvaged: false,
            loss: Loss::default(),
        });
    } else if let Some(saved) = saved {
        shard.kept.retain(|copy| copy.replica_id != saved.replica.0);
    }
    map.put_shard(shard);
}

/// Returns a survivor's replica of a shard, if it is healthy.
fn replica_of(survivor: &Survivor, shard: u64) -> Option<(MapReplica, SurvivingLog)> {
    let Survivor { report, tips, .. } = survivor;
    let group = report.groups.iter().find(|it| it.shard == shard && it.health == Health::Ok)?;
    let (replica_id, tip) = (group.replica_id?, tips.get(&shard)?);
    let log = SurvivingLog {
        last_term: tip.last.term.0,
        last_index: tip.last.index.0,
        log_time: tip.stamp,
        keys: group.keys.unwrap_or(0),
        ..SurvivingLog::default()
    };
    Some((MapReplica { replica_id, node_id: report.node_id, ..MapReplica::default() }, log))
}
