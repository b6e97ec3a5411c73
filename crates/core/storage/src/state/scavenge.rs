//! Finds the rows of a shard whose header, manifest or indexes are damaged. Nothing is deleted.

use std::sync::Arc;

use quorate_raft::{GroupId, Index};

use super::budget::DeltaBudget;
use super::generation::Generation;
use super::header::{AppliedState, ShardHeader};
use super::intent::{CheckpointIntent, HEADERS, header_key, orphan_key};
use super::reader::ShardReader;
use super::store::{ShardInit, ShardStore};
use super::stored::StoredRows;
use super::tables::TableSet;
use crate::database::{Database, LEAF_PREFIX, Tree};
use crate::error::{Result, StorageError};

impl ShardReader {
    /// Opens the checkpoint that the shard's header names, even if indexes are unreadable. Value
    /// rows may then be missing without an error.
    ///
    /// # Errors
    /// The header or the manifest is missing or corrupt, or a database error.
    pub fn of_header(
        database: &Database,
        group: GroupId,
        budget: Arc<DeltaBudget>,
    ) -> Result<ShardReader> {
        let header = read_header(database, group)?;
        let rows = without_tables(database, &header, header.generation)?;
        let rows = header.manifest.map_or(Ok(rows.clone()), |leaf| rows.at_manifest(leaf))?;
        assemble(rows, header, budget)
    }

    /// Opens the newest manifest after the one that the header names or, without such a manifest,
    /// all tables that can be found. Returns whether there was a manifest.
    ///
    /// The reader has the shard's header if that is readable, and otherwise one at index 0 that is
    /// made from `init`. Only its digest can tell whether the header describes the rows.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] if there is no table of this replica, or a database error.
    pub fn of_tree(
        database: &Database,
        init: ShardInit,
        budget: Arc<DeltaBudget>,
    ) -> Result<(ShardReader, bool)> {
        let (group, replica) = (init.group, init.replica);
        let header = match read_header(database, group) {
            Err(error) if error.is_damage() => first_header(init),
            header => header?,
        };
        let headers = database.tree(HEADERS)?;
        let mut generations = Generation::existing(database, group);
        generations.retain(|number| *number >= header.generation && header.replica == replica);
        generations.sort_unstable();
        let mut fallback = None;
        for number in generations.into_iter().rev() {
            if headers.get(&orphan_key(group, number))?.is_some() {
                continue;
            }
            let rows = without_tables(database, &header, number)?;
            let leaves = filled_leaves(rows.tree())?;
            let named = header.manifest.filter(|_| number == header.generation);
            for &leaf in leaves.iter().rev().take_while(|leaf| Some(**leaf) > named) {
                match rows.at_manifest(leaf) {
                    Err(error) if !error.is_fatal() => {}
                    found => return Ok((assemble(found?, header, budget)?, true)),
                }
            }
            if fallback.is_none() || number == header.generation {
                fallback = Some((rows, leaves));
            }
        }
        let missing = || StorageError::damaged(format!("the rows of {group} are missing"));
        let (rows, leaves) = fallback.ok_or_else(missing)?;
        let tables = Arc::new(TableSet::of_indexes(rows.tree(), &leaves)?);
        Ok((assemble(StoredRows { boundary: None, tables, ..rows }, header, budget)?, false))
    }
}

fn read_header(database: &Database, group: GroupId) -> Result<ShardHeader> {
    let missing = || StorageError::damaged(format!("the header of {group} is missing"));
    let bytes = database.tree(HEADERS)?.get(&header_key(group))?.ok_or_else(missing)?;
    ShardHeader::decode(group, &bytes)
}

fn first_header(init: ShardInit) -> ShardHeader {
    let ShardInit { group, replica, membership, span, shard_epoch } = init;
    ShardHeader {
        group,
        replica,
        generation: 0,
        number: 0,
        applied_state: AppliedState::default(),
        membership,
        span,
        shard_epoch,
        log_valid_from: Index(1),
        manifest: None,
    }
}

fn without_tables(database: &Database, header: &ShardHeader, number: u64) -> Result<StoredRows> {
    let tree = database.tree(&Generation::tree_name(header.group, number))?;
    Ok(StoredRows::of_versions(Arc::new(Generation::new(number, tree)), header.number))
}

/// Returns the leaves that have a value, in order.
fn filled_leaves(tree: &Tree) -> Result<Vec<u64>> {
    let mut leaves = Vec::new();
    for entry in tree.range([LEAF_PREFIX]..) {
        let (key, value) = entry?;
        if let Some((number, [0])) = key[1..].split_first_chunk::<8>()
            && !value.is_empty()
        {
            leaves.push(u64::from_be_bytes(*number));
        }
    }
    Ok(leaves)
}

fn assemble(
    rows: StoredRows,
    header: ShardHeader,
    budget: Arc<DeltaBudget>,
) -> Result<ShardReader> {
    let headers = rows.tree().database().tree(HEADERS)?;
    let intent = CheckpointIntent::none(&header);
    Ok(ShardStore::assemble(headers, rows, header, intent, budget).reader())
}
