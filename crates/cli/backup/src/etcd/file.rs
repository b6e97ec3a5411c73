//! Converts the keys and leases of a snapshot file.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use flate2::read::MultiGzDecoder;
use indexmap::IndexMap;
use prost::Message;
use quorate_client::api::{ImportRow, LeaseRow};
use quorate_etcd_snapshot::{Change, Reader};
use quorate_proto::etcdserverpb::{KeyValue, SnapshotLease};
use quorate_proto::grant::ShownKey;
use quorate_proto::limits::{KEY_BYTES_MAX, VALUE_BYTES_CEILING};
use xxhash_rust::xxh3::xxh3_128;

use crate::error::{Error, Result};
use crate::observer::Observer;

/// What a snapshot has.
#[derive(Clone, Debug, Default)]
pub struct Contents {
    /// Its revision.
    pub revision: u64,
    /// The keys at etcd's last compaction, and the puts and deletions since.
    pub changes: u64,
    /// Their size.
    pub bytes: u64,
    /// The number of leases.
    pub leases: u64,
    /// The users, which are left out.
    pub users: Vec<String>,
    /// The roles, which are left out.
    pub roles: Vec<String>,
    /// Describes each key that exceeds a limit at that revision.
    pub oversized: Vec<String>,
}

pub(super) struct SnapshotFile<'p> {
    path: &'p Path,
    reader: Reader,
}

impl<'p> SnapshotFile<'p> {
    pub fn open(path: &'p Path) -> Result<Self> {
        let open = || match path.metadata()?.is_file() {
            true => Reader::open(decompressed(File::open(path)?)?),
            false => Err(io::Error::other("a snapshot must be a regular file")),
        };
        Ok(Self { path, reader: open().map_err(|error| failure(path, &error))? })
    }

    /// Reads all of the file.
    pub fn check(&self, skip_hash_check: bool, observer: &dyn Observer) -> Result<Contents> {
        observer.begin(Some(self.reader.size()));
        if !self.named(self.reader.verify(|bytes| observer.advance(0, bytes)))? && !skip_hash_check
        {
            return self.named(Err(invalid(
                "the snapshot does not end with a checksum; if it is a copy of a stopped member's \
                 file snap/db, use --skip-hash-check",
            )));
        }
        let revision = self.named(self.reader.compact_revision())?.max(1);
        let (users, roles) = self.named(self.reader.users_and_roles())?;
        let leases = self.leases()?.try_fold(0, |count, lease| lease.map(|_| count + 1))?;
        let mut contents = Contents { revision, users, roles, leases, ..Contents::default() };
        let mut oversized = IndexMap::new();
        observer.begin(None);
        for change in self.named(self.reader.changes())? {
            let change = self.named(change)?;
            let (ImportRow { key, value, deleted, .. }, bytes) = self.named(row(&change))?;
            if !deleted && (key.len() > KEY_BYTES_MAX || value.len() > VALUE_BYTES_CEILING) {
                let (shown, sizes) = (ShownKey(&key), (key.len(), value.len()));
                let text = format!("{shown} has {} bytes, and its value {}", sizes.0, sizes.1);
                oversized.insert(xxh3_128(&key), text);
            } else if !oversized.is_empty() {
                oversized.swap_remove(&xxh3_128(&key));
            }
            contents.revision = contents.revision.max(change.revision);
            (contents.changes, contents.bytes) = (contents.changes + 1, contents.bytes + bytes);
            observer.advance(1, bytes);
        }
        Ok(Contents { oversized: oversized.into_values().collect(), ..contents })
    }

    /// Returns what the keys will count towards a quota. It needs memory for a hash of each key.
    pub fn usage(&self) -> Result<u64> {
        let mut sizes = HashMap::new();
        for row in self.rows()? {
            match row?.0 {
                Some(row) if row.deleted => _ = sizes.remove(&xxh3_128(&row.key)),
                Some(row) => _ = sizes.insert(xxh3_128(&row.key), stored_bytes(&row)),
                None => {}
            }
        }
        Ok(sizes.values().sum())
    }

