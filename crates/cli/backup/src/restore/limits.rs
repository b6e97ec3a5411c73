//! Finds the refusals that a restore would otherwise meet only after it has changed the cluster.

use quorate_archive::KeyspacePlan;
use quorate_client::api::{ClusterMap, ImportRequest, ImportRow, KeyspaceVersion, Reason};
use quorate_client::limits::{KEYSPACES_MAX, MIN_REVISION_MAX, SHARDS_MAX};

use crate::error::{Error, Result};
use crate::transfer::{Cluster, Error as TransferError, reduced_shard_count, user_shards};

/// Checks that the cluster has room for all `new` keyspaces together, and for their revisions.
pub(super) fn check<'a>(
    map: &ClusterMap,
    new: impl Iterator<Item = &'a KeyspacePlan>,
    min_revision: u64,
) -> Result<()> {
    let mut keyspaces = map.keyspaces.iter().filter(|keyspace| keyspace.id != 0).count();
    let mut shards = map.all_shards().count();
    for KeyspacePlan { definition, shards: layout, .. } in new {
        let values: usize = definition.partitions.iter().map(|it| it.values.len()).sum();
        let per_value = reduced_shard_count(user_shards(layout).count(), shards) / values.max(1);
        keyspaces += 1;
        shards += match definition.lanes {
            0 => per_value.max(1) * values.max(1),
            lanes => lanes as usize,
        };
    }
    for (what, count, limit) in
        [("named keyspaces", keyspaces, KEYSPACES_MAX), ("shards", shards, SHARDS_MAX as usize)]
    {
        if count > limit {
            return Err(Error::Refused(format!(
                "the cluster would have {count} {what}, and the limit is {limit}; restore fewer \
                 keyspaces with --keyspaces or --exclude"
            )));
        }
    }
    if min_revision > MIN_REVISION_MAX {
        return Err(Error::Refused(format!(
            "the restored revisions would start at {min_revision}, and the limit is \
             {MIN_REVISION_MAX}; check this machine's clock"
        )));
    }
    Ok(())
}

/// Sends an import that no keyspace can apply. Before a node finds that, it checks the permissions,
/// the cluster version and the size of the value, which older nodes limit to `--max-value-size`.
pub(super) async fn probe_import(
    cluster: &Cluster,
    name: &str,
    largest: Option<(usize, Vec<u8>)>,
) -> Result<()> {
    let keyspace = Some(KeyspaceVersion { name: name.into(), id: u32::MAX, mode_epoch: 0 });
    let rows = Vec::from_iter(largest.map(|(size, key)| ImportRow {
        key: key.into(),
        value: vec![0; size].into(),
        ..Default::default()
    }));
    let request = ImportRequest { keyspace, round: 1, rows, ..Default::default() };
    match cluster.retry(|| cluster.client().import(request.clone())).await {
        Err(TransferError::Client(error))
            if matches!(error.reason(), Some(Reason::WrongMode | Reason::BadKeyspace)) =>
        {
            Ok(())
        }
        result => Ok(result.map(drop)?),
    }
}

#[cfg(test)]
mod tests {
    use std::iter::repeat_n;

    use super::*;

    #[test]
    fn keyspaces_that_fit_singly_are_refused_together() {
        let (map, mut plan) = (ClusterMap::default(), KeyspacePlan::default());
        let refusal = |plan: &KeyspacePlan, count, revision| {
            check(&map, repeat_n(plan, count), revision).err().map(|error| error.to_string())
        };
        assert_eq!(refusal(&plan, KEYSPACES_MAX, MIN_REVISION_MAX), None);
        assert!(refusal(&plan, KEYSPACES_MAX + 1, 0).unwrap().contains("named keyspaces"));
        assert!(refusal(&plan, 1, MIN_REVISION_MAX + 1).unwrap().contains("revisions"));

        plan.shards.resize_with(SHARDS_MAX as usize - 9, Default::default);
        assert_eq!(refusal(&plan, 3, 0), None, "the later ones get fewer shards");
        plan.definition.lanes = plan.shards.len() as u32;
        assert!(refusal(&plan, 2, 0).unwrap().contains("shards"));
    }
}
