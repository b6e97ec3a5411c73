//! Validated manifests.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_proto::keyspace::is_valid_name;
use quorate_proto::raft::v1::{ArchiveKeyspace, ArchiveManifest};
use quorate_proto::v1::{MapKeyspace, MapShard};
use quorate_proto::{escape, limits};

use crate::codec::Codec;
use crate::data::{OBJECT_BYTES_MAX, OBJECT_ROWS_MAX, ObjectRef};
use crate::error::{Error, Result};
use crate::keys::RECIPIENTS_MAX;
use crate::name::{self, Name};
use crate::{Kind, Object, Omission, Selection, Source, envelope};

/// Describes one full or incremental backup.
#[derive(Clone, Debug, Default)]
pub struct Manifest {
    /// The name of the chain.
    pub chain: String,
    /// The position in the chain, from 1.
    pub sequence: u64,
    /// The cluster that was backed up.
    pub source: Source,
    /// The keyspaces that were requested.
    pub selection: Selection,
    /// The earliest time to which the chain can be restored.
    pub start: u64,
    /// The time of the previous manifest, or 0.
    pub after: u64,
    /// The time of the cut.
    pub time: u64,
    /// Whether the cut is strict.
    pub strict: bool,
    /// The greatest revision at this or an earlier cut.
    pub max_revision: u64,
    /// The same for single etcd keyspaces, by name. Older releases omit it.
    pub etcd_revisions: BTreeMap<String, u64>,
    /// The cluster's history mark after the cut, or 0.
    pub history_mark: u64,
    /// Every keyspace that can be restored to `time`.
    pub keyspaces: Vec<Keyspace>,
    /// What the backup leaves out.
    pub omitted: Vec<Omission>,
    /// The data objects that this backup added.
    pub objects: Vec<Object>,
    /// The size of the data objects of this and all earlier manifests.
    pub chain_bytes: u64,
    /// Whether its data objects are compressed.
    pub compressed: bool,
    /// The public keys that it is encrypted to. With any, `keyspaces` has no shards or partitions.
    pub recipients: Vec<String>,
    /// Whether it can restore users and roles.
    pub has_users: bool,
    pub(crate) sealed: Bytes,
    pub(crate) sha256: Bytes,
    previous_sha256: Bytes,
    writer: u64,
}

/// A keyspace at the time of a manifest.
#[derive(Clone, Debug, Default)]
pub struct Keyspace {
    /// The definition.
    pub definition: MapKeyspace,
    /// The shards. Their replicas are not stored.
    pub shards: Vec<MapShard>,
    /// Whether the manifest has a new base or CRDT copy, which may be empty. This is required
    /// unless the previous manifest has the keyspace.
    pub base: bool,
    /// Whether that CRDT copy may lack the updates of an unreachable writer.
    pub inexact: bool,
}

impl Keyspace {
    /// Whether it can be restored to the times between the previous manifest and its own. A new
    /// base of plain keys is consistent only from its cut, but an older CRDT copy remains usable.
    pub(crate) fn continues(&self) -> bool {
        !self.base || self.is_crdt()
    }

    fn is_crdt(&self) -> bool {
        self.definition.crdt_type != 0
    }

    fn accepts(&self, object: &Object) -> bool {
        match Kind::try_from(object.kind) {
            Ok(Kind::Base) => self.base && !self.is_crdt(),
            Ok(Kind::Changes) => !self.is_crdt(),
            Ok(Kind::Crdt) => self.base && self.is_crdt(),
            Ok(Kind::Unspecified | Kind::Users) | Err(_) => false,
        }
    }
}

impl From<ArchiveKeyspace> for Keyspace {
    fn from(ArchiveKeyspace { definition, shards, base, inexact }: ArchiveKeyspace) -> Self {
        Self { definition: definition.unwrap_or_default(), shards, base, inexact }
    }
}

/// Returns the oldest format that has all that the manifest uses, so that most releases read it.
fn format_of(stored: &ArchiveManifest) -> u32 {
    if stored.compressed || stored.has_users || !stored.recipients.is_empty() { 2 } else { 1 }
}

impl Manifest {
    /// Encodes a manifest. The bounds of shards and the values of partitions are keys or their
    /// prefixes, so they are encrypted if the data is.
    pub(crate) fn encode(mut stored: ArchiveManifest, codec: &Codec) -> Result<Bytes> {
        let format = format_of(&stored);
        if codec.encrypts() {
            let whole =
                ArchiveManifest { keyspaces: stored.keyspaces.clone(), ..Default::default() };
            stored.sealed = codec.encrypt(&envelope::encode_as(format, &whole))?.into();
            for keyspace in &mut stored.keyspaces {
                keyspace.shards.clear();
                keyspace.definition.iter_mut().for_each(|it| it.partitions.clear());
            }
        }
        Ok(envelope::encode_as(format, &stored))
    }

    /// Returns the keyspaces with their shards and partitions.
    pub(crate) fn unseal(&self, codec: &Codec) -> Result<Vec<Keyspace>> {
        if !self.is_encrypted() {
            return Ok(self.keyspaces.clone());
        }
        codec.identities.require(&self.chain, &self.recipients)?;
        let path = Name::Manifest(self.sequence).path(&self.chain);
        let whole: ArchiveManifest = envelope::decode(&path, &codec.decrypt(&path, &self.sealed)?)?;
        let keyspaces = Vec::from_iter(whole.keyspaces.into_iter().map(Keyspace::from));
        let public =
            |it: &Keyspace| MapKeyspace { partitions: Vec::new(), ..it.definition.clone() };
        let matches = keyspaces.iter().map(public).eq(self.keyspaces.iter().map(public));
        self.require(matches, "does not match its encrypted part").map(|()| keyspaces)
    }

