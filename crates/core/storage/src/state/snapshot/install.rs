//! Snapshot installation: fills a new tree, then switches to it by inserting the header.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use quorate_raft::{Membership, SnapshotMeta};

use super::{CHUNK_BYTES, FORMAT, Head, PART_BYTES, Part, Tail, bad, take_row};
use crate::codec;
use crate::error::{Result, StorageError};
use crate::keys::RowKey;
use crate::state::builder::{FIRST_CHECKPOINT, TreeBuilder};
use crate::state::digest::Digest;
use crate::state::generation::Generation;
use crate::state::header::{Extension, SNAPSHOT_FORMATS};
use crate::state::intent::header_key;
use crate::state::stored::StoredRows;
use crate::state::view::SharedShard;
use crate::state::{RowCounts, ShardHeader};

/// The bytes after which a paced install may pause.
const PACED_BYTES: usize = 32 << 10;

/// Writes a snapshot's chunks on any thread, while the shard keeps its current state. Dropping an
/// unfinished installer removes its tree.
pub struct Installer {
    shared: Arc<SharedShard>,
    meta: SnapshotMeta,
    generation: Arc<Generation>,
    stage: Stage,
    /// The sequence of the next chunk.
    sequence: u32,
    /// The received bytes of an incomplete row.
    stream: BytesMut,
    last_key: Option<RowKey>,
    counts: RowCounts,
    digest: Digest,
}

enum Stage {
    Head,
    Rows(Box<ShardHeader>, Box<TreeBuilder>),
    Ended(Box<ShardHeader>, Arc<StoredRows>),
    /// An error has occurred: the installer rejects further chunks.
    Failed,
    /// The header references the new tree.
    Committed,
}

/// A finished install: durable, and waiting to be
/// [adopted](crate::state::ShardStore::adopt).
#[derive(Debug)]
#[must_use = "readers see the old state until the store adopts the new one"]
pub struct Installed {
    pub(crate) stored: Arc<StoredRows>,
    pub(crate) header: Arc<ShardHeader>,
}

impl Installed {
    /// Returns the header of the installed state.
    #[must_use]
    pub fn header(&self) -> &ShardHeader {
        &self.header
    }
}

impl fmt::Debug for Installer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Installer")
            .field("group", &self.shared.group)
            .field("last", &self.meta.last)
            .field("sequence", &self.sequence)
            .finish_non_exhaustive()
    }
}

impl Installer {
    pub(crate) fn new(shared: Arc<SharedShard>, meta: SnapshotMeta) -> Result<Installer> {
        reject_older(&shared, &meta)?;
        let mut generations = shared.generations.lock();
        if generations.installing {
            return Err(StorageError::Invalid {
                what: format!("{}: another snapshot is being installed", shared.group),
            });
        }
        // A damaged tree of an earlier install may still exist.
        let number = generations.next.max(Generation::unused(&shared.database, shared.group));
        let tree = shared.database.tree(&Generation::tree_name(shared.group, number))?;
        generations.next = number + 1;
        generations.installing = true;
        drop(generations);
        Ok(Installer {
            generation: Arc::new(Generation::new(number, tree)),
            shared,
            meta,
            stage: Stage::Head,
            sequence: 0,
            stream: BytesMut::new(),
            last_key: None,
            counts: RowCounts::default(),
            digest: Digest::default(),
        })
    }

    /// Returns the metadata of the snapshot.
    #[must_use]
    pub fn meta(&self) -> &SnapshotMeta {
        &self.meta
    }

    /// Writes the next chunk, syncing whenever the limit on unsynced bytes requires it.
    ///
    /// # Errors
    /// [`StorageError::BadSnapshot`] for a chunk that is incomplete or out of order, or for another
    /// snapshot than the one announced; or a failed write. After any of them the installer cannot
    /// be used.
    pub fn write(&mut self, chunk: &[u8]) -> Result<()> {
        self.write_paced(chunk, |_| Duration::ZERO)
    }

    /// Like [`Installer::write`], but rate-limited: `pause` returns the delay for a number of
    /// bytes. Syncs during each pause, because many small syncs delay the log less than a few large
    /// ones.
    ///
    /// # Errors
    /// As [`Installer::write`].
    pub fn write_paced(&mut self, chunk: &[u8], pause: impl Fn(usize) -> Duration) -> Result<()> {
        let stage = std::mem::replace(&mut self.stage, Stage::Failed);
        self.stage = self.next(stage, chunk, pause)?;
        self.sequence += 1;
        Ok(())
    }

    fn next(
        &mut self,
        stage: Stage,
        chunk: &[u8],
        pause: impl Fn(usize) -> Duration,
    ) -> Result<Stage> {
        if chunk.len() > CHUNK_BYTES {
            return Err(bad(format!("has a chunk of {} bytes", chunk.len())));
        }
        let frame = codec::open_frame(chunk)
            .map_err(|error| bad(format!("has a chunk that {}", error.as_str())))?;
        let known: &[u8] = if matches!(stage, Stage::Head) { &SNAPSHOT_FORMATS } else { &[FORMAT] };
        if !known.contains(&frame.format) {
            return Err(bad(format!("has unknown format {}", frame.format)));
        }
        let (part, payload) =
            frame.body.split_at_checked(PART_BYTES).ok_or_else(|| bad("has an empty chunk"))?;
        let sequence = u32::from_le_bytes([part[1], part[2], part[3], part[4]]);
        if sequence != self.sequence {
            return Err(bad(format!("has chunk {sequence}, expected {}", self.sequence)));
        }
        match (stage, Part::from_u8(part[0])) {
            (Stage::Head, Some(Part::Head)) => {
                let builder = TreeBuilder::new(Arc::clone(&self.generation));
                Ok(Stage::Rows(Box::new(self.head(frame.format, payload)?), Box::new(builder)))
            }
            (Stage::Rows(header, mut builder), Some(Part::Rows)) => {
                for slice in payload.chunks(PACED_BYTES) {
                    self.rows(&mut builder, slice)?;
                    let (pause, begun) = (pause(slice.len()), Instant::now());
                    if !pause.is_zero() {
                        self.shared.database.sync()?;
                        std::thread::sleep(pause.saturating_sub(begun.elapsed()));
                    }
                }
                Ok(Stage::Rows(header, builder))
            }
            (Stage::Rows(mut header, builder), Some(Part::Tail)) => {
                self.tail(&header, payload)?;
                let stored = builder.finish()?;
                header.manifest = stored.manifest_leaf();
                // Rows must be durable before the header. Sync here, because the apply thread that
                // calls `finish` must not block for long.
                self.shared.database.sync()?;
                Ok(Stage::Ended(header, Arc::new(stored)))
            }
            _ => Err(bad(format!("has part {} out of place in chunk {sequence}", part[0]))),
        }
    }

