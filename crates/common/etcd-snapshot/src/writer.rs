//! Writes a file from front to back, with memory for one page of each level of a tree.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use ring::digest::{Context, SHA256};

use crate::page::{
    self, ELEMENT_BYTES, Element, FIRST_PAGE, HEADER_BYTES, Meta, PAGE_BYTES, Target,
};
use crate::schema::{BUCKETS, COMPACTIONS, KEYS, LEASES, META, revision_key};

/// The children of a branch, which then fits in a page.
const CHILDREN: usize = 120;
/// bbolt cannot rebalance a branch with fewer.
const CHILDREN_MIN: usize = 2;

/// Writes the state at one revision, as if etcd had just compacted it.
pub struct Writer {
    revision: u64,
    leases: BTreeMap<u64, Vec<u8>>,
    expected: Meta,
    trees: Trees,
    /// The revision of the last key, and its position in that revision.
    last: (u64, u64),
    digest: Context,
}

impl Writer {
    /// Starts a file for keys that have these encoded `sizes`, in the order of their revisions.
    ///
    /// # Errors
    /// Those of `sizes`.
    pub fn new(
        revision: u64,
        leases: BTreeMap<u64, Vec<u8>>,
        sizes: impl Iterator<Item = io::Result<usize>>,
    ) -> io::Result<Self> {
        let mut trial = Trees::after(Vec::new());
        for size in sizes {
            trial.push(revision_key(0, 0), Target::Value(vec![0; size?].into()));
            trial.out.clear();
        }
        let expected = trial.finish_file(revision, &leases);
        let (trees, digest) = (Trees::after(expected.encode()), Context::new(&SHA256));
        Ok(Self { revision, leases, expected, trees, last: (0, 0), digest })
    }

    /// Returns the size of the file without its checksum.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.expected.pages * self.expected.page_bytes
    }

    /// Adds the next key, which was last modified at `revision`.
    pub fn push(&mut self, revision: u64, encoded: Vec<u8>) {
        self.last = (revision, if revision == self.last.0 { self.last.1 + 1 } else { 0 });
        self.trees.push(revision_key(revision, self.last.1), Target::Value(encoded.into()));
    }

    /// Returns the next bytes of the file, if there are any yet.
    pub fn take(&mut self) -> Vec<u8> {
        self.digest.update(&self.trees.out);
        std::mem::take(&mut self.trees.out)
    }

    /// Returns the rest of the file.
    ///
    /// # Errors
    /// The keys did not have the announced sizes.
    pub fn finish(mut self) -> io::Result<Vec<u8>> {
        if self.trees.finish_file(self.revision, &self.leases) != self.expected {
            return Err(io::Error::other("the keys have changed their sizes"));
        }
        let mut rest = self.take();
        rest.extend_from_slice(self.digest.finish().as_ref());
        Ok(rest)
    }
}

/// Builds one tree after another from sorted keys. A page follows its children.
struct Trees {
    out: Vec<u8>,
    next_page: u64,
    leaf: Vec<Element>,
    leaf_bytes: usize,
    /// The unwritten elements of each level above the leaves.
    branches: Vec<Vec<Element>>,
}

impl Trees {
    fn after(out: Vec<u8>) -> Self {
        let (leaf, branches) = Default::default();
        Self { out, next_page: FIRST_PAGE, leaf, leaf_bytes: HEADER_BYTES, branches }
    }

    fn push(&mut self, key: impl Into<Bytes>, target: Target) {
        let key = key.into();
        let bytes = ELEMENT_BYTES + key.len() + target.value().len();
        let fits = self.leaf_bytes + bytes <= self.leaf_bytes.next_multiple_of(PAGE_BYTES);
        if !fits && self.leaf.len() >= CHILDREN_MIN {
            self.write_leaf();
        }
        self.leaf.push((key, target));
        self.leaf_bytes += bytes;
    }

    fn write_leaf(&mut self) {
        let leaf = std::mem::take(&mut self.leaf);
        self.leaf_bytes = HEADER_BYTES;
        self.write(&leaf, 0);
    }

    /// Writes a page, and adds it to the branch of a level.
    fn write(&mut self, elements: &[Element], level: usize) {
        let (id, first) = (self.next_page, elements.first().map(|it| it.0.clone()));
        self.next_page += page::encode(id, elements, &mut self.out);
        self.branches.resize_with(self.branches.len().max(level + 1), Vec::new);
        self.branches[level].push((first.unwrap_or_default(), Target::Child(id)));
        if self.branches[level].len() == CHILDREN + CHILDREN_MIN {
            let full: Vec<Element> = self.branches[level].drain(..CHILDREN).collect();
            self.write(&full, level + 1);
        }
    }

    /// Ends the current tree, and returns its root.
    fn finish_tree(&mut self) -> u64 {
        self.write_leaf();
        let mut level = 0;
        loop {
            let children = std::mem::take(&mut self.branches[level]);
            if let [(_, Target::Child(root))] = children[..] {
                return root;
            }
            level += 1;
            self.write(&children, level);
        }
    }

    /// Ends the tree of keys, and writes all others.
    fn finish_file(&mut self, revision: u64, leases: &BTreeMap<u64, Vec<u8>>) -> Meta {
        let keys = self.finish_tree();
        let roots = BUCKETS.map(|bucket| {
            let mut put =
                |key: &[u8], value: Vec<u8>| self.push(key.to_vec(), Target::Value(value.into()));
            match bucket {
                KEYS => return keys,
                LEASES => leases.iter().for_each(|(id, it)| put(&id.to_be_bytes(), it.clone())),
                // etcd also continues from this revision, although no key may have it.
                META => {
                    COMPACTIONS.iter().for_each(|it| put(it.as_bytes(), revision_key(revision, 0)));
                }
                _ => {}
            }
            self.finish_tree()
        });
        for (bucket, root) in BUCKETS.into_iter().zip(roots) {
            self.push(bucket, Target::Bucket([root.to_le_bytes(), [0; 8]].concat().into()));
        }
        let root = self.finish_tree();
        Meta { page_bytes: PAGE_BYTES as u64, root, pages: self.next_page, transaction: 2 }
    }
}
