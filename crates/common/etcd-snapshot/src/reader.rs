//! Reads a file that may be damaged, with memory for one page of each level of a tree.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::vec;

use bytes::Bytes;
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};

use crate::page::{self, Element, HEADER_BYTES, META_BYTES, Meta, Target};
use crate::schema::{self, parse_revision};

/// Far above what etcd writes, even with a raised limit on requests.
const NODE_BYTES_MAX: u64 = 256 << 20;
const DEPTH_MAX: usize = 32;
const HASHED_BYTES: u64 = 1 << 20;

/// A snapshot file. Its methods fail with [`ErrorKind::InvalidData`] if it is damaged.
pub struct Reader {
    file: File,
    size: u64,
    meta: Meta,
}

/// A put or a deletion of one key.
#[derive(Debug, PartialEq, Eq)]
pub struct Change {
    /// Its revision.
    pub revision: u64,
    /// Whether it deletes the key.
    pub is_deletion: bool,
    /// The encoded `KeyValue`.
    pub encoded: Bytes,
}

fn invalid(message: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, message.into())
}

fn damaged(what: &str) -> io::Error {
    invalid(format!("the snapshot is damaged: {what}"))
}

impl Reader {
    /// Reads the start of a file.
    ///
    /// # Errors
    /// It is no bbolt database, or is incomplete.
    pub fn open(file: File) -> io::Result<Self> {
        let (size, mut start) = (file.metadata()?.len(), [0; META_BYTES]);
        file.read_exact_at(&mut start[..size.min(META_BYTES as u64) as usize], 0)?;
        let first = Meta::decode(&start).ok_or_else(|| {
            invalid(match start {
                _ if size == 0 => "the file is empty",
                [0x1f, 0x8b, ..] | [b'P', b'K', ..] | [0x28, 0xb5, ..] | [0xfd, b'7', ..] => {
                    "the file is compressed; decompress it first"
                }
                _ => "this is not a file of `etcdctl snapshot save`, or its start is damaged",
            })
        })?;
        let second = file.read_exact_at(&mut start, first.page_bytes).ok();
        let second = second.and_then(|()| Meta::decode(&start));
        let meta = second.filter(|it| it.transaction > first.transaction).unwrap_or(first);
        let expected = meta.pages.saturating_mul(meta.page_bytes);
        if size < expected {
            return Err(invalid(format!(
                "the snapshot is incomplete: it has {size} of {expected} bytes"
            )));
        }
        Ok(Self { file, size, meta })
    }

    /// Returns the size of the file.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Checks the file's SHA-256, and calls `progress` with the size of each part that it reads.
    /// Returns `false` if there is none, as in a copy from etcd's data directory.
    ///
    /// # Errors
    /// The checksum is wrong.
    pub fn verify(&self, mut progress: impl FnMut(u64)) -> io::Result<bool> {
        let mut expected = [0; SHA256_OUTPUT_LEN];
        match (self.size % self.meta.page_bytes) as usize {
            0 => return Ok(false),
            SHA256_OUTPUT_LEN => {}
            _ => {
                return Err(damaged("bytes were added to it or removed, as by a transfer as text"));
            }
        }
        let (end, mut digest) = (self.size - expected.len() as u64, Context::new(&SHA256));
        for start in (0..end).step_by(HASHED_BYTES as usize) {
            let part = self.read(start, HASHED_BYTES.min(end - start))?;
            digest.update(&part);
            progress(part.len() as u64);
        }
        self.file.read_exact_at(&mut expected, end)?;
        let is_intact = digest.finish().as_ref() == expected;
        if is_intact { Ok(true) } else { Err(damaged("its SHA-256 checksum is wrong")) }
    }

    /// Returns the revision of the last compaction, which can be above that of every change.
    ///
    /// # Errors
    /// The file is damaged, or of an unknown version of etcd.
    pub fn compact_revision(&self) -> io::Result<u64> {
        let mut compacted = 0;
        for entry in self.bucket(schema::META)? {
            let (key, value) = entry?;
            let is_known = |version: &&str| value.starts_with(version.as_bytes());
            if schema::COMPACTIONS.iter().any(|name| key == name) {
                compacted = compacted.max(revision_in(&value)?.0);
            } else if key == schema::STORAGE_VERSION
                && !value.is_empty()
                && !schema::KNOWN_VERSIONS.iter().any(is_known)
            {
                let version = value[..value.len().min(16)].escape_ascii();
                return Err(invalid(format!(
                    "the snapshot is of etcd {version}; the newest known version is 3.7"
                )));
            }
        }
        Ok(compacted)
    }

