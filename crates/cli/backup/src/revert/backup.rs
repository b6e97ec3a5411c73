//! Reads the target of a revert from a backup.

use std::collections::BTreeMap;
use std::future::ready;

use bytes::Bytes;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use quorate_archive::{Archive, Error as ArchiveError, ObjectRef, Plan, Query, Row, format_time};
use quorate_client::api::MapKeyspace;

use super::rows::{Rows, join};
use crate::coverage::is_crdt;
use crate::error::{Error, Result};
use crate::spool::Spool;
use crate::standby::is_between_checkpoints;
use crate::transfer::KeyRange;

/// Finds the objects of one keyspace.
pub(super) async fn plan(
    archive: &Archive,
    at: Option<u64>,
    chain: Option<String>,
    keyspace: &MapKeyspace,
    cluster_id: &[u8],
) -> Result<Plan> {
    let name = &keyspace.name;
    let query = Query { at, chain, keyspaces: vec![name.clone()] };
    let plan = archive.plan(&query).await.map_err(advise)?;
    if query.chain.is_none() && plan.source.cluster != hex::encode(cluster_id) {
        return Err(Error::Invalid(format!(
            "{archive} has the backups of another cluster; to use them anyway, add --chain {}",
            plan.chain
        )));
    }
    if is_crdt(&plan.keyspaces[0].definition) {
        return Err(Error::Refused(format!("keyspace {name} has a CRDT type in the backup")));
    }
    if is_between_checkpoints(&plan, &plan.keyspaces[0].definition) {
        return Err(Error::Refused(format!(
            "keyspace {name} was a standby at {}, so the backup has the times of its imports, not \
             those of the writes; use a backup of its source, or a cut that kvctl backup list \
             --all shows",
            format_time(plan.time)
        )));
    }
    Ok(plan)
}

/// Adapts the advice for a restore to the options of a revert.
fn advise(error: ArchiveError) -> ArchiveError {
    match error {
        ArchiveError::Damaged { object, problem } => {
            ArchiveError::Damaged { object, problem: problem.replace("--at", "--to") }
        }
        ArchiveError::NotCovered(text) => ArchiveError::NotCovered(format!(
            "{text}; for a time after the last backup, omit --from"
        )),
        other => other,
    }
}

/// Returns the state at the plan's time: the base, which a scan wrote in order, and the last change
/// of each key.
pub(super) fn rows<'a>(archive: &Archive, plan: &'a Plan, range: &'a KeyRange) -> Rows<'a> {
    let read = |objects: &[ObjectRef]| {
        let batches = archive.read::<Row>(objects).map_ok(|rows| stream::iter(rows).map(Ok));
        let is_wanted = move |row: &Row| ready(row.time <= plan.time && range.contains(&row.key));
        batches.map_err(Error::from).try_flatten().try_filter(is_wanted).boxed_local()
    };
    let keyspace = &plan.keyspaces[0];
    let changes = stream::once(last_changes(read(&keyspace.changes))).try_flatten();
    join(changes.boxed_local(), read(&keyspace.base))
        .try_filter_map(|[change, base]| ready(Ok(change.or(base).filter(|row| !row.deleted))))
        .boxed_local()
}

/// Sorts changes by key, with only the keys in memory.
async fn last_changes(mut changes: Rows<'_>) -> Result<Rows<'static>> {
    let (mut spool, mut offsets) = (Spool::new(), BTreeMap::new());
    while let Some(row) = changes.try_next().await? {
        // The copy releases the buffer of the object.
        offsets.insert(Bytes::copy_from_slice(&row.key), spool.push(&row)?);
    }
    Ok(stream::iter(offsets.into_values())
        .map(move |mut at| spool.read::<Row>(&mut at))
        .boxed_local())
}
