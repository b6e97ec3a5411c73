//! Writes backups.

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::time::{Duration, Instant};

use futures::stream::{self, StreamExt};
use prost::Message;
use quorate_proto::raft::v1::{ArchiveHead, ArchiveKeyspace, ArchiveManifest};
use quorate_proto::v1::{AuthExport, CrdtRow, MapShard};
use tokio::task::JoinHandle;

use crate::archive::Archive;
use crate::data::{OBJECT_BYTES_MAX, OBJECT_ROWS_MAX, SMALL_TRANSFERS, TRANSFERS};
use crate::error::{Error, Result};
use crate::manifest::{Keyspace, Manifest};
use crate::name::{self, Name};
use crate::{Kind, Object, Omission, Row, Selection, Source, envelope};

/// The limit on the buffered rows of all keyspaces, and so the usual size of an object.
const BUFFER_BYTES: usize = 2 << 20;
/// How often an active writer rewrites its marker.
const MARK_INTERVAL: Duration = Duration::from_secs(60);
/// Keeps an unreachable store from delaying the report of a failure.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Describes the rows written since the last commit.
#[derive(Clone, Debug, Default)]
pub struct Commit {
    /// The time of the cut, which must not precede the previous one.
    pub time: u64,
    /// Whether the cut is strict.
    pub strict: bool,
    /// The greatest revision at the cut.
    pub max_revision: u64,
    /// The same for single etcd keyspaces, by name, if the cluster reports it.
    pub etcd_revisions: BTreeMap<String, u64>,
    /// The cluster's history mark after the cut, or 0.
    pub history_mark: u64,
    /// Every keyspace that can be restored to `time`, including those without new rows.
    pub keyspaces: Vec<Keyspace>,
    /// What the backup leaves out.
    pub omitted: Vec<Omission>,
    /// The users and roles, if the backup includes them.
    pub users: Option<AuthExport>,
}

/// Adds backups to a chain, uploading in the background.
///
/// After a call has failed or was cancelled, the writer may refuse to commit. Call
/// [`finish`](Self::finish), and continue with [`Archive::append`].
pub struct Writer {
    archive: Archive,
    chain: String,
    /// Makes the names of its objects unique.
    id: u64,
    source: Source,
    selection: Selection,
    last: Option<Manifest>,
    /// The users of its last commit, which need not be stored again.
    users: Option<AuthExport>,
    /// Whether it has entered the chain in the catalog.
    is_registered: bool,
    buffers: BTreeMap<(u32, Kind), Buffer>,
    /// The total size of `buffers`.
    buffered: usize,
    next_number: u64,
    uploads: VecDeque<JoinHandle<Result<Object>>>,
    /// The uncommitted objects, in the order of writing.
    uploaded: Vec<Object>,
    marked_at: Instant,
    /// The number of uploads and commits that were awaited without success, so that rows are lost.
    failures: u32,
}

#[derive(Default)]
struct Buffer {
    bytes: Vec<u8>,
    count: u64,
}

impl Archive {
    /// Starts a new chain, creating the location's directory if necessary.
    ///
    /// # Errors
    /// The location cannot be written or listed, or is encrypted and there is no recipient.
    pub async fn create(&self, source: Source, mut selection: Selection) -> Result<Writer> {
        for names in [&mut selection.keyspaces, &mut selection.exclude] {
            names.sort();
            names.dedup();
        }
        let chain = name::new_chain(&source);
        let encrypted = self.codec.encrypts();
        let head = ArchiveHead { chain: chain.clone(), encrypted, ..ArchiveHead::default() };
        self.store.put(&chain, Name::Head, envelope::encode(&head)).await?;
        let checks = async {
            self.store.check_visible(&chain).await?;
            self.check_plain_text().await
        };
        if let Err(error) = checks.await {
            let cleanup = self.store.delete(&chain, vec![Name::Head]);
            let _ = tokio::time::timeout(CLEANUP_TIMEOUT, cleanup).await;
            return Err(error);
        }
        Writer::start(self.clone(), chain, source, selection).await
    }

