//! Finds chains and their last manifests.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use quorate_proto::escape;
use quorate_proto::raft::v1::ArchiveHead;

use crate::archive::Archive;
use crate::data::SMALL_TRANSFERS;
use crate::envelope;
use crate::error::{Error, Result, record};
use crate::manifest::Manifest;
use crate::name::{self, Name, SEQUENCE_MAX};
use crate::store::sequences;
use crate::time::format_time;

pub(crate) const HEAD_BYTES_MAX: u64 = 64 << 10;

/// How many manifests of a chain are searched for earlier keyspaces.
const SAMPLES_MAX: u64 = 64;

/// A full backup and its increments.
#[derive(Clone, Debug)]
pub struct Chain {
    /// The name of its directory.
    pub name: String,
    /// The state. Only verification finds damage outside the head and the last manifest.
    pub state: ChainState,
    /// The last readable manifest. A complete chain has one.
    pub last: Option<Manifest>,
    /// The greatest sequence that is known to have been committed.
    pub(crate) length: u64,
    /// The latest time that it is known to have covered, or else its creation.
    pub(crate) end: u64,
    /// Whether its head is ahead of all manifests. The head is the only object that changes, so
    /// this happens to a copy that lists the files first.
    pub(crate) is_short: bool,
    /// Whether reading its data needs a private key.
    pub encrypted: bool,
}

/// The state of a chain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChainState {
    /// It has at least one complete backup.
    Complete,
    /// Its first backup is running or was interrupted.
    Incomplete,
    /// Its removal has begun.
    Pruning,
    /// It is damaged or has a newer format.
    Damaged(Error),
}

impl ChainState {
    /// The state as one lower-case word.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Complete => "complete",
            Self::Incomplete => "incomplete",
            Self::Pruning => "pruning",
            Self::Damaged(Error::NewerFormat { .. }) => "unsupported",
            Self::Damaged(_) => "damaged",
        }
    }
}

impl Chain {
    pub(crate) fn new(name: &str) -> Self {
        let (name, state) = (name.to_owned(), ChainState::Incomplete);
        Self { name, state, last: None, length: 0, end: 0, is_short: false, encrypted: false }
    }

    /// Explains why the chain ends earlier than its head says, if it does.
    #[must_use]
    pub fn shortfall(&self) -> Option<String> {
        let after = self.last.as_ref().map(|last| format!(" after {},", format_time(last.time)));
        self.is_short.then(|| {
            format!(
                "the chain lacks its backups{} up to {}: it was copied while a backup ran, or \
                 its last files were deleted",
                after.unwrap_or_default(),
                format_time(self.end),
            )
        })
    }

    /// Whether a user may be relying on it.
    pub(crate) fn is_committed(&self) -> bool {
        matches!(self.state, ChainState::Complete | ChainState::Damaged(_))
    }

    /// Whether it is a backup of this cluster. That is known even without a readable manifest.
    #[must_use]
    pub fn is_of(&self, source: &crate::Source) -> bool {
        self.source_tag() == name::tag(source)
    }

    pub(crate) fn source_tag(&self) -> &str {
        name::tag_of(&self.name)
    }
}

impl Archive {
    /// Lists the chains in the order of their latest times. An intact chain takes four requests,
    /// whatever its length.
    ///
    /// # Errors
    /// The location does not exist or cannot be read.
    pub async fn list(&self) -> Result<Vec<Chain>> {
        let names = stream::iter(self.store.chains().await?);
        let chains = names.map(|name| async move { self.chain(&name).await });
        let chains: Vec<_> = chains.buffered(SMALL_TRANSFERS).try_collect().await?;
        let mut chains: Vec<Chain> = chains.into_iter().flatten().collect();
        chains.sort_by(|a, b| (a.end, &a.name).cmp(&(b.end, &b.name)));
        Ok(chains)
    }

    /// Reads all manifests of a chain, in order. Their shard layouts are dropped to save memory.
    ///
    /// # Errors
    /// The chain does not exist, or a manifest cannot be read.
    pub async fn manifests(&self, chain: &str) -> Result<Vec<Manifest>> {
        let length = self.chain(chain).await?.ok_or_else(|| self.no_chain(chain))?.length;
        let manifests = self.read_manifests(chain, 1..=length).map_ok(|mut manifest| {
            manifest.keyspaces.iter_mut().for_each(|keyspace| keyspace.shards = Vec::new());
            manifest.sealed = Bytes::new();
            manifest
        });
        manifests.try_collect().await
    }

    /// Returns the keyspaces that a chain has, but not in its last backup. A long chain is sampled,
    /// so a keyspace that existed only briefly can be missed.
    ///
    /// # Errors
    /// The store fails. Damaged manifests are skipped.
    pub async fn earlier_keyspaces(&self, chain: &Chain) -> Result<BTreeSet<String>> {
        let mut names = BTreeSet::new();
        let Some(last) = &chain.last else { return Ok(names) };
        let step = last.sequence.div_ceil(SAMPLES_MAX) as usize;
        let mut manifests = self.read_manifests(&chain.name, (1..last.sequence).step_by(step));
        while let Some(manifest) = manifests.next().await {
            let Some(manifest) = record(manifest, &mut Vec::new())? else { continue };
            let definitions = manifest.keyspaces.into_iter().map(|it| it.definition);
            names.extend(definitions.filter(|it| last.keyspace(it.id).is_none()).map(|it| it.name));
        }
        Ok(names)
    }

