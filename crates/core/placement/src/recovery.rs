//! Recovers shards that have lost their majority, while the meta group has its own.
//!
//! 1. One map change retires the lost nodes, and leaves the best survivor as the only voter. The
//!    other survivors become [kept copies](kept).
//! 2. That replica's node stores the map, and drops its links to the lost nodes. The replica then
//!    appends a seal, and makes itself the only member. It accepts no write under the old id.
//! 3. The lost replicas leave the map. So do the other survivors below cluster version 7.
//! 4. Like any sealed shard, it is [renewed](crate::resharding). The child's greater id ends the
//!    transactions that lost leaders coordinated, and its revisions start above all lost ones.
//!
//! A CRDT shard is neither sealed nor renewed: it has no revisions, and journals refer to its id.

pub mod kept;

use std::collections::BTreeSet;

use quorate_proto::etcd::{revision_at_time, revision_by_clock, revisions_in};
use quorate_proto::map::voters;
use quorate_proto::raft::v1::{HeldReplica, SurvivingLog};
use quorate_proto::v1::{
    ClusterMap, Failure, KeyspaceMode, MapKeptCopy, MapKeyspace, MapNode, MapNodeState,
    MapRecovery, MapReplica, MapReplicaRole, MapShard, MapShardState, RecoverShardsRequest,
    ShardRecovery,
};
use quorate_proto::version::KEPT_COPY_LEVEL;

use crate::failure::{bad_request, refused};
use crate::journals::{is_crdt, loss_warning};
use crate::keyspaces::{self, UNSEALED_ENTRIES, revision_reached};
use crate::moves::mark_node_lost;
use crate::pools::is_dropping;
use crate::reports::{NodeReports, group_names, node_names, nodes_are};
use crate::resharding;

/// The least and the greatest step from the survivor's revisions to the new ones.
const REVISION_STEPS: (u64, u64) = (1 << 32, UNSEALED_ENTRIES);

/// One second of log time. While log time is ahead of the clocks, that is 65 million entries.
const TIME_MARGIN: u64 = 1_000 << 16;

/// Takes step 1, and describes it.
pub(crate) fn start(
    map: &mut ClusterMap,
    reports: &NodeReports,
    request: &RecoverShardsRequest,
) -> Result<String, Failure> {
    let shards = select(map, reports, &request.shards)?;
    if shards.is_empty() {
        return Ok("no shard needs a new recovery".to_owned());
    }
    let lost = lost_nodes(map, reports, &request.stopped_node_ids)?;
    let retired = if request.dry_run { "to be retired" } else { "retired" };
    let mut message = format!("recovering {}", group_names(&shards));
    message.extend(nodes_are(&lost).map(|nodes| format!("; {nodes} {retired}")));
    for node in lost {
        mark_node_lost(map, node, MapNodeState::Vacant);
        message += &loss_warning(map, reports, node);
    }
    for shard in shards {
        take_over(map, reports, shard)?;
    }
    if let Some((id, _)) = map.groups().find(|(_, replicas)| voters(replicas).next().is_none()) {
        return refused(format!(
            "shard {id} would have no voter left; recover it too, or first drop its keyspace with \
             --even-so"
        ));
    }
    let left = select(map, reports, &[])?;
    if !left.is_empty() {
        message += &format!("; still without a majority: {}", group_names(&left));
    }
    Ok(message)
}

/// Returns the shards whose recovery has yet to start.
fn select(map: &ClusterMap, reports: &NodeReports, named: &[u64]) -> Result<Vec<u64>, Failure> {
    let named = BTreeSet::from_iter(named.iter().copied());
    let was_recovered = |id| map.lineage.iter().any(|it| it.parent == id && it.lost_from != 0);
    for &id in &named {
        match map.all_shards().find(|shard| shard.id == id) {
            Some(shard) if shard.recovery.is_some() || lacks_majority(map, reports, shard) => {}
            Some(_) => {
                return refused(format!(
                    "shard {id} needs no recovery: it has a leader or a majority, or is being \
                     created or dropped"
                ));
            }
            None if was_recovered(id) => {}
            None if id == 0 => return refused("the meta group has a majority".to_owned()),
            None => {
                let message = format!("the cluster has no shard {id}; `kvctl shards` lists them");
                return bad_request("shards", message);
            }
        }
    }
    let wanted = map.all_shards().filter(|shard| named.is_empty() || named.contains(&shard.id));
    Ok(wanted.filter(|shard| lacks_majority(map, reports, shard)).map(|shard| shard.id).collect())
}

