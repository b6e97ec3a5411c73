//! Returns a standby keyspace to the state of its checkpoint.

use std::collections::BTreeSet;
use std::mem;

use bytes::Bytes;
use quorate_client::api::{ImportRow, ScanRow};

use crate::error::{Error, Result};
use crate::mirror::copy::Writes;
use crate::mirror::error::is_history_lost;
use crate::mirror::site::{Site, Target};
use crate::spool::Spool;
use crate::transfer::{self, Importer};

const KEYS_PER_READ: usize = 512;
const BYTES_PER_WRITE: u64 = 1 << 20;

/// One row for each changed key. After a second copy, that can be the whole keyspace.
pub(crate) struct Undo {
    pub keys: u64,
    rows: Spool,
}

/// Returns the rows that undo every change after the checkpoint, or `None` if that state is lost or
/// never existed. Earlier importers must have been fenced.
///
/// Everything is read before anything is written, because the writes could push the checkpoint out
/// of the history.
pub(crate) async fn undo_rows(site: &Site, target: &Target) -> Result<Option<Undo>> {
    if !target.has_copy() {
        return Ok(None);
    }
    match read_checkpoint(site, target).await {
        Err(Error::Standby(error)) if is_history_lost(&error) => Ok(None),
        undo => undo.map(Some),
    }
}

async fn changed_keys(site: &Site, target: &Target) -> transfer::Result<Vec<Bytes>> {
    let (reader, time) = (site.reader([&target.keyspace]), target.checkpoint.standby_time);
    let mut changed = BTreeSet::new();
    let mut window = reader.window(time, reader.cut(false).await?.time.max(time));
    while let Some((_, events)) = window.next().await? {
        // The copies release the buffers of the responses.
        let rows = events.iter().filter_map(|event| event.row.as_ref());
        changed.extend(rows.map(|row| Bytes::copy_from_slice(&row.key)));
    }
    Ok(Vec::from_iter(changed))
}

async fn read_checkpoint(site: &Site, target: &Target) -> Result<Undo> {
    let changed = changed_keys(site, target).await.map_err(Error::of_standby)?;
    let (mut rows, time) = (Spool::new(), target.checkpoint.standby_time);
    // The previous value in an event would lack the key's deadline.
    let client = &site.cluster.client().keyspace(&target.keyspace.name);
    for keys in changed.chunks(KEYS_PER_READ) {
        let read = || async move {
            let get = client.multi_get(keys.iter().cloned()).at(time);
            get.history_mark(site.cluster.history_mark()).await.into_iter().collect()
        };
        let states: Vec<_> = site.cluster.retry(read).await.map_err(Error::of_standby)?;
        let mut writes = Writes::default();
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
        for row in writes.into_rows() {
            rows.push(&row)?;
        }
    }
    Ok(Undo { keys: changed.len() as u64, rows })
}

/// Imports the result of [`undo_rows`] and moves the checkpoint past it. The caller records it.
pub(crate) async fn apply(
    site: &Site,
    target: &mut Target,
    importer: &mut Importer,
    mut undo: Undo,
) -> Result<()> {
    if undo.keys == 0 {
        return Ok(());
    }
    let (mut batch, mut start, mut offset) = (Vec::new(), 0, 0);
    for remaining in (0..undo.keys).rev() {
        batch.push(undo.rows.read::<ImportRow>(&mut offset)?);
        if remaining == 0 || offset - start >= BYTES_PER_WRITE {
            importer.write(mem::take(&mut batch)).await.map_err(Error::of_standby)?;
            start = offset;
        }
    }
    importer.flush().await.map_err(Error::of_standby)?;
    let cut = site.reader([&target.keyspace]).cut(false).await.map_err(Error::of_standby)?;
    target.checkpoint.standby_time = cut.time;
    Ok(())
}

/// Returns whether every shard still has the changes after the checkpoint.
pub(crate) async fn is_possible(site: &Site, target: &Target) -> transfer::Result<bool> {
    if !target.has_copy() {
        return Ok(false);
    }
    let time = target.checkpoint.standby_time;
    // With a mark, the standby reads its own history whatever the clocks showed.
    let mark = site.cluster.client().known_map().map_or(0, |map| map.history_mark());
    let mut reader = site.reader([&target.keyspace]);
    reader.cluster = site.cluster.continuing(mark);
    let mut window = reader.window(time, time.saturating_add(1));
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
