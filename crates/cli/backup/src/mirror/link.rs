//! The progress of one keyspace.

use std::collections::BTreeSet;
use std::mem;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_client::api::{MapKeyspace, WatchEvent};

use crate::mirror::config::{EventKind, Mirror};
use crate::mirror::copy::{Chunk, Writes};
use crate::mirror::site::Target;
use crate::transfer::{Importer, Result};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// A source keyspace and the standby keyspace that this process owns.
pub(crate) struct Link {
    pub source: MapKeyspace,
    pub target: Target,
    pub importer: Importer,
    /// The source's changes up to this time have been applied.
    pub position: u64,
    pub phase: Phase,
    /// Whether keys keep their leases, create revisions and etcd versions.
    pub with_attributes: bool,
    /// Whether they will from the next copy on.
    allows_attributes: bool,
    /// The rows to import in this step.
    pending: Writes,
    leased: Leased,
}

pub(crate) enum Phase {
    /// The keys up to `after` have been copied. An earlier checkpoint stays valid meanwhile, for as
    /// long as the standby's history reaches it.
    Copying { after: Bytes, keys: u64, reported: Instant },
    /// The standby may have rows as new as this time, which the position must reach.
    Settling(u64),
    /// Every step ends with a checkpoint.
    Following,
}

/// The omitted keys, which are reported once.
#[derive(Default)]
struct Leased {
    count: usize,
    example: Option<Bytes>,
    is_reported: bool,
}

impl Link {
    /// Creates a link that continues at the target's checkpoint.
    pub fn new(
        source: MapKeyspace,
        target: Target,
        importer: Importer,
        allows_attributes: bool,
    ) -> Link {
        let with_attributes = allows_attributes && target.checkpoint.has_attributes;
        let position = target.checkpoint.source_time;
        let (phase, pending, leased) =
            (Phase::Settling(position), Writes::default(), Leased::default());
        Link {
            source,
            target,
            importer,
            position,
            phase,
            with_attributes,
            allows_attributes,
            pending,
            leased,
        }
    }

    /// Starts a copy, and follows the changes after the source's cut at `time`.
    pub fn start_copy(&mut self, mirror: &Mirror<'_>, time: u64, message: &str) {
        mirror.emit(EventKind::Copying, Some(&self.source.name), message);
        (self.position, self.leased) = (time, Leased::default());
        self.with_attributes = self.allows_attributes;
        self.phase = Phase::Copying { after: Bytes::new(), keys: 0, reported: Instant::now() };
    }

    /// Returns whether the standby equals the source at `position`.
    pub fn is_consistent(&self) -> bool {
        match self.phase {
            Phase::Copying { .. } => false,
            Phase::Settling(time) => time <= self.position,
            Phase::Following => true,
        }
    }

    /// Queues a chunk that was read before the cut at `time`.
    pub fn add_chunk(&mut self, mirror: &Mirror<'_>, chunk: Chunk, time: u64) {
        self.pending = chunk.writes;
        self.count_leased(chunk.leased);
        match (&mut self.phase, chunk.end) {
            (Phase::Copying { after, keys, reported }, Some(end)) => {
                (*after, *keys) = (end, *keys + chunk.keys);
                if reported.elapsed() >= PROGRESS_INTERVAL {
                    *reported = Instant::now();
                    let message = format!("copying, {keys} keys so far");
                    mirror.emit(EventKind::Copying, Some(&self.source.name), &message);
                }
            }
            _ => self.phase = Phase::Settling(time),
        }
    }

    /// Queues the changes up to `end`, after any chunk.
    pub fn add_changes(&mut self, events: Vec<WatchEvent>, end: u64) {
        let mut leased = BTreeSet::new();
        for WatchEvent { row, deleted, .. } in events {
            let Some(row) = row else { continue };
            if row.lease_id != 0 && !self.with_attributes {
                leased.insert(row.key.clone());
            }
            if deleted {
                self.pending.delete(row.key);
            } else {
                self.pending.put(row, self.with_attributes);
            }
        }
        self.count_leased(leased);
        self.position = end;
    }

    /// Imports what is queued, and returns whether there was anything.
    pub async fn flush(&mut self) -> Result<bool> {
        let rows = mem::take(&mut self.pending).into_rows();
        if rows.is_empty() {
            return Ok(false);
        }
        self.importer.write(rows).await?;
        self.importer.flush().await?;
        Ok(true)
    }

    /// Reports what is new after a checkpoint has been stored.
    pub fn checkpointed(&mut self, mirror: &Mirror<'_>) {
        let (name, leased) = (Some(self.source.name.as_str()), &mut self.leased);
        if let Some(key) = leased.example.as_ref().filter(|_| !leased.is_reported) {
            let (count, key) = (leased.count, key.escape_ascii());
            let message = format!("omitting keys with a lease: {count} so far, such as \"{key}\"");
            mirror.emit(EventKind::Omitted, name, &message);
            leased.is_reported = true;
        }
        if !matches!(mem::replace(&mut self.phase, Phase::Following), Phase::Following) {
            mirror.emit(EventKind::Following, name, "following the source");
        }
    }

    fn count_leased(&mut self, keys: impl IntoIterator<Item = Bytes>) {
        for key in keys {
            self.leased.count += 1;
            self.leased.example.get_or_insert_with(|| Bytes::copy_from_slice(&key));
        }
    }
}
