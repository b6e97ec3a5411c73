//! Reads due keys from a shard's expiry rows.

use bytes::Bytes;
use quorate_multiraft::ReplicaHandle;
use quorate_state_machine::{ApplyError, decode_expiry_key, expiry_key};
use quorate_storage::{RowKind, ScanRange};

/// Stands for the absence of a deadline.
pub(crate) const NEVER: u64 = u64::MAX;

const PAGE_KEYS: usize = 1_024;
const PAGE_BYTES: usize = 1 << 20;

/// How far a read looks for the next deadline. Every renewed key leaves a tombstone in the future,
/// and the read has to step over each.
const LOOKAHEAD_MS: u64 = 10_000;

/// A place in the order of the expiry rows.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    pub deadline_ms: u64,
    pub key: Bytes,
}

impl Position {
    /// Returns the place before all keys with this deadline.
    pub fn before(deadline_ms: u64) -> Self {
        Self { deadline_ms, key: Bytes::new() }
    }

    fn bound(&self, keyspace: u32) -> Bytes {
        Bytes::copy_from_slice(expiry_key(keyspace, self.deadline_ms, &self.key).key())
    }
}

/// Consecutive due keys.
pub(super) struct Page {
    /// Those without an intent, in order.
    pub free: Vec<Position>,
    /// Those with an intent, in order.
    pub locked: Vec<Position>,
    /// Where the following page starts.
    pub next: Position,
}

impl Page {
    /// Reads the keys from `start` on that are due at `now_ms`. May block on the disk.
    pub fn read(shard: &ReplicaHandle, start: &Position, now_ms: u64) -> Result<Self, ApplyError> {
        let (watermark, pin) = (shard.watermark(), shard.reader.pin_internal());
        let mut page = Self { free: Vec::new(), locked: Vec::new(), next: Position::before(NEVER) };
        let counts = pin.applied_state().counts;
        if counts.other_bytes == counts.history_bytes {
            return Ok(page);
        }
        page.next = Position::before(now_ms.saturating_add(LOOKAHEAD_MS));
        let keyspace = shard.span.keyspace();
        let (start, end) = (start.bound(keyspace), Some(page.next.bound(keyspace)));
        let range = ScanRange { kind: RowKind::Expiry, keyspace, start, end };
        let mut bytes = 0;
        for (count, row) in pin.scan(&range, false).enumerate() {
            let (row_key, _) = row?;
            let (deadline_ms, key) = decode_expiry_key(&row_key)?;
            let position = Position { deadline_ms, key: Bytes::copy_from_slice(key) };
            if deadline_ms > now_ms || count == PAGE_KEYS || bytes >= PAGE_BYTES {
                page.next = position;
                break;
            }
            bytes += key.len();
            let keys = if watermark.is_locked(key) { &mut page.locked } else { &mut page.free };
            keys.push(position);
        }
        Ok(page)
    }
}
