//! Remembers how many keys the paged lists in progress have left.

use std::collections::VecDeque;

use parking_lot::Mutex;
use quorate_proto::etcdserverpb::RangeRequest;
use quorate_proto::span::KeyRange;
use quorate_state_machine::etcd::Listing;

/// The oldest are forgotten beyond this number. Their next page then counts its keys again.
const LISTINGS_MAX: usize = 256;

/// Listings with the ids of their keyspaces, oldest first.
#[derive(Default)]
pub(super) struct Listings(Mutex<VecDeque<(u32, Listing)>>);

impl Listings {
    /// Removes and returns the listing that ends closest before a page.
    pub fn take(&self, keyspace: u32, page: &RangeRequest) -> Option<Listing> {
        let revision = u64::try_from(page.revision).ok().filter(|revision| *revision > 0)?;
        let (keys, mut all) = (KeyRange::of(&page.key, &page.range_end), self.0.lock());
        let earlier = all.iter().enumerate();
        let earlier =
            earlier.filter(|(_, (id, it))| *id == keyspace && it.precedes(revision, &keys));
        let (closest, _) = earlier.max_by_key(|(_, (_, listing))| &listing.keys.start)?;
        all.remove(closest).map(|(_, listing)| listing)
    }

    pub fn insert(&self, keyspace: u32, listing: Listing) {
        let mut all = self.0.lock();
        if all.len() == LISTINGS_MAX {
            all.pop_front();
        }
        all.push_back((keyspace, listing));
    }
}
