//! A shard's idempotency table, which deduplicates writes by a key that the client has chosen.
//!
//! It stores the same [`CachedResponse`] as the session table, and has the same time to live.
//! The two tables share no space, so neither can fill the other.
//!
//! - *Identity.* A row is named by the digests of the key and of the content, which covers the
//!   principal. Two shards may each have seen the key with other content, and their merge keeps
//!   both responses.
//! - *Expiry.* A response is returned for [`SessionLimits::ttl_ms`] of log time after it was
//!   stored. After that, the key is new again.
//! - *Limits.* New keys are rejected at [`SessionLimits::idempotency_bytes_max`], and those of a
//!   principal once it uses as much as the table has free. Live rows are never evicted.
//!
//! A row is its format (1), the log time at which it was stored (8 bytes, little-endian), and a
//! cached response without a client.

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

use bytes::Bytes;
use quorate_proto::content::CONTENT_DIGEST_BYTES;
use quorate_proto::limits::CLIENT_TAG_BYTES;
use quorate_storage::{RowKey, RowKind};

use crate::cached_response::{CachedOutcome, CachedResponse, Fingerprint, encode_row};
use crate::codec::RowReader;
use crate::command::PrincipalTag;
use crate::error::{ApplyError, DecodeError};
use crate::log_time::LogTime;
use crate::response::{Rejection, SessionLimitExceeded};
use crate::rows::RowTransaction;
use crate::session_id::WriteKey;
use crate::session_key::ClientTag;
use crate::sessions::{SessionCheck, SessionLimits, row_cost};

/// Takes the place of the keyspace id in the row key, where the rows of sessions have 0.
const TABLE: u32 = 1;
const FORMAT: u8 = 1;
const WHAT: &str = "the row of an idempotency key";

type Digest = [u8; CONTENT_DIGEST_BYTES];

/// A write with an idempotency key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyedWrite {
    key: Digest,
    content: Digest,
    principal: Option<PrincipalTag>,
}

impl KeyedWrite {
    /// Returns `None` unless `key` and `content` are digests.
    #[must_use]
    pub fn new(key: &[u8], content: &[u8], principal: Option<PrincipalTag>) -> Option<Self> {
        Some(Self { key: key.try_into().ok()?, content: content.try_into().ok()?, principal })
    }

    /// Returns the digest of the key, followed by that of the content.
    #[must_use]
    pub fn write_key(&self) -> WriteKey {
        let mut both = [0; 2 * CONTENT_DIGEST_BYTES];
        both[..CONTENT_DIGEST_BYTES].copy_from_slice(&self.key);
        both[CONTENT_DIGEST_BYTES..].copy_from_slice(&self.content);
        both
    }

    /// Returns the key of the row that caches its response.
    #[must_use]
    pub fn row_key(&self) -> RowKey {
        row_key(&self.write_key())
    }
}

fn row_key(id: &WriteKey) -> RowKey {
    RowKey::new(RowKind::Session, TABLE, id)
}

/// Returns whether a row of the kind [`RowKind::Session`] belongs to this table.
pub(crate) fn is_keyed(key: &RowKey) -> bool {
    key.keyspace() == TABLE
}

/// Returns when a row was stored, and its response.
pub(crate) fn decode_row(row: Bytes) -> Result<(LogTime, CachedResponse), DecodeError> {
    let response_bytes = row.len().saturating_sub(1 + size_of::<u64>());
    let mut reader = RowReader::new(row, WHAT);
    if reader.u8()? != FORMAT {
        return Err(reader.damaged("its format is not 1"));
    }
    let stored_at = LogTime(reader.u64()?);
    Ok((stored_at, CachedResponse::decode(reader.take(response_bytes)?)?))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct IndexedRow {
    stored_at: LogTime,
    principal: Option<PrincipalTag>,
    bytes: u32,
}

/// What a shard's table of idempotency keys holds, including expired rows that are not removed yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IdempotencyUsage {
    /// The size of the rows with the overhead of each, which is about the memory of their index.
    pub bytes: u64,
    /// The most of those bytes that belong to one principal.
    pub principal_bytes: u64,
    /// When the oldest row expires, in Unix milliseconds of log time; 0 without rows.
    pub next_expiry_ms: u64,
}

/// The index of a shard's rows of idempotency keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct IdempotencyTable {
    limits: SessionLimits,
    rows: BTreeMap<WriteKey, IndexedRow>,
    by_age: BTreeSet<(LogTime, WriteKey)>,
    bytes: u64,
    /// The bytes used by each principal; never 0.
    principals: BTreeMap<PrincipalTag, u64>,
}

impl IdempotencyTable {
    pub fn new(limits: SessionLimits) -> Self {
        let (rows, by_age, principals) = (BTreeMap::new(), BTreeSet::new(), BTreeMap::new());
        Self { limits, rows, by_age, bytes: 0, principals }
    }

