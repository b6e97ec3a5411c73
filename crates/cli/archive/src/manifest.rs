//! Validated manifests.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_proto::keyspace::is_valid_name;
use quorate_proto::raft::v1::ArchiveManifest;
use quorate_proto::v1::{MapKeyspace, MapShard};
use quorate_proto::{escape, limits};

use crate::data::{OBJECT_BYTES_MAX, OBJECT_ROWS_MAX, ObjectRef};
use crate::error::{Error, Result};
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
            Ok(Kind::Unspecified) | Err(_) => false,
        }
    }
}

impl Manifest {
    /// Decodes and validates the manifest stored at this position.
    pub(crate) fn decode(chain: &str, sequence: u64, bytes: &[u8]) -> Result<Self> {
        let path = Name::Manifest(sequence).path(chain);
        let stored: ArchiveManifest = envelope::decode(&path, bytes)?;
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
        let keyspaces = stored.keyspaces.into_iter().map(|it| Keyspace {
            definition: it.definition.unwrap_or_default(),
            shards: it.shards,
            base: it.base,
            inexact: it.inexact,
        });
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
            history_mark: stored.history_mark,
            keyspaces: keyspaces.collect(),
            omitted: omitted.collect(),
            objects: stored.objects,
            chain_bytes: stored.chain_bytes,
            sha256: envelope::sha256(bytes),
            previous_sha256: stored.previous_sha256,
            writer: stored.writer,
        };
        manifest.validate()?;
        Ok(manifest)
    }

    fn validate(&self) -> Result<()> {
        self.require(self.start.max(self.after) <= self.time, "ends before it starts")?;
        let (mut ids, mut names) = (BTreeSet::new(), BTreeSet::new());
        for Keyspace { definition: MapKeyspace { id, name, .. }, .. } in &self.keyspaces {
            let valid = is_valid_name(name) && ids.insert(id) && names.insert(name);
            self.require(valid, "has an invalid or repeated keyspace")?;
        }
        for object in &self.objects {
            let fits = object.size <= OBJECT_BYTES_MAX && object.count <= OBJECT_ROWS_MAX;
            self.require(fits, "has an object that exceeds the limits of the format")?;
            let expected = self.keyspace(object.keyspace).is_some_and(|it| it.accepts(object));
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
        }
    }
}
