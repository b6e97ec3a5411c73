//! Finds the leaves of each tree, through both index pages and sibling pointers.
//!
//! A page does not name its tree, and a page that no tree reaches is garbage. A pointer is followed
//! only if its target has the expected lowest key, because an outdated one may lead to a page that
//! has been reused.

use std::collections::{BTreeMap, BinaryHeap};

use super::file::SledFile;
use super::page::{self, DEFAULT_LEAF, Node, Roots};
use super::survey::Survey;
use crate::database::leaves::LEAF_PREFIX;
use crate::error::Result;

/// sled's name for its default tree.
const DEFAULT_TREE: &[u8] = b"__sled__default";

/// A leaf without its rows.
pub(super) struct Leaf {
    pub(super) page: u64,
    pub(super) node: Node,
    /// An estimate of the space that writing its rows takes.
    pub(super) copy_bytes: u64,
}

pub(super) struct FoundTree {
    pub(super) name: Vec<u8>,
    /// In the order of their lowest keys.
    pub(super) leaves: Vec<Leaf>,
    /// Whether a leaf is missing or damaged.
    pub(super) is_damaged: bool,
}

impl FoundTree {
    /// Returns whether this is the tree `sSHARD/GENERATION` of a shard's rows.
    pub(super) fn is_of_shard(&self) -> bool {
        matches!(self.name[..], [b's', b'0'..=b'9', ..])
    }

    /// Returns whether this is a tree whose content is never read.
    fn is_scratch(&self) -> bool {
        self.name.starts_with(b"collect")
    }
}

/// All trees but the default one, whose keys describe the old file.
pub(super) struct Forest {
    pub(super) trees: Vec<FoundTree>,
    is_list_damaged: bool,
}

impl Forest {
    /// Reads every page. Returns `None` if no list of trees is readable.
    pub(super) fn of(file: &SledFile, survey: &Survey) -> Result<Option<Self>> {
        let Some((roots, is_list_damaged)) = page::roots(file, &survey.pages)? else {
            return Ok(None);
        };
        let (holes, mut pages) = (survey.holes_in_use(), BTreeMap::new());
        for (&page, _) in survey.pages.range(DEFAULT_LEAF + 1..) {
            if let Some(mut node) = Node::load(file, &survey.pages, &holes, page)? {
                let copy_bytes = copy_bytes(&std::mem::take(&mut node.rows));
                pages.insert(page, Leaf { page, node, copy_bytes });
            }
        }
        let roots: Roots = roots.into_iter().filter(|(name, _)| name != DEFAULT_TREE).collect();
        let owners = Walk::owners(&pages, &roots);
        let tree = |(name, _)| FoundTree { name, leaves: Vec::new(), is_damaged: false };
        let mut trees: Vec<_> = roots.into_iter().map(tree).collect();
        for leaf in pages.into_values().filter(|it| !it.node.is_index()) {
            if let Some(owner) = owners.get(&leaf.page) {
                trees[*owner].leaves.push(leaf);
            }
        }
        for tree in &mut trees {
            tree.leaves.sort_by(|a, b| a.node.low.cmp(&b.node.low));
            tree.is_damaged = !is_whole(&tree.leaves);
        }
        Ok(Some(Self { trees, is_list_damaged }))
    }

    /// Returns whether the damage may concern more than the rows of shards.
    pub(super) fn has_shared_damage(&self) -> bool {
        let is_shared = |tree: &FoundTree| !tree.is_of_shard() && !tree.is_scratch();
        self.is_list_damaged || self.trees.iter().any(|tree| tree.is_damaged && is_shared(tree))
    }

    pub(super) fn has_shard_damage(&self) -> bool {
        self.trees.iter().any(|tree| tree.is_damaged && tree.is_of_shard())
    }
}

/// The value of a [leaf](crate::database::leaves) is written once, and its index page is rewritten.
/// Other rows are copied again when their page is consolidated or split.
fn copy_bytes(rows: &BTreeMap<Vec<u8>, Vec<u8>>) -> u64 {
    let sizes = rows.iter().map(|(key, value)| match key.first() {
        Some(&LEAF_PREFIX) if value.is_empty() => 0,
        Some(&LEAF_PREFIX) => value.len() * 5 / 4 + (4 << 10),
        _ => (key.len() + value.len() + 100) * 4,
    });
    sizes.sum::<usize>() as u64
}

