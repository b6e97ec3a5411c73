//! Returns a standby keyspace to the state of its checkpoint.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_client::api::{ImportRow, ScanRow};

use crate::mirror::copy::Writes;
use crate::mirror::error::is_history_lost;
use crate::mirror::site::{Site, Target};
use crate::transfer::{Importer, Result};

const KEYS_PER_READ: usize = 512;

/// Returns the rows that undo every change after the checkpoint, or `None` if that state is lost or
/// never existed. Earlier importers must have been fenced.
///
/// Everything is read before anything is written, because the writes could push the checkpoint out
/// of the history.
pub(crate) async fn undo_rows(site: &Site, target: &Target) -> Result<Option<Vec<ImportRow>>> {
    if !target.has_copy() {
        return Ok(None);
    }
    match read_checkpoint(site, target).await {
        Err(error) if is_history_lost(&error) => Ok(None),
        writes => Ok(Some(writes?.into_rows())),
    }
}

async fn read_checkpoint(site: &Site, target: &Target) -> Result<Writes> {
    let (reader, time) = (site.reader([&target.keyspace]), target.checkpoint.standby_time);
    let mut changed = BTreeSet::new();
    let mut window = reader.window(time, reader.cut(false).await?.time.max(time));
    while let Some((_, events)) = window.next().await? {
        // The copies release the buffers of the responses.
        let rows = events.iter().filter_map(|event| event.row.as_ref());
        changed.extend(rows.map(|row| Bytes::copy_from_slice(&row.key)));
    }
    let mut writes = Writes::default();
    // The previous value in an event would lack the key's deadline.
    let client = &site.cluster.client().keyspace(&target.keyspace.name);
    for keys in Vec::from_iter(changed).chunks(KEYS_PER_READ) {
        let read = || async move {
            client.multi_get(keys.iter().cloned()).at(time).await.into_iter().collect()
        };
        let states: Vec<_> = site.cluster.retry(read).await?;
        for (key, state) in keys.iter().cloned().zip(states) {
            match state.found {
                false => writes.delete(key),
                true => writes.put(
                    ScanRow {
                        key,
                        value: state.value,
                        expires_at_ms: state.expires_at_ms,
                        lease_id: state.lease_id,
                        create_revision: state.create_revision,
                        overwrites: state.overwrites,
                        takeover_revision: state.takeover_revision,
                        ..ScanRow::default()
                    },
                    site.imports_attributes,
                ),
            }
        }
    }
    Ok(writes)
}

/// Imports the result of [`undo_rows`] and moves the checkpoint past it. The caller records it.
pub(crate) async fn apply(
    site: &Site,
    target: &mut Target,
    importer: &mut Importer,
    rows: Vec<ImportRow>,
) -> Result<()> {
    if !rows.is_empty() {
        importer.write(rows).await?;
        importer.flush().await?;
        target.checkpoint.standby_time = site.reader([&target.keyspace]).cut(false).await?.time;
    }
    Ok(())
}

/// Returns whether every shard still has the changes after the checkpoint.
pub(crate) async fn is_possible(site: &Site, target: &Target) -> Result<bool> {
    if !target.has_copy() {
        return Ok(false);
    }
    let time = target.checkpoint.standby_time;
    let mut window = site.reader([&target.keyspace]).window(time, time.saturating_add(1));
    loop {
        match window.next().await {
            Ok(Some(_)) => {}
            Ok(None) => return Ok(true),
            Err(error) if is_history_lost(&error) => return Ok(false),
            Err(error) => return Err(error),
        }
    }
}

/// Explains why a keyspace cannot return to a checkpoint.
pub(crate) fn obstacle(target: &Target) -> &'static str {
    match target.has_copy() {
        false => "its copy is incomplete",
        true => "its change history no longer reaches its checkpoint (--retention-bytes)",
    }
}
