//! Finds the middle of a shard's bytes by reading about half of its rows.

use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_multiraft::Shard;
use quorate_placement::resharding::BoundarySearch;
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
        shard: &Shard,
        is_lane: bool,
    ) -> Result<SplitKeyOffer, StorageError> {
        let (started, applied) = (Instant::now(), shard.reader.applied());
        if let Some(last) = &self.last
            && (last.applied == applied || started < last.fresh_until)
        {
            return Ok(last.offer.clone());
        }
        let total = shard.reader.status().counts.bytes;
        let offer = read_rows(shard, total)?.finish().map(|boundary| SplitKeyOffer {
            balanced: boundary.below.min(total.saturating_sub(boundary.below))
                >= total / SHARE_DIVISOR,
            key: if is_lane { boundary.next_key } else { boundary.separator }.into(),
            hash: 0,
        });
        let offer = offer.unwrap_or_default();
        let fresh_until = started + started.elapsed().saturating_sub(PIN_TIME) * REUSE_FACTOR;
        self.last = Some(Found { offer: offer.clone(), applied, fresh_until });
        Ok(offer)
    }
}

fn read_rows(shard: &Shard, total: u64) -> Result<BoundarySearch, StorageError> {
    let (mut search, keyspace) = (BoundarySearch::new(total), shard.span.keyspace());
    let scan_from = |start| {
        let range = ScanRange { kind: RowKind::User, keyspace, start, end: None };
        shard.reader.pin().map(|pin| (pin.scan(&range, false), Instant::now()))
    };
    let (mut rows, mut pinned) = scan_from(Bytes::new())?;
    while !search.is_done()
        && let Some((row, record)) = rows.next().transpose()?
    {
        search.push(row.key(), (row.key().len() + size_with_value(&row, &record)) as u64);
        if pinned.elapsed() >= PIN_TIME {
            (rows, pinned) = scan_from([row.key(), &[0]].concat().into())?;
        }
    }
    Ok(search)
}