    /// Returns the row for each change, unless its key is too long, and its size in the file.
    pub fn rows(&self) -> Result<impl Iterator<Item = Result<(Option<ImportRow>, u64)>>> {
        Ok(self.named(self.reader.changes())?.map(|change| {
            let (mut row, bytes) = self.named(change.and_then(|change| row(&change)))?;
            if row.value.len() > VALUE_BYTES_CEILING {
                // An earlier value must not remain.
                row = ImportRow { key: row.key, deleted: true, ..ImportRow::default() };
            }
            Ok((Some(row).filter(|row| row.key.len() <= KEY_BYTES_MAX), bytes))
        }))
    }

    pub fn leases(&self) -> Result<impl Iterator<Item = Result<LeaseRow>>> {
        let leases = self.named(self.reader.leases())?;
        Ok(leases.map(|encoded| self.named(encoded.and_then(|it| lease(&it)))))
    }

    fn named<T>(&self, result: io::Result<T>) -> Result<T> {
        result.map_err(|error| failure(self.path, &error))
    }
}

/// Returns the file or, if gzip has compressed it, a temporary file with its content.
fn decompressed(file: File) -> io::Result<File> {
    let mut start = [0; 2];
    if file.read_exact_at(&mut start, 0).is_err() || start != [0x1f, 0x8b] {
        return Ok(file);
    }
    let unwritable = |error: io::Error| {
        let directory = std::env::temp_dir();
        io::Error::other(format!(
            "cannot decompress it into {} (TMPDIR): {error}",
            directory.display()
        ))
    };
    let mut copy = tempfile::tempfile().map_err(unwritable)?;
    let (mut decoder, mut buffer) = (MultiGzDecoder::new(file), vec![0; 1 << 20]);
    loop {
        match decoder.read(&mut buffer) {
            Ok(0) => return Ok(copy),
            Ok(bytes) => copy.write_all(&buffer[..bytes]).map_err(unwritable)?,
            Err(error) => return Err(invalid(&format!("cannot decompress it: {error}"))),
        }
    }
}

/// Returns the size of a key and its record: a header, optional fields, the value, and for a large
/// value the reference to it.
fn stored_bytes(row: &ImportRow) -> u64 {
    let optional = usize::from(row.lease_id != 0) + usize::from(row.overwrites != 0);
    let reference = if row.value.len() > 512 { 28 } else { 0 };
    (row.key.len() + 26 + 8 * optional + row.value.len() + reference) as u64
}

fn row(&Change { revision, is_deletion, ref encoded }: &Change) -> io::Result<(ImportRow, u64)> {
    let damaged = || invalid(&format!("the snapshot is damaged: revision {revision} is malformed"));
    let kv = KeyValue::decode(encoded.clone()).ok().filter(|kv| !kv.key.is_empty());
    let KeyValue { key, value, create_revision, mod_revision, version, lease } =
        kv.ok_or_else(damaged)?;
    let is_plausible = mod_revision.cast_unsigned() == revision
        && (1..=mod_revision).contains(&create_revision)
        && version > 0;
    let row = match is_deletion {
        true => ImportRow { key, deleted: true, ..ImportRow::default() },
        false if is_plausible => ImportRow {
            key,
            value,
            revision,
            create_revision: create_revision.cast_unsigned(),
            overwrites: version.cast_unsigned() - 1,
            lease_id: lease.cast_unsigned(),
            ..ImportRow::default()
        },
        false => return Err(damaged()),
    };
    Ok((row, encoded.len() as u64))
}

/// As after a restart of etcd, a lease has its whole time, unless etcd has recorded the rest.
fn lease(encoded: &[u8]) -> io::Result<LeaseRow> {
    let row =
        SnapshotLease::decode(encoded).ok().map(|SnapshotLease { id, ttl, remaining_ttl }| {
            let remaining = if remaining_ttl > 0 { remaining_ttl.min(ttl) } else { ttl };
            let [ttl, remaining] = [ttl, remaining]
                .map(|it| Duration::from_secs(it.max(1).cast_unsigned()).try_into().ok());
            LeaseRow { id: id.cast_unsigned(), ttl, remaining, ..LeaseRow::default() }
        });
    row.filter(LeaseRow::is_valid)
        .ok_or_else(|| invalid("the snapshot is damaged: a lease is malformed"))
}

fn invalid(message: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, message)
}

fn failure(path: &Path, error: &io::Error) -> Error {
    let message = format!("{}: {error}", path.display());
    if error.kind() == ErrorKind::InvalidData {
        Error::Refused(message)
    } else {
        Error::Invalid(message)
    }
}