/// Returns whether a shard cannot serve again with the replicas that respond.
fn lacks_majority(map: &ClusterMap, reports: &NodeReports, shard: &MapShard) -> bool {
    let MapShard { id, replicas, .. } = shard;
    if shard.is_creating() || is_dropping(map, shard) {
        return false;
    }
    if shard.is_recovering() {
        let is_awaited = |voter: &MapReplica| {
            shard.recovery.is_some_and(|it| it.empty || it.source.is_some())
                && reports.replica(*id, voter).is_none()
                && reports.by_node.contains_key(&voter.node_id)
        };
        return !voters(replicas).any(|it| reports.is_healthy(*id, it) || is_awaited(it));
    }
    reports.leader(map, *id).is_none() && !reports.can_elect(map, *id, replicas)
}

/// Returns the nodes to retire, once all others have confirmed that they do not reach them.
fn lost_nodes(
    map: &ClusterMap,
    reports: &NodeReports,
    stopped: &[u64],
) -> Result<BTreeSet<u64>, Failure> {
    if let Some(id) = stopped.iter().find(|id| map.node(**id).is_none()) {
        let message = format!("the cluster has no node {id}; `kvctl nodes` lists them");
        return bad_request("stopped_node_ids", message);
    }
    let members = map.nodes.iter().filter(|node| !node.is_gone()).map(|node| node.id);
    let (lost, mut silent): (BTreeSet<u64>, BTreeSet<u64>) =
        members.partition(|id| stopped.contains(id));
    for id in &lost {
        let witnesses =
            reports.assessments.iter().filter(|(node, it)| *node == id || it.reaches.contains(id));
        let witnesses: BTreeSet<u64> = witnesses.map(|(node, _)| *node).collect();
        if !witnesses.is_empty() {
            return refused(format!(
                "n{id} was reachable from {} in the last seconds, and could go on acknowledging \
                 writes; if it is not lost, do not name it, and otherwise stop it and retry",
                node_names(&witnesses)
            ));
        }
    }
    silent.retain(|id| !reports.by_node.contains_key(id) || !reports.assessments.contains_key(id));
    let Some(nodes) = nodes_are(&silent) else { return Ok(lost) };
    let all: Vec<String> = lost.union(&silent).map(|id| format!("n{id}")).collect();
    refused(format!(
        "{nodes} unreachable. A node that returns loses nothing, so try that first. One that is \
         only cut off could go on acknowledging writes; once you have ruled that out, pass \
         --stopped-for-good {}",
        all.join(",")
    ))
}

fn log_of(reports: &NodeReports, shard: u64, replica: &MapReplica) -> Option<SurvivingLog> {
    reports.replica(shard, replica).filter(|it| !it.damaged)?;
    reports.assessments.get(&replica.node_id)?.logs.get(&replica.replica_id).copied()
}

/// Returns whether `node` has the labels that `shard` requires of its voters.
#[must_use]
pub fn has_labels(map: &ClusterMap, shard: &MapShard, node: u64) -> bool {
    map.node(node).is_some_and(|node| node.matches(&map.placement_of(shard).required))
}

