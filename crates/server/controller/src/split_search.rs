//! Searches a replica's rows, or the keys that requests access, for a place to split it.

mod by_size;

use bytes::Bytes;
use quorate_multiraft::ReplicaHandle;
use quorate_placement::resharding::LoadSearch;
use quorate_proto::raft::v1::{FindSplitKeyRequest, SplitKeyOffer};
use quorate_proto::v1::Partitioner;
use quorate_storage::{RowKind, ScanRange, StorageError};
use quorate_util::platform::uptime;

use by_size::SizeSearch;

/// The state of one shard's searches between requests.
#[derive(Default)]
pub(crate) struct SplitSearch {
    by_load: LoadSearch,
    by_size: SizeSearch,
}

impl SplitSearch {
    /// Returns an offer, or `None` if the search needs more time. Blocks on the disk.
    ///
    /// A lane is split only at an existing key, which keeps later appends in its last shard.
    pub(crate) fn advance(
        &mut self,
        shard: &ReplicaHandle,
        partitioner: Partitioner,
        request: &FindSplitKeyRequest,
    ) -> Result<Option<SplitKeyOffer>, StorageError> {
        if !request.at_most.is_empty() {
            let key = last_key_up_to(shard, &request.at_most)?;
            return Ok(Some(SplitKeyOffer { key, ..Default::default() }));
        }
        let is_lane = partitioner == Partitioner::RoundRobin;
        let hashes = (!partitioner.splits_by_key()).then(|| shard.span.hashes());
        if !request.by_load {
            return self.by_size.run(shard, hashes, is_lane).map(Some);
        }
        let sample = || shard.stats.accesses.take();
        self.by_load.advance(uptime(), hashes, sample, |boundary| match is_lane {
            true => last_key_up_to(shard, &boundary.next_key).map(Into::into),
            false => Ok(boundary.separator),
        })
    }
}

/// Returns the greatest existing key that is at most `key`; empty if there is none.
fn last_key_up_to(shard: &ReplicaHandle, key: &[u8]) -> Result<Bytes, StorageError> {
    let (keyspace, end) = (shard.span.keyspace(), Some([key, &[0]].concat().into()));
    let range = ScanRange { kind: RowKind::User, keyspace, start: Bytes::new(), end };
    let last = shard.reader.pin()?.scan(&range, true).next().transpose()?;
    Ok(last.map(|(key, _)| Bytes::copy_from_slice(key.key())).unwrap_or_default())
}
