//! Reads the rows of one keyspace from a backup, and imports and counts them.

use std::collections::HashSet;
use std::time::UNIX_EPOCH;

use futures::TryStreamExt as _;
use quorate_archive::{Archive, KeyspacePlan, ObjectRef, Row};
use quorate_client::api::{CrdtRow, ScanRow, WatchEvent};
use xxhash_rust::xxh3::xxh3_64;

use crate::coverage::is_crdt;
use crate::error::Result;
use crate::observer::Observer;
use crate::transfer::{Importer, RateLimit};

/// The most keys that a [`Tally`] remembers, in about 5 MiB.
const TALLY_KEYS_MAX: usize = 400_000;

/// The result of restoring one keyspace.
#[derive(Clone, Debug, Default)]
pub struct RestoredKeyspace {
    /// Its name in the cluster.
    pub name: String,
    /// Its name in the backup.
    pub source: String,
    /// The log time of its state.
    pub time: u64,
    /// The number of keys in its base.
    pub keys: u64,
    /// The number of changes that were applied to the base.
    pub changes: u64,
    /// The number of keys that had a lease at `time`.
    pub leased: u64,
    /// Some of those keys; none in a dry run.
    pub leased_examples: Vec<Vec<u8>>,
    /// The number of keys whose deadlines have passed since. Above 400,000 it is an upper bound.
    pub expired: u64,
    /// The size of the largest plain value, and its key.
    pub(super) largest: Option<(usize, Vec<u8>)>,
}

/// Replays keyspaces up to `time`.
pub(super) struct Replay<'a> {
    pub archive: &'a Archive,
    pub observer: &'a dyn Observer,
    pub rate: RateLimit,
    pub time: u64,
}

impl Replay<'_> {
    /// Replays one keyspace. Without an importer, it only checks and counts the rows.
    pub async fn run(
        &self,
        plan: &KeyspacePlan,
        name: &str,
        mut importer: Option<Importer>,
    ) -> Result<RestoredKeyspace> {
        let mut restored = match is_crdt(&plan.definition) {
            true => self.crdt_rows(plan, &mut importer).await?,
            false => self.rows(plan, &mut importer).await?,
        };
        if let Some(importer) = &mut importer {
            importer.flush().await?;
            restored.leased_examples =
                importer.leased().examples.into_iter().map(Vec::from).collect();
        }
        Ok(RestoredKeyspace {
            name: name.to_owned(),
            source: plan.definition.name.clone(),
            ..restored
        })
    }

    async fn rows(
        &self,
        plan: &KeyspacePlan,
        importer: &mut Option<Importer>,
    ) -> Result<RestoredKeyspace> {
        let (mut keys, mut changes, mut largest) = (0, 0, None);
        let (mut leased, mut expired) = (Tally::default(), Tally::default());
        for (objects, count) in [(&plan.base, &mut keys), (&plan.changes, &mut changes)] {
            let mut batches = self.archive.read::<Row>(objects);
            for object in objects {
                let mut rows = batches.try_next().await?.unwrap_or_default();
                rows.retain(|row| row.time <= self.time);
                *count += rows.len() as u64;
                let longest = rows.iter().max_by_key(|row| row.value.len());
                largest = largest.max(longest.map(|row| (row.value.len(), row.key.to_vec())));
                let now_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
                for row in &rows {
                    leased.set(&row.key, row.lease_id != 0);
                    expired.set(&row.key, (1..=now_ms).contains(&row.expires_at_ms));
                }
                if let Some(importer) = importer {
                    importer.changes(rows.into_iter().map(event).collect()).await?;
                }
                self.advance(object).await;
            }
        }
        let (time, leased, expired) = (self.time, leased.count(), expired.count());
        Ok(RestoredKeyspace { time, keys, changes, leased, expired, largest, ..Default::default() })
    }

    async fn crdt_rows(
        &self,
        plan: &KeyspacePlan,
        importer: &mut Option<Importer>,
    ) -> Result<RestoredKeyspace> {
        let (mut keys, mut last_key) = (0, None);
        let mut batches = self.archive.read::<CrdtRow>(&plan.base);
        for object in &plan.base {
            let rows = batches.try_next().await?.unwrap_or_default();
            for row in &rows {
                keys += u64::from(last_key.replace(row.key.clone()) != last_key);
            }
            if let Some(importer) = importer {
                importer.crdt_rows(rows).await?;
            }
            self.advance(object).await;
        }
        Ok(RestoredKeyspace { time: plan.copied_at, keys, ..Default::default() })
    }

    async fn advance(&self, object: &ObjectRef) {
        self.rate.acquire(object.size).await;
        self.observer.advance(object.count, object.size);
    }
}

fn event(Row { key, value, deleted, expires_at_ms, lease_id, .. }: Row) -> WatchEvent {
    let row = ScanRow { key, value, expires_at_ms, lease_id, ..Default::default() };
    WatchEvent { row: Some(row), deleted, ..Default::default() }
}

/// Counts the keys whose last state has some property.
#[derive(Default)]
struct Tally {
    hashes: HashSet<u64>,
    /// The keys that did not fit, and therefore count even if they change again.
    overflow: u64,
}

impl Tally {
    fn set(&mut self, key: &[u8], counts: bool) {
        if !self.hashes.is_empty() {
            self.hashes.remove(&xxh3_64(key));
        }
        if counts && self.hashes.len() < TALLY_KEYS_MAX {
            self.hashes.insert(xxh3_64(key));
        } else if counts {
            self.overflow += 1;
        }
    }

    fn count(&self) -> u64 {
        self.hashes.len() as u64 + self.overflow
    }
}