/// Continues a shard from the replica or kept copy with the newest log, or else empty.
fn take_over(map: &mut ClusterMap, reports: &NodeReports, id: u64) -> Result<(), Failure> {
    if let Some(op) = map.resharding_of(id).cloned() {
        let holders = resharding::parent_holders(map, reports, &op);
        if resharding::parents_are_last_copy(map, reports, &op) {
            return refused(format!(
                "{}, and only the old replicas on {} are left; retry once they are copied, or, if \
                 `kvctl moves` shows no progress, keep them with `kvnode recover`",
                resharding::describe(&op, false),
                node_names(&holders)
            ));
        }
        if op.has_switched() && !holders.is_empty() {
            return refused(format!(
                "{}; retry once `kvctl moves` no longer lists that",
                resharding::describe(&op, false)
            ));
        }
        resharding::end(map, op.id(), "it has lost its majority");
    }
    map.moves.retain(|it| it.shard != id);
    let Some(mut shard) = map.shard(id).cloned() else { return Ok(()) };
    kept::forget_unusable(&mut shard, reports);
    let survivors = shard.replicas.iter().filter_map(|it| Some((*it, log_of(reports, id, it)?)));
    let survivors: Vec<_> = survivors.collect();
    let best = survivors.iter().copied().max_by_key(|(it, log)| {
        (log.last_term, log.last_index, has_labels(map, &shard, it.node_id), log.commit)
    });
    let newest = best.map(|(_, log)| (log.last_term, log.last_index));
    check_damaged_survivors(reports, &shard, newest)?;
    let (voter, source) = match (kept::newer_than(map, &shard, newest), best) {
        (Some(copy), _) => (new_replica(map, copy.node_id), Source::Kept(copy)),
        (None, Some((replica, log))) => (replica, Source::Replica(log)),
        (None, None) => {
            let node = free_node(map, reports, &shard)?;
            (new_replica(map, node), Source::Empty)
        }
    };
    if map.cluster_version >= KEPT_COPY_LEVEL {
        for (replica, log) in survivors.iter().filter(|(it, _)| *it != voter) {
            kept::add(&mut shard, replica, log);
        }
        // A node holds one replica of a shard, so a damaged one must make room.
        shard.replicas.retain(|it| it.node_id != voter.node_id);
    }
    let now = reports.assessments.get(&voter.node_id).map_or(0, |it| it.now);
    begin(map, shard, voter, source, now);
    Ok(())
}

/// Refuses to drop a damaged replica whose intact log ends after `newest`. It cannot take over,
/// since a renewal copies every row, but an offline recovery keeps its log and its readable rows.
fn check_damaged_survivors(
    reports: &NodeReports,
    shard: &MapShard,
    newest: Option<(u64, u64)>,
) -> Result<(), Failure> {
    let is_ahead = |it: &&MapReplica| {
        let log = reports.assessments.get(&it.node_id).and_then(|of| of.logs.get(&it.replica_id));
        reports.is_repaired_in_place(shard.id, it)
            && log.map(|log| (log.last_term, log.last_index)) > newest
    };
    let Some(replica) = shard.replicas.iter().find(is_ahead) else { return Ok(()) };
    refused(format!(
        "the replica of shard {} on n{} is damaged, but has the newest log; `kvnode recover` keeps \
         that log and all rows that are intact",
        shard.id, replica.node_id
    ))
}

/// Takes step 1 for an offline recovery that has found nothing newer than a kept copy.
pub fn start_from_copy(map: &mut ClusterMap, id: u64, copy: MapKeptCopy, now: u64) {
    map.reshardings.retain(|op| !op.parents.contains(&id));
    let Some(shard) = map.shard(id).cloned() else { return };
    let voter = new_replica(map, copy.node_id);
    begin(map, MapShard { replicas: Vec::new(), ..shard }, voter, Source::Kept(copy), now);
}

/// The state from which a shard continues.
#[derive(Clone, Copy)]
enum Source {
    Replica(SurvivingLog),
    Kept(MapKeptCopy),
    Empty,
}

