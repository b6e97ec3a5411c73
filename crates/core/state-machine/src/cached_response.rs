//! Cached responses: the session rows that deduplicate retried writes.
//!
//! The row key is the session id (24 bytes) followed by the sequence (8 bytes, big-endian), so rows
//! sort by creation time, session and sequence. The feature level of the command selects the
//! format, which the row then keeps. Fixed-width integers are little-endian; *var* is LEB128.
//!
//! | bytes | field |
//! |---|---|
//! | 1 | format: 1 at level 1, 2 from level 2, 3 if the command has a principal |
//! | 1 | flags: 1 last write of the session, 2 cancelled, 4 applied, 8 rejected |
//! | 8 | format 1: content hash, or 0 if cancelled |
//! | 16, 16 | formats 2 and 3: content digest, or zeros if cancelled; client tag |
//! | 16 | format 3: principal tag |
//! | 8 | `answered_below`: the client has acknowledged all lower sequences |
//!
//! A rejected write (a failed increment) continues with:
//!
//! | bytes | field |
//! |---|---|
//! | var | position of the operation |
//! | 1 | 0 the value of its key is not a number · 1 the sum does not fit 64 bits |
//!
//! A write that was neither cancelled nor rejected continues with:
//!
//! | bytes | field |
//! |---|---|
//! | var | index of the entry |
//! | 8 | log time of the entry |
//! | var | number of operations |
//! | … | each result; see [`OperationResult::encode`] |
//!
//! A write without a principal stays in format 2.
//!
//! Values read by gets are not cached. Previous values are cached up to 1 KiB per response.
//!
//! A transaction has format 4. It begins like format 2 or, with flag 16, like format 3, and its
//! only other flag is 1. It continues with:
//!
//! | bytes | field |
//! |---|---|
//! | var | index of the Txn or Decide entry |
//! | 8 | commit time |
//! | var | number of Prepare entries |
//! | var, var | each one: shard and index |
//! | var, n | a `ProgramOutcome` message; from level 8 with 1 KiB of values and rows, else none |

use std::borrow::Cow;

use bytes::Bytes;
use prost::Message;
use quorate_proto::{
    content::{CONTENT_DIGEST_BYTES, content_digest, content_hash},
    limits::{SESSION_ID_BYTES, STORED_PREVIOUS_BYTES_MAX},
    raft::v1::{CommandOperation, ProgramOutcome},
    v1::SessionTokenPart,
};
use quorate_storage::{RowKey, RowKind};

use super::{
    codec::{RowReader, put_bytes, put_varint},
    command::PrincipalTag,
    error::DecodeError,
    log_time::LogTime,
    operation::{NotANumber, OperationResult},
    response::{CommandResponse, Rejection, TxnResponse, WriteResult},
};
use crate::{session_id::SessionId, session_key::ClientTag};

const FORMAT_1: u8 = 1;
const FORMAT_2: u8 = 2;
const FORMAT_3: u8 = 3;
const FORMAT_TXN: u8 = 4;

mod row_flag {
    pub const LAST: u8 = 1;
    pub const CANCELLED: u8 = 2;
    pub const APPLIED: u8 = 4;
    pub const REJECTED: u8 = 8;
    pub const PRINCIPAL: u8 = 16;
    pub const OF_WRITES: u8 = LAST | CANCELLED | APPLIED | REJECTED;
    pub const OF_TXNS: u8 = LAST | PRINCIPAL;
}

/// A row of the session table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CachedResponse {
    /// Whether the session ended with this write.
    pub last: bool,
    /// Identifies the write and its owner.
    pub fingerprint: Fingerprint,
    /// The client has acknowledged all lower sequences.
    pub answered_below: u64,
    /// The outcome of the write.
    pub stored: CachedOutcome,
}

/// Identifies a write's content and owner, to tell a retry from a reused sequence. The variant
/// depends on the command's feature level and selects the row format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fingerprint {
    /// Level 1, which does not track clients.
    Xxh3 {
        /// The [`content_hash`] of the operations; 0 for a Cancel.
        content: u64,
    },
    /// Level 2 and above.
    Sha256 {
        /// The [`content_digest`] of the operations; zeros for a Cancel.
        content: [u8; CONTENT_DIGEST_BYTES],
        /// The client whose quota the row is charged to.
        client: ClientTag,
        /// The principal that the session belongs to.
        principal: Option<PrincipalTag>,
    },
}

impl Fingerprint {
    /// Returns the client, or `None` if it is not known.
    pub fn client(&self) -> Option<ClientTag> {
        match self {
            Fingerprint::Xxh3 { .. } => None,
            Fingerprint::Sha256 { client, .. } => Some(*client),
        }
    }

    /// Returns the principal, or `None` if the write had none.
    pub fn principal(&self) -> Option<PrincipalTag> {
        match self {
            Fingerprint::Xxh3 { .. } => None,
            Fingerprint::Sha256 { principal, .. } => *principal,
        }
    }