    pub fn usage(&self) -> IdempotencyUsage {
        IdempotencyUsage {
            bytes: self.bytes,
            principal_bytes: self.principals.values().copied().max().unwrap_or(0),
            next_expiry_ms: self.by_age.first().map_or(0, |it| it.0.millis() + self.limits.ttl_ms),
        }
    }

    /// Indexes a stored row. Rows may be loaded in any order.
    pub fn load_row(&mut self, key: &RowKey, value: Bytes) -> Result<(), DecodeError> {
        let id = WriteKey::try_from(key.key())
            .map_err(|_| DecodeError::new(WHAT, "its key is not two digests"))?;
        let bytes = row_cost(key, &value);
        let (stored_at, response) = decode_row(value)?;
        self.add(id, IndexedRow { stored_at, principal: response.fingerprint.principal(), bytes });
        Ok(())
    }

    /// Removes a bounded number of expired rows, oldest first. Those that remain are ignored.
    pub fn expire(
        &mut self,
        now: LogTime,
        rows: &mut impl RowTransaction,
    ) -> Result<(), ApplyError> {
        for _ in 0..self.limits.expired_rows_per_entry {
            match self.by_age.first().copied() {
                Some((stored_at, id)) if !self.is_live(stored_at, now) => self.remove(&id, rows)?,
                _ => break,
            }
        }
        Ok(())
    }

    /// Checks a write of feature level `level` at log time `now`, without changing the table.
    pub fn admit(&self, write: &KeyedWrite, now: LogTime, level: u32) -> SessionCheck {
        let with_content = |byte| KeyedWrite { content: [byte; CONTENT_DIGEST_BYTES], ..*write };
        let same_key = self.rows.range(with_content(0).write_key()..=with_content(255).write_key());
        let (own_id, mut is_used) = (write.write_key(), false);
        for (id, row) in same_key {
            if row.principal == write.principal && self.is_live(row.stored_at, now) {
                if *id == own_id {
                    return SessionCheck::Duplicate;
                }
                is_used = true;
            }
        }
        let bytes_max = self.limits.idempotency_bytes_max(level);
        let free = bytes_max.saturating_sub(self.bytes);
        let own = write.principal.and_then(|it| self.principals.get(&it).copied()).unwrap_or(0);
        let full = |limit| SessionCheck::Rejected(Rejection::SessionsFull(limit));
        if is_used {
            SessionCheck::Rejected(Rejection::IdempotencyKeyReused)
        } else if free == 0 {
            full(SessionLimitExceeded::IdempotencyTable { bytes: bytes_max })
        } else if own >= free {
            full(SessionLimitExceeded::IdempotencyQuota { own, free })
        } else {
            SessionCheck::New
        }
    }

    /// Caches the outcome of a [`SessionCheck::New`] write.
    pub fn record(
        &mut self,
        write: &KeyedWrite,
        stored: &CachedOutcome,
        now: LogTime,
        rows: &mut impl RowTransaction,
    ) -> Result<(), ApplyError> {
        let (id, key) = (write.write_key(), write.row_key());
        // An expired row of the same write may remain.
        self.remove(&id, rows)?;
        let KeyedWrite { content, principal, .. } = *write;
        let client = ClientTag::from_bytes([0; CLIENT_TAG_BYTES]);
        let mut value = vec![FORMAT];
        value.extend(now.0.to_le_bytes());
        value.extend(encode_row(
            false,
            &Fingerprint::Sha256 { content, client, principal },
            0,
            stored,
        ));
        self.add(id, IndexedRow { stored_at: now, principal, bytes: row_cost(&key, &value) });
        Ok(rows.put(&key, value)?)
    }

    fn is_live(&self, stored_at: LogTime, now: LogTime) -> bool {
        now.0 < stored_at.0.saturating_add(self.limits.ttl_ms << 16)
    }

    fn add(&mut self, id: WriteKey, row: IndexedRow) {
        self.bytes += u64::from(row.bytes);
        if let Some(principal) = row.principal {
            *self.principals.entry(principal).or_default() += u64::from(row.bytes);
        }
        self.by_age.insert((row.stored_at, id));
        self.rows.insert(id, row);
    }

    fn remove(&mut self, id: &WriteKey, rows: &mut impl RowTransaction) -> Result<(), ApplyError> {
        let Some(row) = self.rows.remove(id) else { return Ok(()) };
        self.by_age.remove(&(row.stored_at, *id));
        self.bytes -= u64::from(row.bytes);
        if let Some(principal) = row.principal
            && let Entry::Occupied(mut own) = self.principals.entry(principal)
        {
            *own.get_mut() -= u64::from(row.bytes);
            if *own.get() == 0 {
                own.remove();
            }
        }
        Ok(rows.delete(&row_key(id))?)
    }
}

/// Returns the cached outcome of a [`SessionCheck::Duplicate`] write.
pub(crate) fn replay(
    write: &KeyedWrite,
    rows: &mut impl RowTransaction,
) -> Result<CachedOutcome, ApplyError> {
    let row = rows.get(&write.row_key())?.ok_or_else(|| DecodeError::new(WHAT, "it is missing"))?;
    Ok(decode_row(row)?.1.stored)
}
