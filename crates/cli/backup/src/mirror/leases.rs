//! Leases, which move to the standby only in a switchover.
//!
//! A mirror copies their keys, but not the leases, whose renewals are in no change history. After
//! the loss of the source, nobody knows which of them had ended, so a promotion ends them all.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_client::api::{ExportLeasesRequest, ExportLeasesResponse, MapKeyspace};

use crate::error::{Error, Result};
use crate::mirror::copy::Writes;
use crate::mirror::site::{Site, Target};
use crate::transfer::{Importer, Result as TransferResult};

/// Returns whether a keyspace has any lease.
pub(crate) async fn exist(source: &Site, keyspace: &MapKeyspace) -> Result<bool> {
    Ok(!page(source, keyspace, 0).await?.leases.is_empty())
}

/// Copies all leases. Returns the owners that the standby does not know.
pub(crate) async fn copy(
    source: &Site,
    keyspace: &MapKeyspace,
    importer: &mut Importer,
) -> Result<BTreeSet<String>> {
    let (mut unknown_owners, mut next) = (BTreeSet::new(), Some(0));
    while let Some(after_id) = next {
        let ExportLeasesResponse { leases, more } = page(source, keyspace, after_id).await?;
        let Some(last) = leases.last() else { break };
        next = more.then_some(last.id);
        unknown_owners.extend(importer.write_leases(leases).await.map_err(Error::of_standby)?);
    }
    Ok(unknown_owners)
}

async fn page(
    source: &Site,
    keyspace: &MapKeyspace,
    after_id: u64,
) -> Result<ExportLeasesResponse> {
    if !keyspace.can_have_leases() {
        return Ok(ExportLeasesResponse::default());
    }
    let (cluster, keyspace) = (&source.cluster, keyspace.name.clone());
    let request = ExportLeasesRequest { keyspace, after_id, ..Default::default() };
    cluster
        .retry(|| cluster.client().export_leases(request.clone()))
        .await
        .map_err(Error::of_source)
}

/// Ends the leases of a standby that is at its checkpoint, and returns the number of deleted keys.
/// Moves the checkpoint past that; the caller records it.
pub(crate) async fn end_all(
    site: &Site,
    target: &mut Target,
    importer: &mut Importer,
) -> TransferResult<u64> {
    let deleted = if site.imports_attributes {
        importer.clear_leases(true).await?
    } else if target.checkpoint.has_leased_keys {
        let (keys, mut writes) = (leased_keys(site, &target.keyspace).await?, Writes::default());
        let count = keys.len() as u64;
        keys.into_iter().for_each(|key| writes.delete(key));
        importer.write(writes.into_rows()).await?;
        importer.flush().await?;
        count
    } else {
        return Ok(0);
    };
    if target.has_copy() {
        target.checkpoint.standby_time = site.reader([&target.keyspace]).cut(false).await?.time;
    }
    (target.checkpoint.has_leased_keys, target.checkpoint.has_attributes) = (false, false);
    Ok(deleted)
}

/// Scans a whole keyspace for the keys with a lease.
pub(crate) async fn leased_keys(site: &Site, keyspace: &MapKeyspace) -> TransferResult<Vec<Bytes>> {
    let (mut scan, mut keys) = (site.reader([keyspace]).scan(0).keys_only(), Vec::new());
    while let Some(rows) = scan.next().await? {
        let leased = rows.iter().filter(|row| row.lease_id != 0);
        keys.extend(leased.map(|row| Bytes::copy_from_slice(&row.key)));
    }
    Ok(keys)
}
