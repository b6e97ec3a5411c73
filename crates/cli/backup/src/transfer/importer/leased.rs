//! The treatment of keys with a lease, which exists only in the cluster that granted it.

use std::collections::HashSet;
use std::hash::BuildHasher;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use quorate_client::api::{ImportRow, ScanRow};

const EXAMPLES_MAX: usize = 10;

/// The number of leased keys whose later changes are followed.
const TRACKED_MAX: usize = 200_000;

/// What an importer does with keys that have a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeasedKeys {
    /// Delete them, as if their leases had ended.
    Omit,
    /// Import them without a lease, to expire after this time.
    Keep(Duration),
}

/// The keys with a lease that an importer has omitted or kept.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Leased {
    /// Their number. It is an upper bound if there were ever more than 200,000.
    pub count: u64,
    /// Up to ten of them.
    pub examples: Vec<Bytes>,
}

pub(super) struct LeasePolicy {
    action: LeasedKeys,
    /// The hashes of the keys whose last row had a lease.
    tracked: HashSet<u64>,
    untracked: u64,
    examples: Vec<Bytes>,
}

impl LeasePolicy {
    pub fn new(action: LeasedKeys) -> LeasePolicy {
        LeasePolicy { action, tracked: HashSet::new(), untracked: 0, examples: Vec::new() }
    }

    pub fn reset(&mut self) {
        *self = LeasePolicy::new(self.action);
    }

    pub fn convert(&mut self, row: ScanRow, deleted: bool) -> ImportRow {
        let ScanRow { key, value, expires_at_ms, lease_id, .. } = row;
        let is_leased = lease_id != 0 && !deleted;
        if is_leased || !self.tracked.is_empty() {
            self.track(&key, is_leased);
        }
        match self.action {
            LeasedKeys::Keep(ttl) if is_leased => {
                let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
                let own = if expires_at_ms == 0 { u64::MAX } else { expires_at_ms };
                let expires_at_ms = now.saturating_add(ttl).as_millis().min(own.into()) as u64;
                ImportRow { key, value, expires_at_ms, ..Default::default() }
            }
            // An earlier value of an omitted key must not remain.
            _ if deleted || is_leased => ImportRow { key, deleted: true, ..Default::default() },
            _ => ImportRow { key, value, expires_at_ms, ..Default::default() },
        }
    }

    fn track(&mut self, key: &Bytes, is_leased: bool) {
        let hash = self.tracked.hasher().hash_one(key);
        if !is_leased {
            if self.tracked.remove(&hash) {
                self.examples.retain(|example| example != key);
            }
        } else if self.tracked.len() >= TRACKED_MAX {
            self.untracked += u64::from(!self.tracked.contains(&hash));
        } else if self.tracked.insert(hash) && self.examples.len() < EXAMPLES_MAX {
            self.examples.push(Bytes::copy_from_slice(key));
        }
    }

    pub fn summary(&self) -> Leased {
        let count = self.tracked.len() as u64 + self.untracked;
        Leased { count, examples: self.examples.clone() }
    }
}
