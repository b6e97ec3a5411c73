//! Writes the readable rows of all trees to a new database, one page at a time.

use std::path::Path;
use std::sync::Arc;

use quorate_util::pinned::Shown;

use super::file::SledFile;
use super::page::Node;
use super::survey::Survey;
use super::trees::{Forest, FoundTree, Leaf};
use crate::database::leaves::{LEAF_BYTES_MAX, LEAF_PREFIX, LeafWriter, leaf_of_value};
use crate::database::segments::SEGMENT;
use crate::database::tree_list::SPACER_TREE;
use crate::database::{Database, DatabaseOptions, SLED_KEY_BYTES_MAX, SLED_VALUE_BYTES_MAX, Tree};
use crate::error::{Result, StorageError};

/// The free space that must remain, because sled may hang after a write has failed.
const RESERVE_BYTES: u64 = 2 * SEGMENT;
/// The pages that are copied between two checks of the free space: about a segment at most.
const PAGES_PER_CHECK: usize = 16;
/// Rows are appended in order, so few pages are read again.
const CACHE_BYTES: u64 = 16 << 20;

/// Creates a durable database in `dir`, and closes it.
pub(super) fn write(
    file: &SledFile,
    survey: &Survey,
    forest: &mut Forest,
    dir: &Path,
    options: &DatabaseOptions,
) -> Result<()> {
    let leaves = forest.trees.iter().flat_map(|tree| &tree.leaves);
    let needed = leaves.map(|leaf| leaf.copy_bytes).sum::<u64>() + SEGMENT + RESERVE_BYTES;
    let copier = Copier { file, survey, options, holes: survey.holes_in_use(), needed };
    copier.check_space(needed)?;
    let options = DatabaseOptions {
        cache_bytes: options.cache_bytes.min(CACHE_BYTES),
        on_fatal: Arc::new(|_| {}),
        rebuild: false,
        ..options.clone()
    };
    let database = Database::open(dir, options)?;
    for tree in forest.trees.iter_mut().filter(|tree| tree.name != SPACER_TREE) {
        let is_damaged = copier.copy(tree, &database.tree(&tree.name)?)?;
        tree.is_damaged |= is_damaged;
    }
    // The new file must not look older than the mark.
    database.0.sync_mark.continue_from(survey.syncs, &database.0.db);
    database.sync()?;
    database.check_blobs()
}

struct Copier<'a> {
    file: &'a SledFile,
    survey: &'a Survey,
    options: &'a DatabaseOptions,
    holes: Vec<u64>,
    /// The estimated space for the whole copy.
    needed: u64,
}

impl Copier<'_> {
    fn check_space(&self, bytes: u64) -> Result<()> {
        let path = self.file.path();
        let free = (self.options.space)(path.parent().unwrap_or(path))?.free;
        if free >= bytes {
            return Ok(());
        }
        Err(StorageError::damaged(format!(
            "{} must be rebuilt, which needs about {} bytes of free space, but only {free} are \
             free; it was not changed",
            path.shown(),
            self.needed
        )))
    }

    /// Copies a tree. Returns whether it met damage, which may be new since the pages were found.
    fn copy(&self, from: &FoundTree, to: &Tree) -> Result<bool> {
        let mut writer = from.is_of_shard().then(|| LeafWriter::new(to.clone(), 0));
        let (mut earlier, mut is_damaged) = (Vec::<&Node>::new(), false);
        for (at, Leaf { page, node, .. }) in from.leaves.iter().enumerate() {
            if at % PAGES_PER_CHECK == 0 {
                self.check_space(RESERVE_BYTES)?;
            }
            earlier.retain(|it| it.covers(&node.low));
            let later = from.leaves[at + 1..].iter().map(|it| &it.node);
            let overlapping =
                earlier.iter().copied().chain(later.take_while(|it| node.covers(&it.low)));
            let newer: Vec<_> = overlapping.filter(|it| it.rank() > node.rank()).collect();
            earlier.push(node);
            let loaded = Node::load(self.file, &self.survey.pages, &self.holes, *page)?;
            is_damaged |= loaded.as_ref().is_none_or(|it| it.is_damaged);
            for (key, value) in loaded.unwrap_or_default().rows {
                if !newer.iter().any(|it| it.covers(&key)) {
                    is_damaged |= !insert(to, writer.as_mut(), &key, value)?;
                }
            }
        }
        writer.as_mut().map_or(Ok(()), LeafWriter::flush)?;
        Ok(is_damaged)
    }
}

/// Inserts a row, or returns false if it breaks the limits that every real row obeys.
fn insert(to: &Tree, writer: Option<&mut LeafWriter>, key: &[u8], value: Vec<u8>) -> Result<bool> {
    let Some(writer) = writer.filter(|_| key.first() == Some(&LEAF_PREFIX)) else {
        let fits = key.len() <= SLED_KEY_BYTES_MAX && value.len() <= SLED_VALUE_BYTES_MAX;
        return if fits { to.insert(key, &value).map(|()| true) } else { Ok(false) };
    };
    // The writer adds the padding again, for the leaves that have a value.
    if value.is_empty() {
        return Ok(true);
    }
    let Some(leaf) = leaf_of_value(key).filter(|_| value.len() <= LEAF_BYTES_MAX) else {
        return Ok(false);
    };
    if writer.position() != leaf {
        writer.flush()?;
        *writer = LeafWriter::new(to.clone(), leaf);
    }
    writer.push(value.into()).map(|()| true)
}
