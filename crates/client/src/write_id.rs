//! Write ids, with which a write can be retried or cancelled.

use std::error::Error;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_proto::limits::{SESSION_ID_BYTES, SESSION_WIRE_BYTES_MAX};

/// The id of a write. A write is applied at most once, however often it is sent with the same id.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct WriteId {
    /// The opaque session id returned by `OpenSession`, 24 to 64 bytes long.
    pub session: Bytes,
    /// The write's sequence number within the session, starting at 1.
    pub sequence: u64,
}

/// A shared cell that receives the id of a write just before it is sent; see
/// [`Put::note_write_id`](crate::Put::note_write_id).
#[derive(Clone, Debug, Default)]
pub struct WriteIdSlot(Arc<Mutex<NotedWrite>>);

#[derive(Debug, Default)]
struct NotedWrite {
    id: Option<WriteId>,
    anchor: Option<Bytes>,
}

impl WriteIdSlot {
    /// Returns the write's latest id, or `None` if the write has certainly not been sent.
    #[must_use]
    pub fn get(&self) -> Option<WriteId> {
        self.0.lock().id.clone()
    }

    /// Returns the key to pass to [`Client::cancel`](crate::Client::cancel), if the write is a
    /// transaction.
    #[must_use]
    pub fn anchor(&self) -> Option<Bytes> {
        self.0.lock().anchor.clone()
    }

    pub(crate) fn set(&self, write: WriteId) {
        self.0.lock().id = Some(write);
    }

    pub(crate) fn set_anchor(&self, anchor: Bytes) {
        self.0.lock().anchor = Some(anchor);
    }

    pub(crate) fn clear(&self) {
        *self.0.lock() = NotedWrite::default();
    }
}

impl fmt::Debug for WriteId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Formats the id as `SESSION/SEQUENCE`, with the session in hexadecimal.
impl fmt::Display for WriteId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", hex::encode(&self.session), self.sequence)
    }
}

/// The error returned when parsing a [`WriteId`] fails.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvalidWriteId;

impl Error for InvalidWriteId {}

impl fmt::Display for InvalidWriteId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (least, most) = (2 * SESSION_ID_BYTES, 2 * SESSION_WIRE_BYTES_MAX);
        write!(
            f,
            "expected the session in {least} to {most} hexadecimal digits, a slash and the \
             sequence (from 1)"
        )
    }
}

/// Parses the [`Display`](fmt::Display) format.
impl FromStr for WriteId {
    type Err = InvalidWriteId;

    fn from_str(text: &str) -> Result<WriteId, InvalidWriteId> {
        let (session, sequence) = text.split_once('/').ok_or(InvalidWriteId)?;
        let session = hex::decode(session).map_err(|_| InvalidWriteId)?;
        let sequence = sequence.parse().map_err(|_| InvalidWriteId)?;
        // The length of a session id depends on the node's version.
        let is_id = (SESSION_ID_BYTES..=SESSION_WIRE_BYTES_MAX).contains(&session.len());
        if !is_id || sequence == 0 {
            return Err(InvalidWriteId);
        }
        Ok(WriteId { session: session.into(), sequence })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_of_24_to_64_bytes_are_read_back() {
        for length in [24, 56, 64] {
            let id = WriteId { session: vec![0xab; length].into(), sequence: 7 };
            assert_eq!(id.to_string().parse(), Ok(id), "{length} bytes");
        }
        for length in [0, 23, 65] {
            let text = format!("{}/7", "ab".repeat(length));
            assert_eq!(text.parse::<WriteId>(), Err(InvalidWriteId), "{length} bytes");
        }
        let id = "ab".repeat(56);
        for text in [id.clone(), format!("{id}/"), format!("{id}/0"), format!("{id}b/1")] {
            assert_eq!(text.parse::<WriteId>(), Err(InvalidWriteId), "{text}");
        }
    }
}