/// Makes `voter` the only voter of a shard. `now` is a log time.
fn begin(map: &mut ClusterMap, mut shard: MapShard, voter: MapReplica, source: Source, now: u64) {
    let MapReplica { replica_id, node_id, .. } = voter;
    let (log, copy) = match source {
        Source::Replica(log) => (log, None),
        Source::Kept(copy) => (kept::log_of(&copy), Some(copy)),
        Source::Empty => (SurvivingLog::default(), None),
    };
    shard.replicas.retain(|it| it.replica_id != replica_id);
    shard.replicas.iter_mut().for_each(|it| it.set_role(MapReplicaRole::Lost));
    shard.replicas.insert(0, MapReplica { replica_id, node_id, ..MapReplica::default() });
    shard.set_state(MapShardState::Recovering);

    let mut keyspace = map.keyspace(shard.keyspace).cloned().unwrap_or_default();
    let log_time = now.max(log.log_time.saturating_add(TIME_MARGIN));
    keyspace.recovered = log_time.max(keyspace.recovered + 1);
    if keyspace.mode().accepts_imports() {
        // Imports may be lost, so this stops the restore or mirror, and voids its checkpoint.
        (keyspace.mode_epoch, keyspace.mode_change_id) = (keyspace.mode_epoch + 1, 0);
        if keyspace.mode() != KeyspaceMode::Restoring {
            keyspace.standby_epoch = keyspace.mode_epoch;
        }
    }
    let revision = revision_after_loss(&keyspace, revision_reached(map, &shard), &log, now);
    shard.recovery = Some(MapRecovery {
        // A later leader may have replaced the entries above the commit index.
        lost_from: shard.recovery.iter().map(|it| it.lost_from).fold(log.commit + 1, u64::min),
        revision,
        log_time: keyspace.recovered,
        mode: keyspace.mode,
        mode_epoch: keyspace.mode_epoch,
        empty: matches!(source, Source::Empty),
        source: copy,
    });
    keyspaces::put(map, keyspace);
    map.put_shard(shard);
}

/// Chooses the node for a shard that starts empty.
fn free_node(map: &ClusterMap, reports: &NodeReports, shard: &MapShard) -> Result<u64, Failure> {
    let is_free = |node: &&MapNode| {
        let report = reports.by_node.get(&node.id).filter(|_| node.is_member());
        report.is_some_and(|report| report.replicas.iter().all(|it| it.shard != shard.id))
    };
    let free = map.nodes.iter().filter(is_free).map(|node| node.id);
    let Some(node_id) = free.max_by_key(|node| has_labels(map, shard, *node)) else {
        return refused(format!(
            "every node has a damaged replica of shard {}; add a node, or see `kvnode recover \
             --help`",
            shard.id
        ));
    };
    Ok(node_id)
}

fn new_replica(map: &mut ClusterMap, node_id: u64) -> MapReplica {
    map.next_replica_id += 1;
    MapReplica { replica_id: map.next_replica_id - 1, node_id, ..MapReplica::default() }
}

/// Returns the revision after which a shard continues from `log` at the log time `now`. `reached`
/// is the highest revision that the map attributes to the shard.
#[must_use]
pub fn revision_after_loss(
    keyspace: &MapKeyspace,
    reached: u64,
    log: &SurvivingLog,
    now: u64,
) -> u64 {
    let known = log.last_index.max(reached);
    let with_margin = match keyspace.etcd {
        true => next_etcd_revision(known, log.log_time.max(keyspace.created), now),
        false => next_revision(known, now),
    };
    // An empty or older log does not say when the shard was at `known`.
    let seen = if log.last_index >= reached && log.log_time != 0 { log.log_time } else { now };
    // A later restore or promotion starts at the clock, and may not know of this recovery.
    revision_by_clock(keyspace.etcd, known, (seen >> 16) * 1_000, (now >> 16) * 1_000)
        .map_or(with_margin, |clock| clock.min(with_margin))
}

/// Returns a revision above all that can have followed `known`. Restores rely on revisions that
/// stay near or below the Unix time in microseconds, which a shard cannot overtake by appending.
fn next_revision(known: u64, now: u64) -> u64 {
    let (least, greatest) = REVISION_STEPS;
    ((now >> 16) * 1_000).clamp(known.saturating_add(least), known.saturating_add(greatest))
}

/// Like [`next_revision`], on the slower scale of etcd keyspaces. `known` may be ahead of that
/// scale, and was the highest revision at the log time `since` or later.
fn next_etcd_revision(known: u64, since: u64, now: u64) -> u64 {
    let ((least, greatest), micros) = (REVISION_STEPS, |time: u64| (time >> 16) * 1_000);
    let by_rate = known.saturating_add(revisions_in(least + micros(now.saturating_sub(since))));
    revision_at_time(micros(now)).max(by_rate).min(known.saturating_add(greatest))
}