    /// Returns the changes that etcd has kept, oldest first. The last one of a key is its state.
    ///
    /// # Errors
    /// The file is damaged.
    pub fn changes(&self) -> io::Result<impl Iterator<Item = io::Result<Change>>> {
        Ok(self.bucket(schema::KEYS)?.map(|entry| {
            let (key, encoded) = entry?;
            let (revision, is_deletion) = revision_in(&key)?;
            Ok(Change { revision, is_deletion, encoded })
        }))
    }

    /// Returns the encoded leases.
    ///
    /// # Errors
    /// The file is damaged.
    pub fn leases(&self) -> io::Result<impl Iterator<Item = io::Result<Bytes>>> {
        Ok(self.bucket(schema::LEASES)?.map(|entry| Ok(entry?.1)))
    }

    /// Returns the names of the users and of the roles.
    ///
    /// # Errors
    /// The file is damaged.
    pub fn users_and_roles(&self) -> io::Result<(Vec<String>, Vec<String>)> {
        let names = |bucket| -> io::Result<Vec<String>> {
            self.bucket(bucket)?
                .map(|it| Ok(String::from_utf8_lossy(&it?.0).into_owned()))
                .collect()
        };
        Ok((names(schema::USERS)?, names(schema::ROLES)?))
    }

    fn read(&self, start: u64, length: u64) -> io::Result<Bytes> {
        let mut bytes = vec![0; length as usize];
        self.file.read_exact_at(&mut bytes, start).map(|()| bytes.into())
    }

    fn bucket(&self, name: &str) -> io::Result<Entries<'_>> {
        let below = |page| vec![(Bytes::new(), Target::Child(page))];
        let entries = |root: Vec<Element>| Entries {
            reader: self,
            path: vec![root.into_iter()],
            last: None,
            pages_left: self.meta.pages,
        };
        let mut buckets = entries(below(self.meta.root));
        let found = buckets.find(|it| it.as_ref().map_or(true, |it| it.0 == name));
        let missing = || invalid(format!("this database is not etcd's: it has no bucket {name}"));
        let (_, header) = found.ok_or_else(missing)??;
        let root = header.first_chunk().filter(|_| header.len() >= 16).and_then(|page| {
            match u64::from_le_bytes(*page) {
                0 => page::decode(&header.slice(16..)),
                page => Some(below(page)),
            }
        });
        root.map(entries).ok_or_else(|| damaged(&format!("the bucket {name} is malformed")))
    }
}

fn revision_in(key: &[u8]) -> io::Result<(u64, bool)> {
    parse_revision(key).ok_or_else(|| damaged("a revision is malformed"))
}

/// The keys and values of a tree, in order. They end at their first error.
struct Entries<'r> {
    reader: &'r Reader,
    /// The unvisited elements of each page from the root down.
    path: Vec<vec::IntoIter<Element>>,
    last: Option<Bytes>,
    /// Bounds the work if pages refer to each other.
    pages_left: u64,
}

impl Entries<'_> {
    fn descend(&mut self, id: u64) -> io::Result<()> {
        let (Meta { page_bytes, pages, .. }, mut header) = (self.reader.meta, [0; HEADER_BYTES]);
        let malformed = || damaged(&format!("page {id} is malformed"));
        if id >= pages || self.path.len() == DEPTH_MAX {
            return Err(malformed());
        }
        self.reader.file.read_exact_at(&mut header, id * page_bytes)?;
        let (found, covered) = page::extent(&header);
        if found != id || covered > self.pages_left.min(pages - id).min(NODE_BYTES_MAX / page_bytes)
        {
            return Err(malformed());
        }
        self.pages_left -= covered;
        let page = self.reader.read(id * page_bytes, covered * page_bytes)?;
        self.path.push(page::decode(&page).ok_or_else(malformed)?.into_iter());
        Ok(())
    }

    fn advance(&mut self) -> io::Result<Option<(Bytes, Bytes)>> {
        while let Some(page) = self.path.last_mut() {
            match page.next() {
                None => _ = self.path.pop(),
                Some((_, Target::Child(id))) => self.descend(id)?,
                Some((key, Target::Value(value) | Target::Bucket(value))) => {
                    if self.last.replace(key.clone()).is_some_and(|last| last >= key) {
                        return Err(damaged("its keys are out of order"));
                    }
                    return Ok(Some((key, value)));
                }
            }
        }
        Ok(None)
    }
}

impl Iterator for Entries<'_> {
    type Item = io::Result<(Bytes, Bytes)>;

    fn next(&mut self) -> Option<Self::Item> {
        self.advance().inspect_err(|_| self.path.clear()).transpose()
    }
}