    /// Checks that the snapshot is the announced one, and builds its header on this replica.
    fn head(&self, format: u8, payload: &[u8]) -> Result<ShardHeader> {
        let what = "the head of a snapshot";
        let (head, extension) = Extension::decode_after::<Head>(format, payload, what)
            .map_err(|error| bad(format!("has a head that cannot be read: {error}")))?;
        let state = head.state.applied_state(&extension);
        let applied = state.applied;
        let membership = Membership::decode(&head.state.membership)
            .map_err(|error| bad(format!("has a membership that cannot be read: {error}")))?;
        let SnapshotMeta { last, stamp, membership: announced } = &self.meta;
        let theirs = (head.group, applied, state.log_time, &membership);
        if theirs != (self.shared.group.0, *last, *stamp, announced) {
            return Err(bad(format!(
                "is of shard {} at {applied}, expected the announced one: \
                 {} at {last}, with its log time and membership",
                head.group, self.shared.group
            )));
        }
        Ok(ShardHeader {
            group: self.shared.group,
            replica: self.shared.view.load().header.replica,
            generation: self.generation.number,
            number: FIRST_CHECKPOINT,
            applied_state: state,
            membership,
            span: head.state.span(extension),
            shard_epoch: head.state.shard_epoch,
            log_valid_from: applied.index.next(),
            manifest: None,
        })
    }

    fn rows(&mut self, builder: &mut TreeBuilder, payload: &[u8]) -> Result<()> {
        self.stream.extend_from_slice(payload);
        while let Some((key, record)) = take_row(&mut self.stream)? {
            if self.last_key.as_ref().is_some_and(|last| *last >= key) {
                return Err(bad("has rows out of order"));
            }
            builder.set(&key, None, Some(&record))?;
            self.counts.add(&key, &record);
            self.digest.add(&key, &record);
            self.last_key = Some(key);
        }
        Ok(())
    }

    fn tail(&self, header: &ShardHeader, payload: &[u8]) -> Result<()> {
        let tail: Tail = codec::decode_body(payload, "the tail of a snapshot")
            .map_err(|error| bad(format!("has a tail that cannot be read: {error}")))?;
        if !self.stream.is_empty() {
            return Err(bad("ends within a row"));
        }
        let here = Tail { rows: self.counts.rows, digest: self.digest.sum() };
        let applied_state = &header.applied_state;
        if tail != here
            || applied_state.counts != self.counts
            || applied_state.digest != here.digest
        {
            return Err(bad(format!(
                "has {} rows with digest {:032x}, expected {} with {:032x}",
                here.rows, here.digest, applied_state.counts.rows, applied_state.digest
            )));
        }
        Ok(())
    }

    /// Commits the snapshot by inserting its header. Readers see the old state until the store
    /// adopts the new one. The rows are already durable, so this is fast enough for the apply
    /// thread.
    ///
    /// # Errors
    /// [`StorageError::BadSnapshot`] if the last chunk has not been written,
    /// [`StorageError::Invalid`] if the state has passed the snapshot meanwhile, or a failed write.
    pub fn finish(mut self) -> Result<Installed> {
        let Stage::Ended(header, stored) = std::mem::replace(&mut self.stage, Stage::Failed) else {
            return Err(bad("ended before its last chunk"));
        };
        let header = Arc::new(*header);
        let mut generations = self.shared.generations.lock();
        reject_older(&self.shared, &self.meta)?;
        let key = header_key(self.shared.group);
        self.shared.headers.insert(&key, &header.encode()?)?;
        // From the insert on, the tree must not be dropped, even after a failure.
        self.stage = Stage::Committed;
        self.shared.database.sync()?;
        generations.durable = header.generation;
        drop(generations);
        Ok(Installed { stored, header })
    }
}

/// Rejects a snapshot behind the applied state: it would undo acknowledged entries.
fn reject_older(shared: &SharedShard, meta: &SnapshotMeta) -> Result<()> {
    let applied = shared.applied.load(Ordering::Acquire);
    if meta.last.index.0 < applied {
        return Err(StorageError::Invalid {
            what: format!(
                "{}: a snapshot at {} is behind the state at {applied}",
                shared.group, meta.last
            ),
        });
    }
    Ok(())
}

impl Drop for Installer {
    fn drop(&mut self) {
        self.shared.generations.lock().installing = false;
        if !matches!(self.stage, Stage::Committed) {
            let name = Generation::tree_name(self.shared.group, self.generation.number);
            // A failure has already poisoned the database, and the next open removes the tree.
            if let Err(error) = self.shared.database.discard_tree(&name) {
                let shard = self.shared.group.0;
                tracing::warn!(shard, %error, "snapshot: the unfinished install was not removed");
            }
        }
    }
}