    /// Returns the content digest, or `None` at level 1.
    pub fn digest(&self) -> Option<&[u8; CONTENT_DIGEST_BYTES]> {
        match self {
            Fingerprint::Xxh3 { .. } => None,
            Fingerprint::Sha256 { content, .. } => Some(content),
        }
    }

    /// Returns whether this identifies the write with these `operations`, whose own fingerprint is
    /// `other`. If the levels differ, the operations are rehashed at the row's level.
    pub fn matches(&self, other: &Fingerprint, operations: &[CommandOperation]) -> bool {
        match (self, other) {
            (Fingerprint::Xxh3 { content }, Fingerprint::Xxh3 { content: other }) => {
                content == other
            }
            (Fingerprint::Xxh3 { content }, Fingerprint::Sha256 { .. }) => {
                *content == content_hash(operations)
            }
            (Fingerprint::Sha256 { content, .. }, Fingerprint::Sha256 { content: other, .. }) => {
                content == other
            }
            (Fingerprint::Sha256 { content, .. }, Fingerprint::Xxh3 { .. }) => {
                *content == content_digest(operations, None)
            }
        }
    }

    /// Returns the fingerprint of a cancelled sequence: the same owner and no content.
    pub fn cancelled(self) -> Fingerprint {
        match self {
            Fingerprint::Xxh3 { .. } => Fingerprint::Xxh3 { content: 0 },
            Fingerprint::Sha256 { client, principal, .. } => {
                Fingerprint::Sha256 { content: [0; CONTENT_DIGEST_BYTES], client, principal }
            }
        }
    }
}

/// The cached outcome of a sequence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CachedOutcome {
    /// The write was not applied and never will be.
    Cancelled,
    /// The write was rejected and changed nothing.
    NotANumber(NotANumber),
    /// The write was evaluated.
    Completed(WriteResult),
    /// A transaction was evaluated or refused.
    Transaction(Box<TxnResponse>),
}

impl CachedOutcome {
    /// Returns the outcome to store for a command of feature level `level`. Encoding cannot do this
    /// for a transaction, because a row is encoded again by commands of other levels.
    pub(crate) fn trimmed(&self, level: u32) -> Cow<'_, Self> {
        let Self::Transaction(response) = self else { return Cow::Borrowed(self) };
        let mut response = response.clone();
        if let Some(result) = &mut response.outcome.result {
            result.trim_for_cache(level);
        }
        Cow::Owned(Self::Transaction(response))
    }
}

impl From<CachedOutcome> for CommandResponse {
    fn from(stored: CachedOutcome) -> Self {
        match stored {
            CachedOutcome::Cancelled => Self::Cancelled,
            CachedOutcome::NotANumber(reason) => Self::Rejected(Rejection::NotANumber(reason)),
            CachedOutcome::Completed(result) => Self::Completed(result),
            CachedOutcome::Transaction(response) => Self::Transaction(response),
        }
    }
}

impl From<Result<WriteResult, NotANumber>> for CachedOutcome {
    fn from(decided: Result<WriteResult, NotANumber>) -> Self {
        match decided {
            Ok(done) => Self::Completed(done),
            Err(reason) => Self::NotANumber(reason),
        }
    }
}

/// Returns the key of the row of a session's sequence.
pub fn response_key(session: &SessionId, sequence: u64) -> RowKey {
    RowKey::new(RowKind::Session, 0, &session.write_key(sequence))
}

/// Decodes the session and sequence from a row key.
pub fn decode_response_key(key: &RowKey) -> Result<(SessionId, u64), DecodeError> {
    let parts = || {
        let (id, sequence) = key.key().split_at_checked(SESSION_ID_BYTES)?;
        Some((SessionId::from_slice(id)?, u64::from_be_bytes(sequence.try_into().ok()?)))
    };
    parts().ok_or_else(|| {
        DecodeError::new("the key of a session row", "it is not a session id and a sequence")
    })
}

impl CachedResponse {
    /// Encodes the row.
    pub fn encode(&self) -> Vec<u8> {
        encode_row(self.last, &self.fingerprint, self.answered_below, &self.stored)
    }

    /// Decodes a row. Never panics on arbitrary input.
    pub fn decode(row: Bytes) -> Result<Self, DecodeError> {
        let mut reader = RowReader::new(row, "a session row");
        let format = reader.u8()?;
        let known_flags = match format {
            FORMAT_1..=FORMAT_3 => row_flag::OF_WRITES,
            FORMAT_TXN => row_flag::OF_TXNS,
            _ => return Err(reader.damaged("its format is not 1 to 4")),
        };
        let flags = reader.u8()?;
        let decision = flags & (row_flag::CANCELLED | row_flag::APPLIED | row_flag::REJECTED);
        if flags & !known_flags != 0 || decision.count_ones() > 1 {
            return Err(reader.damaged("it has unknown flags"));
        }
        let has_principal = format == FORMAT_3 || flags & row_flag::PRINCIPAL != 0;
        let fingerprint = match format {
            FORMAT_1 => Fingerprint::Xxh3 { content: reader.u64()? },
            _ => Fingerprint::Sha256 {
                content: reader.array()?,
                client: ClientTag::from_bytes(reader.array()?),
                principal: has_principal.then(|| reader.array()).transpose()?,
            },
        };
        let answered_below = reader.u64()?;
        let stored = match decision {
            _ if format == FORMAT_TXN => CachedOutcome::Transaction(decode_txn(&mut reader)?),
            row_flag::CANCELLED => CachedOutcome::Cancelled,
            row_flag::REJECTED => CachedOutcome::NotANumber(decode_not_a_number(&mut reader)?),
            decision => CachedOutcome::Completed(decode_write_result(
                &mut reader,
                decision == row_flag::APPLIED,
            )?),
        };
        reader.end()?;
        Ok(Self { last: flags & row_flag::LAST != 0, fingerprint, answered_below, stored })
    }
}

