//! Returns keys to an earlier state, with conditional writes to a keyspace that is in use.
//!
//! [`Revert::prepare`] compares the *target* cut with the *start* cut. It stores all differences
//! before [`Revert::apply`] writes one, because writes can push both cuts out of the history.

use std::cell::OnceCell;
use std::collections::HashSet;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use quorate_archive::ReaderMarker;
use quorate_client::GAP_LEVEL;
use quorate_client::api::{MapKeyspace, Partitioner};
use xxhash_rust::xxh3::xxh3_128;

use self::cuts::Cuts;
pub use self::difference::{Action, Counts, Difference, Differences};
pub use self::options::{RevertOptions, Target};
use self::rows::{Rows, join};
pub use self::write::Outcome;
use crate::coverage::is_crdt;
use crate::error::{Error, Result};
use crate::observer::Observer;
use crate::restore::while_marked;
use crate::transfer::{Cluster, KeyRange, Source};

mod backup;
mod cuts;
mod difference;
mod holds;
mod options;
mod rows;
mod target;
mod write;

/// The number of concurrent writes.
const WRITES_MAX: usize = 64;

/// A revert that knows what it will write.
pub struct Revert {
    /// The target cut.
    pub target: u64,
    /// The start cut; `None` if the keyspace records no changes.
    pub start: Option<u64>,
    /// How the two differ.
    pub differences: Differences,
    source: Source,
    range: KeyRange,
}

impl Revert {
    /// Fixes the cuts and finds the differences, without changing a key.
    ///
    /// # Errors
    /// A cut cannot be read, the keyspace cannot be reverted, or `stop` completes.
    pub async fn prepare(
        cluster: &Cluster,
        options: &RevertOptions,
        observer: &dyn Observer,
        stop: impl Future<Output = ()>,
    ) -> Result<Revert> {
        let marker = OnceCell::new();
        let result = tokio::select! {
            result = Box::pin(Self::read(cluster, options, observer, &marker)) => result,
            () = stop => Err(Error::Interrupted),
        };
        if let Some(marker) = marker.get() {
            marker.remove().await;
        }
        result
    }

    async fn read(
        cluster: &Cluster,
        options: &RevertOptions,
        observer: &dyn Observer,
        marker: &OnceCell<ReaderMarker>,
    ) -> Result<Revert> {
        let (keyspace, map) = (cluster.keyspace(&options.keyspace).await?, cluster.map().await?);
        if is_crdt(&keyspace) {
            return Err(unsupported(&keyspace, "a CRDT keyspace has no cuts"));
        }
        let source = Source::new(cluster.clone(), map.history, vec![keyspace.clone()]);
        let (cuts, range) = (Cuts::new(&source, observer), options.range.clone());
        let compare = async |start, target: Rows<'_>| {
            observer.begin(None);
            let pairs = join(rows::scan(&source, &range, start), target);
            cuts.keep_during(Differences::collect(pairs, observer)).await
        };
        let (target, start, differences) = match &options.target {
            Target::History(time) => {
                let start = cuts.fix(options).await?;
                (*time, start, compare(start, rows::scan(&source, &range, Some(*time))).await?)
            }
            Target::Backup { archive, at, chain } => {
                let plan =
                    backup::plan(archive, *at, chain.clone(), &keyspace, &map.cluster_id).await?;
                for omitted in &plan.omitted {
                    observer.notice(&format!("left out: {} ({})", omitted.name, omitted.reason));
                }
                let start = cuts.fix(options).await?;
                let marker = marker.get_or_init(|| ReaderMarker::new(archive, &plan.chain));
                let work = Box::pin(compare(start, backup::rows(archive, &plan, &range)));
                (plan.time, start, while_marked(marker, observer, work).await?)
            }
        };
        let Counts { create, update, bytes, .. } = differences.counts;
        if keyspace.partitioner() == Partitioner::RoundRobin && create + update > 0 {
            return Err(unsupported(&keyspace, "an appended key cannot be written again"));
        }
        // Its hold exceeds the default limit.
        let is_unlimited = keyspace.settings().retention_bytes == 0
            && source
                .cluster
                .client()
                .known_map()
                .is_some_and(|it| it.cluster_version >= GAP_LEVEL);
        if start.is_some() && !is_unlimited && bytes > keyspace.settings().history_bytes_max() {
            observer.notice(&format!(
                "the revert changes {bytes} bytes, and a shard keeps {} (--retention-bytes), so \
                 repeating or undoing it may need a backup",
                keyspace.settings().history_bytes_max()
            ));
        }
        Ok(Revert { target, start, differences, source: source.clone(), range })
    }

    /// Writes the differences, and reports the outcome for each key. Returns a cut after the last
    /// write, if one can be taken.
    ///
    /// # Errors
    /// The cluster refuses writes or stays unavailable. Some keys may have been reverted.
    pub async fn apply(
        &mut self,
        observer: &dyn Observer,
        report: &mut dyn FnMut(&Bytes, Outcome),
    ) -> Result<Option<u64>> {
        let cuts = Cuts::new(&self.source, observer);
        let deleted = &self.deleted_since_start(&cuts).await?;
        let cluster = &self.source.cluster;
        let client = &cluster.client().keyspace(&self.source.keyspaces[0].name);
        observer.begin(Some(self.differences.counts.bytes));
        let writes = stream::iter(self.differences.read()).map(|difference| async move {
            let difference = difference?;
            let has_changed = deleted.contains(&xxh3_128(&difference.current.key));
            let outcome = write::revert(cluster, client, &difference, has_changed).await?;
            Ok::<_, Error>((difference, outcome))
        });
        let mut writes = writes.buffer_unordered(WRITES_MAX);
        let work = async {
            while let Some((difference, outcome)) = writes.try_next().await? {
                observer.advance(1, difference.bytes());
                report(&difference.current.key, outcome);
            }
            Ok(())
        };
        cuts.keep_during(work).await?;
        Ok(cuts.fresh().await.ok())
    }

    /// Returns the hashes of the keys that were deleted after the start cut. A condition cannot
    /// tell them from keys that have been absent throughout.
    async fn deleted_since_start(&self, cuts: &Cuts<'_>) -> Result<HashSet<u128>> {
        let mut deleted = HashSet::new();
        // The confirmation may have taken any time.
        self.source.confirm().await?;
        if let Some(start) = self.start.filter(|_| self.differences.counts.create > 0) {
            let mut window = self.source.window(start, cuts.fresh().await?).within(&self.range);
            while let Some((_, events)) = window.next().await? {
                let rows = events.iter().filter(|it| it.deleted).flat_map(|it| &it.row);
                deleted.extend(rows.map(|row| xxh3_128(&row.key)));
            }
        }
        Ok(deleted)
    }
}

fn unsupported(keyspace: &MapKeyspace, reason: &str) -> Error {
    Error::Refused(format!(
        "cannot revert {}: {reason}; restore a copy with kvctl backup restore --as",
        keyspace.name
    ))
}
