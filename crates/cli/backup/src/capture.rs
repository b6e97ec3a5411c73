//! Takes one backup: copies what a chain lacks up to a new cut, and commits a manifest.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use futures::TryStreamExt as _;
use quorate_archive::{Commit, Keyspace, Manifest, Row, Selection, Writer};
use quorate_client::api::{
    AuthExport, CutKeyspacesResponse as Cut, ExportCrdtRequest, MapKeyspace, ScanRow, WatchEvent,
};
use quorate_util::time_slice::TimeSlice;
use tokio::time::timeout;

use crate::coverage::{Coverage, inexact_copy, is_crdt, omission};
use crate::error::{Error, Result};
use crate::gap::{CAUSES, Gaps, Predecessor, has_survivor};
use crate::hold::Hold;
use crate::observer::Observer;
use crate::standby::{checkpoint_time, standbys};
use crate::transfer::{Cluster, Error as TransferError, Item, RateLimit, Source};
use crate::users::{Exporter, USERS};

/// How long to try for a strict cut, whose every attempt delays writers.
const STRICT_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a node may take for the next rows of a CRDT shard.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(60);

const EXPORT_ATTEMPTS: u32 = 5;

/// The bytes that a shard stores with each value.
const RECORD_HEADER_BYTES: usize = 26;

/// A complete backup.
#[derive(Clone, Debug)]
pub struct Backup {
    /// Its manifest, which is durable.
    pub manifest: Manifest,
    /// The number of keys that it copied.
    pub keys: u64,
    /// The number of changes that it stored.
    pub changes: u64,
    /// How long it took.
    pub took: Duration,
    /// Why it is a full backup, if an increment was wanted.
    pub full_because: Option<String>,
    /// The name of the hold for the next increment, if one remains.
    pub hold: Option<String>,
    /// Whether the store accepted the chain's entry in the catalog.
    pub in_catalog: bool,
    /// Whether it is a routine increment of a continuous backup, which reports no progress.
    pub periodic: bool,
}

/// What all backups of a run share.
pub(crate) struct Job<'a> {
    pub cluster: &'a Cluster,
    pub observer: &'a dyn Observer,
    pub selection: Selection,
    pub hold: Hold<'a>,
    pub rate: RateLimit,
    /// Present if the backups include users and roles.
    pub users: Option<Exporter>,
    pub predecessor: RefCell<Predecessor>,
}

/// What differs between the backups of a run.
#[derive(Clone, Copy)]
pub(crate) struct CaptureOptions {
    /// Try to end at a strict cut.
    pub strict: bool,
    /// Also copy the CRDT keyspaces of which the chain has a copy.
    pub crdt: bool,
    /// A short increment of a continuous backup, which shows no progress and renews no hold.
    pub periodic: bool,
}