/// Returns whether sorted leaves are undamaged and cover all keys. Damage to the index pages above
/// them has then cost nothing.
fn is_whole(leaves: &[Leaf]) -> bool {
    let mut covered: Option<&[u8]> = Some(&[]);
    for Leaf { node, .. } in leaves {
        if node.is_damaged || covered.is_some_and(|end| node.low[..] > *end) {
            return false;
        }
        covered = covered.filter(|_| !node.high.is_empty()).map(|end| end.max(&node.high[..]));
    }
    covered.is_none()
}

/// A pointer to follow. If two trees point to a page, the greater pointer wins: index pages are
/// claimed before leaves, and newer pointers before older ones.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Pointer {
    is_to_index: bool,
    position: u64,
    page: u64,
    tree: usize,
}

struct Walk<'a> {
    pages: &'a BTreeMap<u64, Leaf>,
    owners: BTreeMap<u64, usize>,
}

impl<'a> Walk<'a> {
    /// Returns the tree of each reachable page, as an index into `roots`.
    fn owners(pages: &'a BTreeMap<u64, Leaf>, roots: &Roots) -> BTreeMap<u64, usize> {
        let mut walk = Self { pages, owners: BTreeMap::new() };
        walk.claim(roots.iter().map(|(_, root)| *root).enumerate());
        let first_leaves = walk.stray_first_leaves(roots);
        walk.claim(first_leaves);
        walk.owners
    }

    fn node(&self, page: u64, low: &[u8]) -> Option<&'a Node> {
        self.pages.get(&page).map(|it| &it.node).filter(|node| node.low == low)
    }

    /// Gives trees all the pages that can be reached from some of their leftmost pages.
    fn claim(&mut self, starts: impl IntoIterator<Item = (usize, u64)>) {
        let mut pointers = BinaryHeap::new();
        for (tree, page) in starts {
            pointers.extend(self.pointer(tree, u64::MAX, &[], page));
        }
        while let Some(Pointer { page, tree, .. }) = pointers.pop() {
            if self.owners.contains_key(&page) {
                continue;
            }
            self.owners.insert(page, tree);
            let node = &self.pages[&page].node;
            pointers.extend(self.pointer(tree, node.position, &node.high, node.next));
            for (low, child) in &node.children {
                pointers.extend(self.pointer(tree, node.position, low, *child));
            }
        }
    }

    fn pointer(&self, tree: usize, position: u64, low: &[u8], page: u64) -> Option<Pointer> {
        Some(Pointer { is_to_index: self.node(page, low)?.is_index(), position, page, tree })
    }

    /// Finds the trees of first leaves whose index page is lost. No sibling points to those.
    fn stray_first_leaves(&self, roots: &Roots) -> Vec<(usize, u64)> {
        // Whether each tree has any leaf, and its first one.
        let mut has = vec![(false, false); roots.len()];
        let mut strays = Vec::new();
        for Leaf { page, node, copy_bytes } in self.pages.values().filter(|it| !it.node.is_index())
        {
            match self.owners.get(page) {
                Some(&tree) => has[tree] = (true, has[tree].1 || node.low.is_empty()),
                // A crash while a tree is created leaves an empty one behind.
                None if node.low.is_empty() && (*copy_bytes > 0 || node.next != 0) => {
                    strays.push(*page);
                }
                None => {}
            }
        }
        let mut empty: Vec<_> = (0..roots.len()).filter(|tree| !has[*tree].0).collect();
        let mut found = Vec::new();
        strays.retain(|&page| {
            // sled allocates the first leaf of a tree and its first root together.
            let by_root = || {
                let mut near = empty.iter().copied().filter(|it| roots[*it].1.abs_diff(page) == 1);
                near.next().filter(|_| near.next().is_none())
            };
            let tree = self.owner_to_the_right(page).filter(|it| !has[*it].1).or_else(by_root);
            found.extend(tree.map(|tree| (tree, page)));
            empty.retain(|it| Some(*it) != tree);
            tree.is_none() && self.pages[&page].node.has_base()
        });
        if let ([tree], [page]) = (&empty[..], &strays[..])
            && !self.owners.contains_key(&roots[*tree].1)
        {
            found.push((*tree, *page));
        }
        found
    }

    /// Returns the tree of the first right sibling that has one.
    fn owner_to_the_right(&self, page: u64) -> Option<usize> {
        let mut node = &self.pages[&page].node;
        while node.high > node.low {
            let next = node.next;
            node = self.node(next, &node.high)?;
            if let Some(tree) = self.owners.get(&next) {
                return Some(*tree);
            }
        }
        None
    }
}