    /// Whether reading its data needs a private key.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        !self.recipients.is_empty()
    }

    /// The users and roles that this backup added, if it did.
    pub(crate) fn users(&self) -> Option<ObjectRef> {
        self.objects.iter().find(|it| it.kind() == Kind::Users).map(|it| self.locate(it))
    }

    /// Decodes and validates the manifest stored at this position.
    pub(crate) fn decode(chain: &str, sequence: u64, bytes: &[u8]) -> Result<Self> {
        let path = Name::Manifest(sequence).path(chain);
        let stored: ArchiveManifest = envelope::decode(&path, bytes)?;
        if envelope::split_version(bytes).is_some_and(|(format, _)| format < format_of(&stored)) {
            return Err(Error::damaged(&path, "has fields that its format lacks"));
        }
        let source = stored.source.unwrap_or_default();
        if (&*stored.chain, stored.sequence) != (chain, sequence)
            || name::tag(&source) != name::tag_of(chain)
        {
            return Err(Error::damaged(&path, "belongs to another chain or position"));
        }
        // The default keyspace does not count towards the limit.
        if stored.keyspaces.len() > limits::KEYSPACES_MAX + 1 {
            return Err(Error::damaged(&path, "has more keyspaces than a cluster can"));
        }
        let omitted = stored.omitted.into_iter().map(|it| Omission {
            name: escape::controls(it.name),
            reason: escape::controls(it.reason),
        });
        let manifest = Self {
            chain: stored.chain,
            sequence,
            source,
            selection: stored.selection.unwrap_or_default(),
            start: stored.start,
            after: stored.after,
            time: stored.time,
            strict: stored.strict,
            max_revision: stored.max_revision,
            etcd_revisions: stored.etcd_revisions,
            history_mark: stored.history_mark,
            keyspaces: stored.keyspaces.into_iter().map(Keyspace::from).collect(),
            omitted: omitted.collect(),
            objects: stored.objects,
            chain_bytes: stored.chain_bytes,
            compressed: stored.compressed,
            recipients: stored.recipients.into_iter().map(escape::controls).collect(),
            has_users: stored.has_users,
            sealed: stored.sealed,
            sha256: envelope::sha256(bytes),
            previous_sha256: stored.previous_sha256,
            writer: stored.writer,
        };
        manifest.validate()?;
        Ok(manifest)
    }

    fn validate(&self) -> Result<()> {
        self.require(self.start.max(self.after) <= self.time, "ends before it starts")?;
        self.require(self.recipients.len() <= RECIPIENTS_MAX, "has too many recipients")?;
        let (mut ids, mut names) = (BTreeSet::new(), BTreeSet::new());
        for Keyspace { definition: MapKeyspace { id, name, .. }, .. } in &self.keyspaces {
            let valid = is_valid_name(name) && ids.insert(id) && names.insert(name);
            self.require(valid, "has an invalid or repeated keyspace")?;
        }
        for object in &self.objects {
            let fits = object.size <= OBJECT_BYTES_MAX && object.count <= OBJECT_ROWS_MAX;
            self.require(fits, "has an object that exceeds the limits of the format")?;
            let expected = match object.kind() {
                Kind::Users => self.has_users && object.count == 1,
                _ => self.keyspace(object.keyspace).is_some_and(|it| it.accepts(object)),
            };
            self.require(expected, "has an object that does not match its keyspace")?;
        }
        let ordered = self.objects.is_sorted_by(|a, b| a.number < b.number);
        self.require(ordered, "has objects that are out of order")
    }

    /// Checks that the manifest directly follows `previous`, or starts a chain.
    pub(crate) fn check_follows(&self, previous: Option<&Self>) -> Result<()> {
        let expected =
            previous.map_or((&[][..], self.time, 0), |it| (&it.sha256[..], it.start, it.time));
        let linked = (&self.previous_sha256[..], self.start, self.after) == expected;
        self.require(linked, "does not continue the previous manifest")?;
        let same_keys = previous.is_none_or(|it| it.recipients == self.recipients);
        self.require(same_keys, "has other recipients than the previous manifest")?;
        let knows_users = self.users().is_some() || previous.is_some_and(|it| it.has_users);
        self.require(knows_users || !self.has_users, "lacks its users")?;
        let based = self.keyspaces.iter().all(|keyspace| {
            let before = previous.and_then(|it| it.keyspace(keyspace.definition.id));
            before.map_or(keyspace.base, |it| it.is_crdt() == keyspace.is_crdt())
        });
        self.require(based, "has a keyspace without a base")
    }

    pub(crate) fn require(&self, holds: bool, problem: &str) -> Result<()> {
        match holds {
            true => Ok(()),
            false => Err(Error::damaged(&Name::Manifest(self.sequence).path(&self.chain), problem)),
        }
    }

    pub(crate) fn keyspace(&self, id: u32) -> Option<&Keyspace> {
        self.keyspaces.iter().find(|keyspace| keyspace.definition.id == id)
    }

    pub(crate) fn locate(&self, object: &Object) -> ObjectRef {
        let Self { sequence, writer, .. } = *self;
        let name = Name::Data { kind: object.kind(), sequence, writer, number: object.number };
        ObjectRef {
            path: name.path(&self.chain),
            size: object.size,
            count: object.count,
            chain: self.chain.clone(),
            name,
            sha256: object.sha256.clone(),
            compressed: self.compressed,
            encrypted: self.is_encrypted(),
        }
    }
}
