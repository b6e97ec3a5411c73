//! Replaces the state of a stopped replica with rows that the caller supplies.

use std::sync::Arc;

use quorate_raft::LogId;

use super::builder::{FIRST_CHECKPOINT, TreeBuilder};
use super::counts::RowCounts;
use super::digest::Digest;
use super::generation::Generation;
use super::header::{AppliedState, ShardHeader};
use super::intent::{HEADERS, header_key, intent_key, orphan_key};
use super::removal::OrphanTree;
use super::store::ShardInit;
use crate::database::Database;
use crate::error::Result;
use crate::keys::RowKey;

/// Fills a new tree. The old state is untouched until that is durable, and is removed when the
/// shards are next opened.
#[derive(Debug)]
pub struct StateWriter {
    database: Database,
    init: ShardInit,
    generation: u64,
    rows: TreeBuilder,
    counts: RowCounts,
    digest: Digest,
}

impl StateWriter {
    /// Begins a new state, after deleting those that earlier attempts have left unfinished.
    ///
    /// # Errors
    /// A database error.
    pub fn begin(database: &Database, init: ShardInit) -> Result<Self> {
        let group = init.group;
        for tree in OrphanTree::all(database)? {
            if tree.group == group && tree.header(database)?.is_none() {
                tree.delete(database, &mut Vec::new(), || true)?;
            }
        }
        // Value files can outlive a lost tree.
        let names = database.trees_with_files().into_iter();
        let used = names.filter_map(|name| Generation::parse_name(&name));
        let unused = used.filter(|it| it.0 == group).map(|it| it.1 + 1);
        let generation = unused.fold(Generation::unused(database, group), u64::max);
        database.tree(HEADERS)?.insert(&orphan_key(group, generation), b"")?;
        let tree = database.tree(&Generation::tree_name(group, generation))?;
        let rows = TreeBuilder::new(Arc::new(Generation::new(generation, tree)));
        let (counts, digest) = Default::default();
        Ok(Self { database: database.clone(), init, generation, rows, counts, digest })
    }

    /// Adds a row whose key is greater than all earlier ones.
    ///
    /// # Errors
    /// A failed write.
    pub fn push(&mut self, key: &RowKey, record: &[u8]) -> Result<()> {
        self.counts.add(key, record);
        self.digest.add(key, record);
        self.rows.set(key, None, Some(record))
    }

    /// Durably makes the rows the state of the shard, as a snapshot at `applied` would.
    ///
    /// # Errors
    /// A failed write.
    pub fn finish(self, applied: LogId, log_time: u64) -> Result<()> {
        let Self { database, init, generation, rows, counts, digest } = self;
        let ShardInit { group, replica, membership, span, shard_epoch } = init;
        let header = ShardHeader {
            group,
            replica,
            generation,
            number: FIRST_CHECKPOINT,
            applied_state: AppliedState { applied, log_time, counts, digest: digest.sum() },
            membership,
            span,
            shard_epoch,
            log_valid_from: applied.index.next(),
            manifest: rows.finish()?.manifest_leaf(),
        };
        // A header may only reference durable rows.
        database.sync()?;
        let headers = database.tree(HEADERS)?;
        headers.remove(&orphan_key(group, generation))?;
        headers.insert(&header_key(group), &header.encode()?)?;
        headers.remove(&intent_key(group))?;
        database.sync()
    }
}
