//! What the journals of CRDT shards mean for membership changes. A journal can hold the only copy
//! of an acknowledged update, and it outlives its replica until another writer has that update.

use std::collections::BTreeSet;

use quorate_proto::v1::{ClusterMap, MapKeyspace, MapNodeState, MapReplica, MapShard, WriterState};

use crate::reports::{NodeReports, group_names, groups_on, holds_replicas};

pub(crate) fn is_crdt(map: &ClusterMap, shard: &MapShard) -> bool {
    map.keyspace(shard.keyspace).is_some_and(MapKeyspace::is_crdt)
}

/// Returns whether the replica accepts updates.
pub(crate) fn is_open(reports: &NodeReports, replica: &MapReplica) -> bool {
    let report = reports.by_node.get(&replica.node_id);
    let mut journals = report.into_iter().flat_map(|report| &report.journals);
    journals.any(|it| it.replica_id == replica.replica_id && it.state() == WriterState::Open)
}

/// Returns the shards whose updates `node` may hold. An unreachable node is cleared only by
/// another writer of the shard.
pub(crate) fn held_by(map: &ClusterMap, reports: &NodeReports, node: u64) -> Vec<u64> {
    if let Some(report) = reports.by_node.get(&node) {
        let shards: BTreeSet<u64> = report.journals.iter().map(|it| it.shard).collect();
        return shards.into_iter().collect();
    }
    let (mut described, mut held) = (BTreeSet::new(), BTreeSet::from_iter(groups_on(map, node)));
    let journals = reports.by_node.values().flat_map(|report| &report.journals);
    for journal in journals.filter(|it| it.state() == WriterState::Open) {
        described.insert(journal.shard);
        held.extend(journal.writer_nodes.contains(&node).then_some(journal.shard));
    }
    let shards = map.keyspace_shards.iter().filter(|it| is_crdt(map, it) && !it.is_creating());
    shards.map(|it| it.id).filter(|id| held.contains(id) || !described.contains(id)).collect()
}

/// Returns the clause that warns against giving up the node's data directory, or an empty one.
pub(crate) fn loss_warning(map: &ClusterMap, reports: &NodeReports, node: u64) -> String {
    let shards: Vec<String> = held_by(map, reports, node).iter().map(u64::to_string).collect();
    let noun = match shards.len() {
        0 => return String::new(),
        1 => "shard",
        _ => "shards",
    };
    let (named, rest) = shards.split_at(shards.len().min(16));
    let rest = if rest.is_empty() { String::new() } else { format!(" and {} more", rest.len()) };
    format!("; any CRDT updates that only n{node} has are lost ({noun} {}{rest})", named.join(" "))
}

/// Explains the decommissions that wait only for the journals of an unreachable node.
pub(crate) fn blocked_handovers(map: &ClusterMap, reports: &NodeReports) -> Vec<String> {
    let leaving = map.nodes.iter().filter(|node| node.state() == MapNodeState::Leaving);
    let is_blocked = |id: &u64| !reports.by_node.contains_key(id) && !holds_replicas(map, *id);
    let messages = leaving.map(|node| node.id).filter(is_blocked).filter_map(|id| {
        let shards = Some(held_by(map, reports, id)).filter(|shards| !shards.is_empty())?;
        Some(format!(
            "n{id} is unreachable and may hold the only copy of CRDT updates of {}; start it, or \
             give them up with `kvctl node remove {id}`",
            group_names(&shards)
        ))
    });
    messages.collect()
}