/// Describes what the recoveries in `map` keep.
#[must_use]
pub fn describe(map: &ClusterMap, reports: &NodeReports) -> Vec<ShardRecovery> {
    let recovering = map.all_shards().filter(|shard| shard.recovery.is_some());
    recovering.filter_map(|shard| describe_shard(map, reports, shard)).collect()
}

fn describe_shard(
    map: &ClusterMap,
    reports: &NodeReports,
    shard: &MapShard,
) -> Option<ShardRecovery> {
    let (voter, keyspace) = (voters(&shard.replicas).next()?, map.keyspace(shard.keyspace)?);
    let copy = shard.recovery?.source.as_ref().map(kept::log_of);
    let log = copy.or(log_of(reports, shard.id, voter)).unwrap_or_default();
    let drops_survivors =
        shard.replicas.iter().any(|it| it != voter && log_of(reports, shard.id, it).is_some());
    let warnings = [
        (copy.is_some(), "it continues from a copy that an earlier recovery has kept"),
        (drops_survivors, "below cluster version 7, its other surviving replicas are deleted"),
        (log.prepared > 0, "it has prepared transactions, which may be kept only in other shards"),
        (!has_labels(map, shard, voter.node_id), "that node lacks the required labels"),
        (keyspace.mode().accepts_imports(), "its restore or mirror stops, and must copy again"),
        (!keyspace.holds.is_empty(), "a backup or standby may have newer data"),
    ];
    Some(ShardRecovery {
        shard: shard.id,
        keyspace: keyspace.name.clone(),
        node_id: voter.node_id,
        last_index: log.last_index,
        kept_until: log.log_time,
        keys: log.keys,
        copy_node_ids: kept::nodes(shard).into_iter().collect(),
        warnings: warnings.iter().filter(|it| it.0).map(|it| it.1.to_owned()).collect(),
    })
}

/// Takes step 3 for the shards whose survivor leads alone, and releases the copies that are due.
pub fn advance(map: &mut ClusterMap, reports: &NodeReports) {
    kept::release(map, reports);
    for mut shard in Vec::from_iter(map.all_shards().filter(|it| it.is_recovering()).cloned()) {
        shard.replicas.retain(MapReplica::is_voter);
        let Some(report) = sole_leader(reports, &shard) else { continue };
        if is_crdt(map, &shard) {
            shard.recovery = None;
            map.note(format!("shard {} is recovered", shard.id));
        } else if report.sealed_at == 0 {
            continue;
        }
        shard.set_state(MapShardState::Unspecified);
        map.put_shard(shard);
    }
}

/// Returns the shards whose survivor leads alone without a seal, as it does if it was the only
/// member before the recovery.
#[must_use]
pub fn to_seal(map: &ClusterMap, reports: &NodeReports) -> Vec<u64> {
    let sealable = map.all_shards().filter(|it| it.is_recovering() && !is_crdt(map, it));
    sealable
        .filter_map(|shard| sole_leader(reports, shard))
        .filter(|it| it.sealed_at == 0)
        .map(|it| it.shard)
        .collect()
}

fn sole_leader<'a>(reports: &'a NodeReports, shard: &MapShard) -> Option<&'a HeldReplica> {
    reports.replica(shard.id, voters(&shard.replicas).next()?).filter(|it| it.sole_member)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_etcd_keyspace_continues_above_its_lost_revisions_on_its_own_scale() {
        let (now, (least, greatest)) = (1_800_000_000_000 << 16, REVISION_STEPS);
        let (minute_ago, clock) = (now - (60_000 << 16), 6_431_040_000_000);
        assert_eq!(next_etcd_revision(7, minute_ago, now), 7 + greatest);
        assert_eq!(next_etcd_revision(clock - 2 * least, minute_ago, now), clock);
        for ahead in [2 * clock, 1 << 50] {
            assert_eq!(next_etcd_revision(ahead, minute_ago, now), ahead + least / 10 + 6_000_000);
            assert_eq!(next_etcd_revision(ahead, 0, now), ahead + greatest);
        }
    }
}