impl Job<'_> {
    /// Adds a backup to the chain of `writer`, which is unusable after an error.
    pub async fn capture(
        &self,
        writer: &mut Writer,
        history: &[u8],
        options: CaptureOptions,
    ) -> Result<Backup> {
        // A keyspace that has lost changes gets a new base, so that the others keep their times.
        let mut lost = Vec::new();
        loop {
            let result = Box::pin(self.attempt(writer, history, options, &lost)).await;
            let name = result.as_ref().err().and_then(Error::lost_history).map(str::to_owned);
            let Some(name) = name.filter(|name| !lost.contains(name)) else { return result };
            lost.push(name.clone());
            if !writer.last().is_some_and(|last| has_survivor(last, &lost)) {
                return result;
            }
            self.observer.notice(&format!(
                "copying keyspace {name} again, because it no longer has all changes since the \
                 last backup: {CAUSES}"
            ));
            writer.discard(None).await?;
        }
    }

    async fn attempt(
        &self,
        writer: &mut Writer,
        history: &[u8],
        options: CaptureOptions,
        lost: &[String],
    ) -> Result<Backup> {
        let started = Instant::now();
        if !options.periodic {
            // Finds a missing right before the copy.
            self.read_users().await?;
        }
        let mut previous = writer.last().map(|last| last.keyspaces.clone()).unwrap_or_default();
        previous.retain(|it| !lost.contains(&it.definition.name));
        let mut coverage = Coverage::settled(self.cluster, &self.selection, &previous).await?;
        if coverage.keyspaces.is_empty() {
            return Err(nothing_covered(&coverage));
        }
        let plain = Vec::from_iter(coverage.keyspaces.iter().filter(|it| !is_crdt(&it.definition)));
        let new = Vec::from_iter((0..plain.len()).filter(|index| plain[*index].base));
        let plain = Vec::from_iter(plain.into_iter().map(|it| it.definition.clone()));
        if !options.periodic || !new.is_empty() || !plain.iter().all(|it| self.hold.is_on(it)) {
            self.hold.place(&plain).await?;
        }
        if !options.periodic {
            self.observer.begin(coverage.base_bytes.filter(|_| writer.last().is_none()));
        }

        let cluster = self.cluster.continuing(writer.last().map_or(0, |last| last.history_mark));
        let mut source = Source::new(cluster, history.to_vec().into(), plain);
        source.rate = self.rate.clone();
        let mut capture = Capture { job: self, writer, options, keys: 0, changes: 0 };
        let reached = capture.copy_bases(&source, new).await?;
        let (cut, strict) = self.last_cut(&source, reached, options, &mut coverage).await?;
        // Without shards, a cut is the clock of any node.
        let time = cut.time.max(reached);
        capture.copy_changes(&source, reached, time).await?;
        // After the cut, so that the copies have every update that was acknowledged before it.
        capture.copy_crdts(&mut coverage).await?;

        let Capture { keys, changes, .. } = capture;
        coverage.confirm(Coverage::read(self.cluster, &self.selection, &[]).await?)?;
        let users = self.read_users().await?;
        coverage.omitted.retain(|it| users.is_none() || it.name != USERS);
        if users.is_none() && writer.last().is_some_and(|last| last.has_users) {
            self.observer.notice(
                "unlike the previous backup, this one has no users and roles, so restoring them \
                 needs --at until the next backup with --users",
            );
        }
        let gaps = self.gaps(writer.last(), &coverage.keyspaces, time);
        coverage.omitted.extend(gaps.omissions(writer.last()));
        let Coverage { keyspaces, omitted, .. } = coverage;
        if !options.periodic {
            // This changes the map, so that even a copy of running nodes lacks the next mark unless
            // it has the cut.
            self.hold.place(&source.keyspaces).await?;
        }
        let history_mark = source.cluster.cut(&[], false).await?.history_mark;
        let commit = Commit {
            time,
            strict,
            max_revision: cut.max_revision,
            etcd_revisions: cut.etcd_revisions,
            history_mark,
            keyspaces,
            omitted,
            users,
        };
        let manifest = writer.commit(commit).await?;
        self.hold.committed(&manifest);
        self.predecessor.replace(Predecessor::Overlapping);
        gaps.report(&self.hold).await;
        let hold = self.hold.lasting_name().filter(|_| !source.keyspaces.is_empty());
        let took = started.elapsed();
        Ok(Backup {
            manifest,
            keys,
            changes,
            took,
            full_because: None,
            hold,
            in_catalog: writer.is_registered(),
            periodic: options.periodic,
        })
    }

    async fn read_users(&self) -> Result<Option<AuthExport>> {
        let Some(users) = &self.users else { return Ok(None) };
        Ok(Some(users.read(self.cluster).await?))
    }

    /// Finds the gaps between the `last` backup of a chain, or its predecessor, and the next one.
    fn gaps(&self, last: Option<&Manifest>, keyspaces: &[Keyspace], time: u64) -> Gaps {
        let find = |previous: Option<&Manifest>| Gaps::find(previous, &self.hold, keyspaces, time);
        match &*self.predecessor.borrow() {
            _ if last.is_some() => find(last),
            Predecessor::Ended(head) => find(head.as_deref()),
            Predecessor::Overlapping => Gaps::default(),
            Predecessor::Ignored => {
                if let Some(after) = find(None).start() {
                    self.observer.notice(&format!(
                        "a full backup does not cover the times since the last one, of {after}; \
                         --incremental and --follow do"
                    ));
                }
                Gaps::default()
            }
        }
    }

    /// Takes the cut at which a backup ends, and returns whether it is strict.
    async fn last_cut(
        &self,
        source: &Source,
        reached: u64,
        options: CaptureOptions,
        coverage: &mut Coverage,
    ) -> Result<(Cut, bool)> {
        if standbys(source).next().is_some() {
            if let Some(time) = checkpoint_time(source, reached).await? {
                return Ok((Cut { time, ..source.cut(false).await? }, false));
            }
            let reason = "only parts of its last transactions, if any: the standbys were not all \
                at a checkpoint of their mirror";
            coverage.omitted.extend(standbys(source).map(|it| omission(&it.name, reason)));
        } else if options.strict && !source.keyspaces.is_empty() {
            match timeout(STRICT_TIMEOUT, source.cut(true)).await {
                Ok(Ok(cut)) => return Ok((cut, true)),
                // A causal cut reports any cause other than contention.
                Ok(Err(_)) => drop(source.cut(false).await?),
                Err(_) => {}
            }
            self.observer.notice(&format!(
                "no strict cut succeeded within {} s, so this backup ends at a causal one: it \
                 splits no transaction, but clock skew can reorder its last unrelated writes",
                STRICT_TIMEOUT.as_secs()
            ));
        }
        Ok((source.cut(false).await?, false))
    }
}

pub(crate) fn nothing_covered(coverage: &Coverage) -> Error {
    let omitted = coverage.omitted.iter().map(|it| format!("{} ({})", it.name, it.reason));
    Error::Refused(format!(
        "no keyspace is left to back up: {}",
        Vec::from_iter(omitted).join(", ")
    ))
}

/// A backup in progress.
struct Capture<'a> {
    job: &'a Job<'a>,
    writer: &'a mut Writer,
    options: CaptureOptions,
    keys: u64,
    changes: u64,
}