/// Encodes a row from borrowed fields.
pub(super) fn encode_row(
    last: bool,
    fingerprint: &Fingerprint,
    answered_below: u64,
    stored: &CachedOutcome,
) -> Vec<u8> {
    let mut out = Vec::with_capacity(72);
    let mut flags = if last { row_flag::LAST } else { 0 };
    flags |= match stored {
        CachedOutcome::Cancelled => row_flag::CANCELLED,
        CachedOutcome::NotANumber(_) => row_flag::REJECTED,
        CachedOutcome::Completed(done) if done.applied => row_flag::APPLIED,
        CachedOutcome::Transaction(_) if fingerprint.principal().is_some() => row_flag::PRINCIPAL,
        CachedOutcome::Completed(_) | CachedOutcome::Transaction(_) => 0,
    };
    match fingerprint {
        Fingerprint::Xxh3 { content } => {
            out.extend_from_slice(&[FORMAT_1, flags]);
            out.extend_from_slice(&content.to_le_bytes());
        }
        Fingerprint::Sha256 { content, client, principal } => {
            let format = match (stored, principal) {
                (CachedOutcome::Transaction(_), _) => FORMAT_TXN,
                (_, Some(_)) => FORMAT_3,
                (_, None) => FORMAT_2,
            };
            out.extend_from_slice(&[format, flags]);
            out.extend_from_slice(content);
            out.extend_from_slice(client.as_bytes());
            out.extend(principal.iter().flatten());
        }
    }
    out.extend_from_slice(&answered_below.to_le_bytes());
    match stored {
        CachedOutcome::Cancelled => {}
        CachedOutcome::NotANumber(NotANumber { operation, overflow }) => {
            put_varint(&mut out, *operation as u64);
            out.push(u8::from(*overflow));
        }
        CachedOutcome::Completed(done) => {
            put_varint(&mut out, done.index);
            out.extend_from_slice(&done.log_time.0.to_le_bytes());
            put_varint(&mut out, done.results.len() as u64);
            let mut previous_budget = STORED_PREVIOUS_BYTES_MAX;
            for result in &done.results {
                result.encode(&mut out, done.index, done.log_time, &mut previous_budget);
            }
        }
        CachedOutcome::Transaction(response) => encode_txn(&mut out, response),
    }
    out
}

fn encode_txn(out: &mut Vec<u8>, response: &TxnResponse) {
    put_varint(out, response.index);
    out.extend_from_slice(&response.log_time.0.to_le_bytes());
    put_varint(out, response.prepared.len() as u64);
    for part in &response.prepared {
        put_varint(out, part.shard);
        put_varint(out, part.index);
    }
    put_bytes(out, &response.outcome.encode_to_vec());
}

fn decode_txn(reader: &mut RowReader) -> Result<Box<TxnResponse>, DecodeError> {
    let (index, log_time) = (reader.varint()?, LogTime(reader.u64()?));
    let mut prepared = Vec::new();
    for _ in 0..reader.varint()? {
        prepared.push(SessionTokenPart { shard: reader.varint()?, index: reader.varint()? });
    }
    let outcome = ProgramOutcome::decode(reader.bytes()?)
        .map_err(|_| reader.damaged("the outcome of its transaction does not decode"))?;
    Ok(Box::new(TxnResponse { outcome, replayed: true, index, log_time, prepared }))
}

fn decode_not_a_number(reader: &mut RowReader) -> Result<NotANumber, DecodeError> {
    let operation = reader.varint()? as usize;
    let overflow = match reader.u8()? {
        0 => false,
        1 => true,
        _ => return Err(reader.damaged("it has an unknown kind of rejection")),
    };
    Ok(NotANumber { operation, overflow })
}

fn decode_write_result(reader: &mut RowReader, applied: bool) -> Result<WriteResult, DecodeError> {
    let index = reader.varint()?;
    let log_time = LogTime(reader.u64()?);
    let count = reader.varint()?;
    // Do not preallocate: the count may be corrupt.
    let mut results = Vec::new();
    for _ in 0..count {
        results.push(OperationResult::decode(reader, index, log_time)?);
    }
    Ok(WriteResult { applied, replayed: true, index, log_time, results })
}