    /// Continues a chain, after checking its manifests and the sizes of its objects.
    ///
    /// # Errors
    /// The chain is absent, incomplete or damaged, or as for [`Archive::create`].
    pub async fn append(&self, name: &str) -> Result<Writer> {
        self.check_plain_text().await?;
        let chain = self.chain(name).await?.filter(|chain| chain.is_committed());
        let chain = chain.ok_or_else(|| self.no_chain(name))?;
        if let Some(damage) = self.inventory(&chain).await?.findings.into_iter().next() {
            return Err(damage);
        }
        let last = chain.last.ok_or_else(|| self.no_chain(name))?;
        let (source, selection) = (last.source.clone(), last.selection.clone());
        let mut writer = Writer::start(self.clone(), chain.name, source, selection).await?;
        writer.last = Some(last);
        if let Err(error) = writer.check_appendable().await {
            writer.finish().await;
            return Err(error);
        }
        Ok(writer)
    }

    /// Whether new backups are encrypted to other keys than this one, and so need a new chain.
    #[must_use]
    pub fn has_new_recipients(&self, last: &Manifest) -> bool {
        self.codec.encrypts() && self.codec.recipients.labels() != last.recipients
    }

    /// Refuses to add plain text to a location with an encrypted chain. Using that chain's keys
    /// instead would let whoever can write to the location choose who reads the next backup.
    async fn check_plain_text(&self) -> Result<()> {
        if self.codec.encrypts() {
            return Ok(());
        }
        let names = stream::iter(self.store.chains().await?);
        let chains = names.map(|name| async move { self.chain(&name).await });
        let mut chains = chains.buffered(SMALL_TRANSFERS);
        while let Some(chain) = chains.next().await {
            match chain {
                Ok(Some(chain)) if chain.encrypted => {
                    return Err(Error::Invalid(format!(
                        "{self} has encrypted backups, such as {}; pass --recipient or \
                         --recipients-file, or use another location for plain text",
                        chain.name
                    )));
                }
                // A full backup does not depend on access to the chains of other jobs.
                Ok(_) | Err(Error::Denied(_) | Error::Invalid(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

impl Writer {
    async fn start(
        archive: Archive,
        chain: String,
        source: Source,
        selection: Selection,
    ) -> Result<Self> {
        let id = rand::random();
        archive.mark(&chain, Name::Writer(id)).await?;
        Ok(Self {
            archive,
            chain,
            id,
            source,
            selection,
            last: None,
            users: None,
            is_registered: false,
            buffers: BTreeMap::new(),
            buffered: 0,
            next_number: 0,
            uploads: VecDeque::new(),
            uploaded: Vec::new(),
            marked_at: Instant::now(),
            failures: 0,
        })
    }

    /// The name of the chain.
    #[must_use]
    pub fn chain(&self) -> &str {
        &self.chain
    }

    /// Whether it has entered the chain in the catalog, which reveals the chain's deletion. Each
    /// commit tries that until the store allows it.
    #[must_use]
    pub fn is_registered(&self) -> bool {
        self.is_registered
    }

    /// The last committed manifest.
    #[must_use]
    pub fn last(&self) -> Option<&Manifest> {
        self.last.as_ref()
    }

    /// Adds a row to the base of a keyspace.
    ///
    /// # Errors
    /// An upload has failed.
    pub async fn base(&mut self, keyspace: u32, row: &Row) -> Result<()> {
        self.push(keyspace, Kind::Base, row).await
    }

    /// Adds a change. The changes of one key must be added in order.
    ///
    /// # Errors
    /// An upload has failed.
    pub async fn change(&mut self, keyspace: u32, row: &Row) -> Result<()> {
        self.push(keyspace, Kind::Changes, row).await
    }

    /// Adds a row to the copy of a CRDT keyspace.
    ///
    /// # Errors
    /// An upload has failed.
    pub async fn crdt(&mut self, keyspace: u32, row: &CrdtRow) -> Result<()> {
        self.push(keyspace, Kind::Crdt, row).await
    }

    /// Discards the uncommitted rows of one keyspace or of all.
    ///
    /// # Errors
    /// An upload has failed.
    pub async fn discard(&mut self, keyspace: Option<u32>) -> Result<()> {
        self.retain(|id| keyspace.is_some_and(|discarded| discarded != id)).await
    }

    /// Completes a backup by writing its manifest. Rows of unlisted keyspaces are discarded.
    ///
    /// # Errors
    /// The commit does not fit the rows or the chain, another process has changed the chain, or the
    /// store fails. In the last case, the backup may be complete.
    pub async fn commit(&mut self, commit: Commit) -> Result<Manifest> {
        if self.failures > 0 {
            return Err(Error::Store("cannot complete a backup after a failed write".into()));
        }
        self.failures += 1;
        self.retain(|id| commit.keyspaces.iter().any(|it| it.definition.id == id)).await?;
        if commit.users != self.users {
            self.users.clone_from(&commit.users);
            if let Some(users) = &commit.users {
                self.push(0, Kind::Users, users).await?;
            }
        }
        while !self.buffers.is_empty() {
            self.upload_largest().await?;
        }
        self.await_uploads(0).await?;
        self.renew_marker().await?;

        let bytes = Manifest::encode(self.describe(commit), &self.archive.codec)?;
        let (archive, chain, sequence) = (&self.archive, &self.chain, self.sequence());
        let manifest = Manifest::decode(chain, sequence, &bytes)
            .and_then(|manifest| manifest.check_follows(self.last()).map(|()| manifest))
            .map_err(|error| Error::Invalid(format!("cannot complete the backup: {error}")))?;
        // A write that fails may still create the manifest, so `finish` must not delete these.
        let objects = mem::take(&mut self.uploaded);
        if !archive.store.create(chain, Name::Manifest(sequence), bytes.clone()).await?
            && archive.manifest_bytes(chain, sequence).await? != Some(bytes)
        {
            self.uploaded = objects;
            return Err(Error::Conflict(format!("another backup has extended chain {chain}")));
        }
        let head = envelope::encode(&ArchiveHead {
            chain: chain.clone(),
            sequence,
            time: manifest.time,
            sha256: manifest.sha256.clone(),
            encrypted: manifest.is_encrypted(),
        });
        archive.store.put(chain, Name::Head, head.clone()).await?;
        if !self.is_registered {
            self.is_registered = archive.register(chain, head).await?;
        }
        self.check_marker().await?;
        self.last = Some(manifest.clone());
        self.next_number = 0;
        self.failures -= 1;
        Ok(manifest)
    }

    /// Deletes the uncommitted objects and the writer's marker. If that fails, they are left for a
    /// prune.
    pub async fn finish(mut self) {
        let cleanup = async {
            // Each failure consumes one upload.
            while self.discard(None).await.is_err() {}
            self.archive.store.delete(&self.chain, vec![Name::Writer(self.id)]).await
        };
        let _ = tokio::time::timeout(CLEANUP_TIMEOUT, cleanup).await;
    }

    fn sequence(&self) -> u64 {
        self.last().map_or(1, |last| last.sequence + 1)
    }

    fn name(&self, kind: Kind, number: u64) -> Name {
        Name::Data { kind, sequence: self.sequence(), writer: self.id, number }
    }

    fn describe(&self, commit: Commit) -> ArchiveManifest {
        let none = Manifest::default();
        let previous = self.last().unwrap_or(&none);
        // A keyspace that has left the chain can still be restored to an earlier time.
        let mut etcd_revisions = previous.etcd_revisions.clone();
        etcd_revisions
            .retain(|name, _| commit.keyspaces.iter().all(|it| it.definition.name != *name));
        etcd_revisions.extend(commit.etcd_revisions);
        let layout = |shard| MapShard { replicas: Vec::new(), ..shard };
        let keyspaces = commit.keyspaces.into_iter().map(|it| ArchiveKeyspace {
            definition: Some(it.definition),
            shards: it.shards.into_iter().map(layout).collect(),
            base: it.base,
            inexact: it.inexact,
        });
        let bytes = self.uploaded.iter().map(|object| object.size).sum();
        ArchiveManifest {
            chain: self.chain.clone(),
            sequence: self.sequence(),
            previous_sha256: previous.sha256.clone(),
            writer: self.id,
            source: Some(self.source.clone()),
            selection: Some(self.selection.clone()),
            start: self.last().map_or(commit.time, |last| last.start),
            after: previous.time,
            time: commit.time,
            strict: commit.strict,
            history_mark: commit.history_mark,
            max_revision: commit.max_revision.max(previous.max_revision),
            etcd_revisions,
            keyspaces: keyspaces.collect(),
            omitted: commit.omitted,
            objects: self.uploaded.clone(),
            chain_bytes: previous.chain_bytes.saturating_add(bytes),
            compressed: self.archive.codec.compress,
            recipients: self.archive.codec.recipients.labels(),
            has_users: commit.users.is_some(),
            ..ArchiveManifest::default()
        }
    }

    async fn push(&mut self, keyspace: u32, kind: Kind, row: &impl Message) -> Result<()> {
        let length = row.encoded_len();
        let size = prost::length_delimiter_len(length) + length;
        if size as u64 > OBJECT_BYTES_MAX {
            let limit = format!("a row exceeds the limits of the format: {OBJECT_BYTES_MAX} bytes");
            return Err(Error::Invalid(limit));
        }
        while self.buffered > 0 && self.buffered + size > BUFFER_BYTES {
            self.upload_largest().await?;
        }
        if self.buffers.get(&(keyspace, kind)).is_some_and(|it| it.count == OBJECT_ROWS_MAX) {
            self.upload(keyspace, kind).await?;
        }
        let buffer = self.buffers.entry((keyspace, kind)).or_default();
        row.encode_length_delimited(&mut buffer.bytes).expect("a vector grows as needed");
        buffer.count += 1;
        self.buffered += size;
        Ok(())
    }

    async fn upload_largest(&mut self) -> Result<()> {
        let largest = self.buffers.iter().max_by_key(|(_, buffer)| buffer.bytes.len());
        let Some((&(keyspace, kind), _)) = largest else { return Ok(()) };
        self.upload(keyspace, kind).await
    }

    async fn upload(&mut self, keyspace: u32, kind: Kind) -> Result<()> {
        self.await_uploads(TRANSFERS - 1).await?;
        if self.marked_at.elapsed() >= MARK_INTERVAL {
            self.renew_marker().await?;
        }
        let Buffer { bytes, count } = self.buffers.remove(&(keyspace, kind)).unwrap_or_default();
        self.buffered -= bytes.len();
        let number = self.next_number;
        self.next_number += 1;
        let (Archive { store, codec }, chain) = (self.archive.clone(), self.chain.clone());
        let name = self.name(kind, number);
        self.uploads.push_back(tokio::spawn(async move {
            let bytes = match codec.compress || codec.encrypts() {
                true => tokio::task::spawn_blocking(move || codec.encode(bytes)).await??,
                false => bytes,
            };
            let (size, sha256) = (bytes.len() as u64, envelope::sha256(&bytes));
            store.put(&chain, name, bytes.into()).await?;
            Ok(Object { number, keyspace, kind: kind.into(), size, count, sha256 })
        }));
        Ok(())
    }

    /// Waits until at most `remaining` uploads are running.
    async fn await_uploads(&mut self, remaining: usize) -> Result<()> {
        while self.uploads.len() > remaining
            && let Some(upload) = self.uploads.pop_front()
        {
            self.failures += 1;
            self.uploaded.push(upload.await??);
            self.failures -= 1;
        }
        Ok(())
    }

    /// Discards the uncommitted rows of the keyspaces that `keep` rejects.
    async fn retain(&mut self, keep: impl Fn(u32) -> bool) -> Result<()> {
        self.await_uploads(0).await?;
        self.buffers.retain(|(keyspace, _), _| keep(*keyspace));
        self.buffered = self.buffers.values().map(|buffer| buffer.bytes.len()).sum();
        let discarded: Vec<_> = self.uploaded.extract_if(.., |it| !keep(it.keyspace)).collect();
        if !discarded.is_empty() {
            let names = discarded.iter().map(|it| self.name(it.kind(), it.number)).collect();
            // A backup does not need the permission to delete. A prune removes what remains.
            let _ = self.archive.store.delete(&self.chain, names).await;
        }
        Ok(())
    }

    async fn check_appendable(&self) -> Result<()> {
        let Self { archive, chain, .. } = self;
        // Without this condition, two writers could replace each other's manifests.
        if archive.store.create(chain, Name::Writer(self.id), chain.clone().into()).await? {
            return Err(Error::Invalid(format!(
                "{archive} ignores If-None-Match, which incremental backups require"
            )));
        }
        // A prune may have started, or even ended, before the marker was written.
        self.check_marker().await?;
        let previous = archive.manifest_bytes(chain, self.sequence() - 1).await?;
        previous.map(drop).ok_or_else(|| archive.no_chain(chain))
    }

    async fn renew_marker(&mut self) -> Result<()> {
        self.check_marker().await?;
        if self.marked_at.elapsed() >= MARK_INTERVAL {
            self.archive.mark(&self.chain, Name::Writer(self.id)).await?;
            self.marked_at = Instant::now();
        }
        Ok(())
    }

    /// Fails if a prune has treated this writer as interrupted, and may have deleted its objects.
    async fn check_marker(&self) -> Result<()> {
        let Self { archive, chain, .. } = self;
        if archive.is_marked(chain, Name::Pruned).await?
            || !archive.is_marked(chain, Name::Writer(self.id)).await?
        {
            return Err(Error::Conflict(format!("chain {chain} was pruned during this backup")));
        }
        Ok(())
    }
}
