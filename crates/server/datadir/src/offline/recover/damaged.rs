//! Salvages the shards of which a damaged replica may know more than any healthy one.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::Path;

use quorate_multiraft::panic_guard::guarded;
use quorate_placement::recovery::has_labels;
use quorate_process::Fatal;
use quorate_proto::v1::{ClusterMap, MapShard};
use quorate_raft::{GroupId, LogId, Membership, ReplicaId};
use quorate_state_machine::{ApplyError, voters_of};
use quorate_storage::ShardInit;

use super::salvage::{Participant, Remains};
use super::survivor::{OpenCopy, Survivor};
use crate::offline::inspect::{Problem, ProblemKind};
use crate::offline::migrate::fatal;

/// Adds each salvaged shard to the survivor that will host it. Returns the copies that they read.
pub(super) fn salvage_all(
    survivors: &mut BTreeMap<u64, Survivor>,
    map: &ClusterMap,
    copy_dir: Option<&Path>,
) -> Result<Vec<OpenCopy>, Fatal> {
    let mut copies = BTreeMap::new();
    for shard in map.all_shards().chain(map.standby()) {
        let tips = survivors.values().filter_map(|survivor| survivor.healthy_tip(shard.id));
        let healthy = tips.map(|tip| tip.last).max();
        let replicas =
            survivors.iter().filter_map(|(node, it)| Some((*node, replica_of(it, shard)?)));
        let replicas = Vec::from_iter(replicas);
        if !replicas.iter().any(|(node, _)| may_be_newer(&survivors[node], shard.id, healthy)) {
            continue;
        }
        for (node, _) in &replicas {
            if let Entry::Vacant(vacant) = copies.entry(*node) {
                vacant.insert(OpenCopy::of(&survivors[node], copy_dir)?);
            }
        }
        let participants = replicas.iter().map(|&(node, replica)| {
            let (OpenCopy { database, logs, .. }, group) = (&copies[&node], GroupId(shard.id));
            let membership = Membership::of_voters(voters_of(&shard.replicas));
            let (span, shard_epoch) = (shard.span(), shard.epoch);
            Participant {
                node,
                init: ShardInit { group, replica, membership, span, shard_epoch },
                database,
                log: logs.get(&(group, replica)).cloned().unwrap_or_default(),
                has_labels: has_labels(map, shard, node),
            }
        });
        let (participants, mut ends) = (participants.collect(), BTreeMap::new());
        let keyspace = map.keyspace(shard.keyspace).cloned().unwrap_or_default();
        let outcome = guarded(|| {
            let Some(remains) = Remains::read(participants)? else { return Ok(None) };
            ends = remains.ends();
            remains.salvage(&keyspace, healthy)
        });
        let (mut salvaged, mut failure) = match outcome {
            Ok(Ok(salvaged)) => (salvaged, None),
            Ok(Err(error @ ApplyError::UnknownFeature { .. })) => {
                return Err(Fatal::NewerFormat(error.to_string()));
            }
            Ok(Err(ApplyError::Storage(error))) if !error.is_damage() => return Err(fatal(error)),
            Ok(Err(error)) => (None, Some(error.to_string())),
            Err(panic) => (None, Some(format!("salvaging it {panic}"))),
        };
        for (node, survivor) in survivors.iter_mut() {
            survivor.ends.extend(ends.get(node).map(|end| (shard.id, *end)));
            survivor
                .salvaged
                .extend(salvaged.take_if(|it| it.node == *node).map(|it| (shard.id, it)));
            let is_damaged =
                survivor.group(shard.id).is_some() && survivor.healthy_tip(shard.id).is_none();
            survivor.report.problems.extend(failure.take_if(|_| is_damaged).map(|what| Problem {
                kind: ProblemKind::Damaged,
                file: None,
                tree: None,
                record: None,
                shard: Some(shard.id),
                what,
            }));
        }
    }
    Ok(copies.into_values().collect())
}

/// Returns the id of the replica of which a survivor may have something that this version can read.
fn replica_of(survivor: &Survivor, shard: &MapShard) -> Option<ReplicaId> {
    let mut problems = survivor.report.problems.iter().filter(|it| it.shard == Some(shard.id));
    if problems.any(|problem| problem.kind == ProblemKind::NewerFormat) {
        return None;
    }
    let group = survivor.group(shard.id);
    // Rows can outlive both their header and their log.
    let in_map = shard.replicas.iter().find(|it| it.node_id == survivor.report.node_id);
    let in_map = in_map.filter(|_| group.is_some() || survivor.mend.has_loss);
    group.and_then(|it| it.replica_id).or(in_map.map(|it| it.replica_id)).map(ReplicaId)
}

fn may_be_newer(survivor: &Survivor, shard: u64, healthy: Option<LogId>) -> bool {
    survivor.healthy_tip(shard).is_none()
        && survivor.ends.get(&shard).is_none_or(|end| Some(*end) > healthy)
}