impl Capture<'_> {
    /// Scans the `new` keyspaces, and returns the time up to which the chain then has all changes.
    async fn copy_bases(&mut self, source: &Source, new: Vec<usize>) -> Result<u64> {
        let previous = self.writer.last().map_or(0, |last| last.time);
        if new.is_empty() {
            return Ok(previous);
        }
        // The new keyspaces have only just begun to record, so the others catch up alone.
        let reached = source.cut(false).await?.time.max(previous);
        let mut old = source.clone();
        old.keyspaces.retain(|it| new.iter().all(|index| source.keyspaces[*index].id != it.id));
        self.copy_changes(&old, previous, reached).await?;

        let mut copy = source.copy(reached, new);
        while let Some(item) = copy.next().await? {
            match item {
                Item::Rows { keyspace, rows } => {
                    self.keys += rows.len() as u64;
                    self.advance(rows.len(), rows.iter().map(size).sum());
                    let mut slice = TimeSlice::begin();
                    for row in rows {
                        slice.yield_if_over();
                        self.writer
                            .base(source.keyspaces[keyspace].id, &stored(row, false))
                            .await?;
                    }
                }
                Item::Changes { keyspace, events } => {
                    self.store_changes(&source.keyspaces[keyspace], events).await?;
                }
            }
        }
        Ok(copy.time())
    }

    async fn copy_changes(&mut self, source: &Source, after: u64, until: u64) -> Result<()> {
        if source.keyspaces.is_empty() || until <= after {
            return Ok(());
        }
        let mut window = source.window(after, until);
        while let Some((keyspace, events)) = window.next().await? {
            self.advance(events.len(), events.iter().flat_map(|it| &it.row).map(size).sum());
            self.store_changes(&source.keyspaces[keyspace], events).await?;
        }
        Ok(())
    }

    async fn store_changes(
        &mut self,
        keyspace: &MapKeyspace,
        events: Vec<WatchEvent>,
    ) -> Result<()> {
        for event in events {
            let Some(row) = event.row else { continue };
            self.writer.change(keyspace.id, &stored(row, event.deleted)).await?;
            self.changes += 1;
        }
        Ok(())
    }

    async fn copy_crdts(&mut self, coverage: &mut Coverage) -> Result<()> {
        for keyspace in &mut coverage.keyspaces {
            if !is_crdt(&keyspace.definition) || !(keyspace.base || self.options.crdt) {
                continue;
            }
            for attempt in 1.. {
                match self.copy_crdt(keyspace).await {
                    Err(Error::Aborted(_) | Error::Cluster(TransferError::Unavailable(_)))
                        if attempt < EXPORT_ATTEMPTS => {}
                    copied => {
                        copied?;
                        break;
                    }
                }
                // Two exports of a shard must not be mixed.
                self.writer.discard(Some(keyspace.definition.id)).await?;
            }
            if keyspace.inexact {
                coverage.omitted.push(inexact_copy(&keyspace.definition.name));
            }
        }
        Ok(())
    }

    async fn copy_crdt(&mut self, keyspace: &mut Keyspace) -> Result<()> {
        let MapKeyspace { id, name, .. } = &keyspace.definition;
        let stalled = |_| Error::Aborted(format!("the export of keyspace {name} stalled"));
        let (mut keys, mut exact, mut last_key) = (0, true, None);
        for shard in &keyspace.shards {
            let request =
                ExportCrdtRequest { shard: shard.id, keyspace: name.clone(), ..Default::default() };
            let mut pages = self.job.cluster.client().export_crdt(request).await?;
            while let Some(page) =
                timeout(EXPORT_TIMEOUT, pages.try_next()).await.map_err(stalled)??
            {
                exact &= page.exact;
                let mut bytes = 0;
                for row in &page.rows {
                    self.writer.crdt(*id, row).await?;
                    keys += u64::from(last_key.replace(row.key.clone()) != last_key);
                    bytes += row.key.len() + row.member.len() + row.value.len();
                }
                self.advance(page.rows.len(), bytes);
                self.job.rate.acquire(bytes as u64).await;
            }
        }
        self.keys += keys;
        (keyspace.base, keyspace.inexact) = (true, !exact);
        Ok(())
    }

    fn advance(&self, rows: usize, bytes: usize) {
        if !self.options.periodic {
            self.job.observer.advance(rows as u64, bytes as u64);
        }
    }
}

/// Returns a row's share of `KeyspaceStatus.bytes`, which is the total of the progress.
fn size(row: &ScanRow) -> usize {
    let optional = [row.expires_at_ms, row.lease_id].into_iter().filter(|field| *field != 0);
    RECORD_HEADER_BYTES + optional.count() * size_of::<u64>() + row.key.len() + row.value.len()
}

fn stored(row: ScanRow, deleted: bool) -> Row {
    let ScanRow { key, value, log_time: time, revision, expires_at_ms, lease_id, .. } = row;
    Row { key, value, deleted, time, revision, expires_at_ms, lease_id }
}
