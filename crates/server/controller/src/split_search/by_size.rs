//! Finds the middle of a shard's bytes by reading half of its rows, or all for a hash.

use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_multiraft::ReplicaHandle;
use quorate_placement::resharding::{BoundarySearch, HashSearch};
use quorate_proto::raft::v1::SplitKeyOffer;
use quorate_raft::Index;
use quorate_storage::{RowKind, ScanRange, StorageError, size_with_value};

/// How long one pin is held. Pins keep overwritten rows in memory.
const PIN_TIME: Duration = Duration::from_millis(50);

/// The result of a slow search is reused for this multiple of its duration, which bounds the cost
/// of a large shard that cannot be split.
const REUSE_FACTOR: u32 = 50;

/// A split is balanced if each child gets at least 1/8 of the bytes.
const SHARE_DIVISOR: u64 = 8;

/// Caches the result of the last search.
#[derive(Default)]
pub(super) struct SizeSearch {
    last: Option<Found>,
}

struct Found {
    offer: SplitKeyOffer,
    applied: Index,
    /// Until when the offer is reused even if the shard changes.
    fresh_until: Instant,
}

impl SizeSearch {
    pub(super) fn run(
        &mut self,
        shard: &ReplicaHandle,
        hashes: Option<(u64, u64)>,
        is_lane: bool,
    ) -> Result<SplitKeyOffer, StorageError> {
        let (started, applied) = (Instant::now(), shard.reader.applied());
        if let Some(last) = &self.last
            && (last.applied == applied || started < last.fresh_until)
        {
            return Ok(last.offer.clone());
        }
        let total = shard.reader.status().counts.bytes;
        let (mut offer, mut lighter) = (SplitKeyOffer::default(), 0);
        if let Some(hashes) = hashes {
            let mut search = HashSearch::new(hashes);
            read_rows(shard, |key, bytes| {
                search.push(key, bytes);
                true
            })?;
            (offer.hash, lighter) = search.finish();
        } else {
            let mut search = BoundarySearch::new(total);
            read_rows(shard, |key, bytes| {
                search.push(key, bytes);
                !search.is_done()
            })?;
            if let Some(boundary) = search.finish() {
                lighter = boundary.below.min(total.saturating_sub(boundary.below));
                offer.key = if is_lane { boundary.next_key } else { boundary.separator }.into();
            }
        }
        offer.balanced = lighter > 0 && lighter >= total / SHARE_DIVISOR;
        let fresh_until = started + started.elapsed().saturating_sub(PIN_TIME) * REUSE_FACTOR;
        self.last = Some(Found { offer: offer.clone(), applied, fresh_until });
        Ok(offer)
    }
}

/// Passes each key and its size to `visit`, in order, for as long as that returns `true`.
fn read_rows(
    shard: &ReplicaHandle,
    mut visit: impl FnMut(&[u8], u64) -> bool,
) -> Result<(), StorageError> {
    let keyspace = shard.span.keyspace();
    let scan_from = |start| {
        let range = ScanRange { kind: RowKind::User, keyspace, start, end: None };
        shard.reader.pin().map(|pin| (pin.scan(&range, false), Instant::now()))
    };
    let (mut rows, mut pinned) = scan_from(Bytes::new())?;
    while let Some((row, record)) = rows.next().transpose()?
        && visit(row.key(), (row.key().len() + size_with_value(&row, &record)) as u64)
    {
        if pinned.elapsed() >= PIN_TIME {
            (rows, pinned) = scan_from([row.key(), &[0]].concat().into())?;
        }
    }
    Ok(())
}
