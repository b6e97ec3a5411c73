//! Ends the transactions whose coordinators were lost.
//!
//! An intent is released only once the shard that owns its anchor has passed the coordinator's
//! (shard id, term). A recovery can take that shard back to an earlier term, or to an ancestor,
//! while the intent survives in another shard. The owner must then be moved past the coordinator,
//! after which the normal protocol commits the attempt if its decision has survived, and otherwise
//! aborts it.

use std::collections::BTreeSet;

use quorate_placement::resharding;
use quorate_proto::raft::v1::TxnAttempt;
use quorate_proto::v1::ClusterMap;
use quorate_raft::Term;

/// Returns the term that the recovered log of `shard` must exceed.
pub(super) fn last_coordinator_term(attempts: &[&TxnAttempt], shard: u64) -> Term {
    let coordinated = attempts.iter().filter(|attempt| attempt.coordinator_shard == shard);
    Term(coordinated.map(|attempt| attempt.coordinator_term).max().unwrap_or(0))
}

/// Renews the owners that need a greater id: a coordinator's ancestors, and coordinators that start
/// `empty`, without a log whose term could be raised.
pub(super) fn renew_owners(map: &mut ClusterMap, attempts: &[&TxnAttempt], empty: &BTreeSet<u64>) {
    // The newest surviving map may predate a coordinator's shard.
    let unused = attempts.iter().map(|attempt| attempt.coordinator_shard.saturating_add(1));
    map.next_shard_id = unused.fold(map.next_shard_id, u64::max);
    for TxnAttempt { keyspace, anchor, coordinator_shard, .. } in attempts {
        let Some(owner) = map.shard_in(*keyspace, anchor) else { continue };
        let is_behind = owner.id < *coordinator_shard
            || owner.id == *coordinator_shard && empty.contains(&owner.id);
        if is_behind && map.resharding_of(owner.id).is_none() {
            resharding::renew(map, owner.clone(), "it has lost the outcomes of transactions");
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1::MapShard;

    use super::*;

    fn attempt(coordinator_shard: u64, coordinator_term: u64) -> TxnAttempt {
        TxnAttempt { anchor: "a".into(), coordinator_shard, coordinator_term, ..Default::default() }
    }

    #[test]
    fn an_owner_is_renewed_only_if_no_term_takes_it_past_the_coordinator() {
        let children = |coordinator, empty: &[u64]| {
            let shards = vec![MapShard { id: 3, last: u64::MAX, ..MapShard::default() }];
            let mut map = ClusterMap { shards, next_shard_id: 5, ..ClusterMap::default() };
            let attempts = [&attempt(coordinator, 1), &attempt(coordinator, 2)];
            renew_owners(&mut map, &attempts, &empty.iter().copied().collect());
            map.standby().map(|child| child.id).collect::<Vec<_>>()
        };
        assert!(children(2, &[3]).is_empty() && children(3, &[]).is_empty());
        assert_eq!(children(3, &[3]), [5]);
        assert_eq!(children(4, &[]), [5], "a discarded child");
        assert_eq!(children(9, &[]), [10], "a descendant that no survivor knows");
    }
}
