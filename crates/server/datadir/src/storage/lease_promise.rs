//! Persists the longest lease promise: how long this node's replicas may have promised their
//! leaders not to vote for another. A restarted node must honour it even if leases are now
//! disabled.

use std::time::Duration;

use quorate_storage::{NodeRecords, StorageError};

/// The record holds milliseconds as a little-endian `u64`.
const RECORD: &str = "promises";

/// Returns the longest promise of this or any earlier run, persisting it first. `own` is this run's
/// promise, or zero without leases.
///
/// # Errors
/// A read or write failed, or the record is damaged.
pub(super) fn longest(own: Duration, records: &NodeRecords) -> Result<Duration, StorageError> {
    let before = records.get(RECORD)?.map_or(Ok(0), |bytes| {
        let number = <[u8; 8]>::try_from(bytes.as_slice()).map(u64::from_le_bytes);
        let what = || format!("the lease promise record has {} bytes, not 8", bytes.len());
        number.map_err(|_| StorageError::Damaged { what: what() })
    })?;
    let own = own.as_millis() as u64;
    if own > before {
        records.put(RECORD, &own.to_le_bytes())?;
    }
    Ok(Duration::from_millis(before.max(own)))
}

#[cfg(test)]
mod tests {
    use quorate_storage::{Database, DatabaseOptions};

    use super::*;

    #[test]
    fn promises_are_remembered_by_a_start_without_leases() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let database = Database::open(dir.path(), DatabaseOptions::default()).expect("it is empty");
        let records = NodeRecords::open(&database).expect("it has no records");
        let start = |own| {
            let longest = longest(Duration::from_millis(own), &records);
            longest.expect("the record is sound").as_millis()
        };
        assert_eq!(start(0), 0);
        assert_eq!(start(600), 600);
        assert_eq!(start(200), 600, "it may follow within the longer time");
        assert_eq!(start(0), 600);
    }
}