    /// Returns the chain with this name, or all if there is no name.
    pub(crate) fn choose(&self, chains: &[Chain], name: Option<&str>) -> Result<Vec<Chain>> {
        let Some(name) = name else { return Ok(chains.to_vec()) };
        let chain = chains.iter().find(|chain| chain.name == name.trim_end_matches('/'));
        chain.map(|chain| vec![chain.clone()]).ok_or_else(|| self.no_chain(name))
    }

    pub(crate) fn no_chain(&self, name: &str) -> Error {
        Error::NotFound(escape::controls(format!("{self} has no chain {name}")))
    }

    /// Reads the state of a chain. Returns `None` if it has no objects.
    pub(crate) async fn chain(&self, name: &str) -> Result<Option<Chain>> {
        let Some(created) = name::created(name) else { return Ok(None) };
        let mut chain = Chain::new(name);
        let mut findings = Vec::new();
        record(self.follow_head(&mut chain).await, &mut findings)?;
        if record(self.is_marked(name, Name::Pruned).await, &mut findings)? == Some(true) {
            chain.state = ChainState::Pruning;
        } else if let Some(damage) = findings.into_iter().next() {
            let listing = self.store.list(name).await?;
            if listing.is_empty() {
                return Ok(None);
            }
            // The head is the first object of a chain, and may have been written just now.
            let is_starting = match listing.contains_key(&Name::Head) {
                true => damage == Error::missing(&Name::Head.path(name)),
                false => {
                    listing.keys().all(|name| matches!(name, Name::Partial(_) | Name::Reader(_)))
                }
            };
            if !is_starting {
                chain.state = ChainState::Damaged(damage);
            }
            chain.is_short = sequences(&listing).next_back().unwrap_or(0) < chain.length;
            let mut listed: Vec<u64> = sequences(&listing).collect();
            chain.length = chain.length.max(listed.last().copied().unwrap_or(0));
            while let Some(sequence) = listed.pop().filter(|_| chain.last.is_none()) {
                chain.last = record(self.manifest(name, sequence).await, &mut Vec::new())?;
            }
        } else if chain.last.is_some() {
            chain.state = ChainState::Complete;
        }
        chain.end = chain.end.max(chain.last.as_ref().map_or(0, |last| last.time));
        chain.encrypted |= chain.last.as_ref().is_some_and(Manifest::is_encrypted);
        if chain.end == 0 {
            chain.end = created;
        }
        Ok(Some(chain))
    }

    /// Reads the head, its manifest, and later ones whose writer has not updated the head.
    async fn follow_head(&self, chain: &mut Chain) -> Result<()> {
        let path = Name::Head.path(&chain.name);
        let bytes = self.store.get(&chain.name, Name::Head, HEAD_BYTES_MAX).await?;
        let bytes = bytes.ok_or_else(|| Error::missing(&path))?;
        let head: ArchiveHead = envelope::decode(&path, &bytes)?;
        if head.chain != chain.name || head.sequence > SEQUENCE_MAX {
            return Err(Error::damaged(&path, "belongs to another chain"));
        }
        (chain.length, chain.end, chain.encrypted) = (head.sequence, head.time, head.encrypted);
        if head.sequence > 0 {
            let manifest = self.manifest(&chain.name, head.sequence).await?;
            manifest.require(manifest.sha256 == head.sha256, "does not match the head")?;
            chain.last = Some(manifest);
        }
        while let Some(bytes) = self.manifest_bytes(&chain.name, chain.length + 1).await? {
            chain.length += 1;
            chain.last = Some(Manifest::decode(&chain.name, chain.length, &bytes)?);
        }
        Ok(())
    }

    pub(crate) async fn is_marked(&self, chain: &str, marker: Name) -> Result<bool> {
        match self.store.get(chain, marker, HEAD_BYTES_MAX).await? {
            Some(content) if content != chain => {
                Err(Error::damaged(&marker.path(chain), "is not a marker of this chain"))
            }
            content => Ok(content.is_some()),
        }
    }

    /// Writes a marker. It holds the chain's name, so that a stray file cannot pass for one.
    pub(crate) async fn mark(&self, chain: &str, marker: Name) -> Result<()> {
        self.store.put(chain, marker, chain.to_owned().into()).await
    }

    pub(crate) async fn manifest_bytes(&self, chain: &str, sequence: u64) -> Result<Option<Bytes>> {
        self.store.get(chain, Name::Manifest(sequence), envelope::BYTES_MAX).await
    }

    async fn manifest(&self, chain: &str, sequence: u64) -> Result<Manifest> {
        let bytes = self.manifest_bytes(chain, sequence).await?;
        let bytes = bytes.ok_or_else(|| Error::missing(&Name::Manifest(sequence).path(chain)))?;
        Manifest::decode(chain, sequence, &bytes)
    }

    /// Streams manifests in order, reading ahead.
    pub(crate) fn read_manifests<'a>(
        &'a self,
        chain: &'a str,
        sequences: impl Iterator<Item = u64> + Send + 'a,
    ) -> BoxStream<'a, Result<Manifest>> {
        let reads = stream::iter(sequences).map(move |sequence| self.manifest(chain, sequence));
        reads.buffered(SMALL_TRANSFERS).boxed()
    }
}
