//! The only code that changes user rows. It keeps the rows that are derived from them consistent.

use bytes::Bytes;
use quorate_proto::v1::ChangeCause;
use quorate_proto::version::SUCCESSION_LEVEL;
use quorate_storage::RowKey;

use crate::error::ApplyError;
use crate::expiry::{DeadlineHint, expiry_key};
use crate::history::{HistoryState, row::ChangeRow};
use crate::leases::{LeaseHints, attachment_key, lease_key};
use crate::log_time::LogTime;
use crate::record::{Record, StoredRecord};
use crate::rows::RowTransaction;
use crate::value::RowValue;

/// The position and the times of the entry being applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryPosition {
    /// The log index.
    pub index: u64,
    /// The revision of the written keys: the index, unless the shard counts its revisions.
    pub revision: u64,
    /// The term of the entry.
    pub term: u64,
    /// The log time.
    pub log_time: LogTime,
    /// The proposer's clock in Unix milliseconds, which sets and fires deadlines; 0 means none.
    pub clock_ms: u64,
    /// The command's feature level. It selects the rules, so that all versions agree on the result.
    pub level: u32,
}

/// A change to one key.
pub(crate) struct Change<'a> {
    pub key: &'a RowKey,
    /// The stored record, which callers have read already.
    pub current: Option<&'a StoredRecord>,
    /// The new value; `None` deletes the key.
    pub value: Option<Bytes>,
    pub lifetime: Lifetime,
    /// The entry being applied.
    pub entry: EntryPosition,
    /// The entry's log time, or the commit time of the transaction that it resolves.
    pub commit_time: LogTime,
    pub cause: ChangeCause,
    /// Orders the changes of one entry for etcd's watchers. Equal positions are in key order.
    pub position: u64,
}

/// What deletes a value, other than a write.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Lifetime {
    /// The deadline, in Unix milliseconds.
    pub expiry: Option<u64>,
    pub lease: Option<u64>,
}

impl Lifetime {
    /// Creates a lifetime from fields in which 0 means none.
    pub fn new(expires_at_ms: u64, lease_id: u64) -> Self {
        let [expiry, lease] = [expires_at_ms, lease_id].map(|it| (it != 0).then_some(it));
        Self { expiry, lease }
    }

    /// Returns this lifetime if it has a deadline or a lease, and otherwise `other`.
    pub fn or(self, other: Self) -> Self {
        if self == Self::default() { other } else { self }
    }

    pub fn of<V>(record: Option<&Record<V>>) -> Self {
        record.map(|it| Self { expiry: it.expiry, lease: it.lease }).unwrap_or_default()
    }
}

/// Whether a write to an existing key makes a new holder of it, with a new fence.
#[derive(Clone, Copy)]
pub(crate) enum Succession {
    Never,
    /// If it attaches another lease. The create revision stays, as it does in etcd.
    ByLease,
    /// The same transaction has deleted the key, so it is created again.
    Recreated,
}

impl Succession {
    /// Returns the rule for the commands of a feature level.
    pub fn at(level: u32) -> Self {
        if level >= SUCCESSION_LEVEL { Self::ByLease } else { Self::Never }
    }

    /// Completes the record that replaces `current`.
    pub fn adjust<V>(self, current: Option<&Record<V>>, record: Record) -> Record {
        let Record { revision, lease, .. } = record;
        match self {
            Self::ByLease if lease.is_some() && current.is_some_and(|it| it.lease != lease) => {
                Record { takeover: Some(revision), ..record }
            }
            Self::ByLease | Self::Never => record,
            Self::Recreated => {
                Record { create_revision: revision, overwrites: 0, takeover: None, ..record }
            }
        }
    }
}

/// The in-memory state of the derived rows.
#[derive(Clone, Debug, Default)]
pub(crate) struct Derived {
    pub history: HistoryState,
    pub deadline_hint: DeadlineHint,
    pub lease_hints: LeaseHints,
}

/// Hints are an output of apply and not replicated state, so comparisons of states ignore them.
impl PartialEq for Derived {
    fn eq(&self, other: &Self) -> bool {
        self.history == other.history
    }
}

/// Makes a change, and returns the key's create revision afterwards; 0 if it is absent.
pub(crate) fn change(
    change: Change<'_>,
    rows: &mut impl RowTransaction,
    derived: &mut Derived,
) -> Result<u64, ApplyError> {
    change_with(|record| record, change, rows, derived)
}

/// Like [`change`], but stores the record that `adjust` returns.
pub(crate) fn change_with(
    adjust: impl FnOnce(Record) -> Record,
    change: Change<'_>,
    rows: &mut impl RowTransaction,
    derived: &mut Derived,
) -> Result<u64, ApplyError> {
    replace(adjust, None, change, rows, derived)
}

/// Like [`change`], but keeps the current value in place of `change.value`. A value that is stored
/// apart is neither read nor copied.
pub(crate) fn change_lifetime(
    mut change: Change<'_>,
    rows: &mut impl RowTransaction,
    derived: &mut Derived,
) -> Result<u64, ApplyError> {
    let (value, kept) = match change.current.map(|it| it.value.clone()) {
        None => return Ok(0),
        Some(RowValue::Inline(value)) => (value, None),
        apart => (Bytes::new(), apart),
    };
    change.value = Some(value);
    replace(|record| record, kept, change, rows, derived)
}

/// Makes a change. The new record refers to the value `kept`, if there is one.
fn replace(
    adjust: impl FnOnce(Record) -> Record,
    kept: Option<RowValue>,
    change: Change<'_>,
    rows: &mut impl RowTransaction,
    derived: &mut Derived,
) -> Result<u64, ApplyError> {
    let Change { key, current, value, lifetime, entry, commit_time, cause, position } = change;
    let EntryPosition { index, revision, level, .. } = entry;
    let counted = current.filter(|_| derived.history.revisions.is_some());
    let record = value.map(|value| Record {
        create_revision: current.map_or(revision, |record| record.create_revision),
        revision,
        log_time: commit_time.0,
        expiry: lifetime.expiry,
        lease: lifetime.lease,
        overwrites: counted.map_or(0, |record| record.overwrites + 1),
        takeover: current.and_then(|record| record.takeover),
        value,
    });
    let store = |value| match kept {
        Some(kept) => Ok(kept),
        None => RowValue::store(value, key, (level, index), rows),
    };
    let record = record.map(|record| adjust(record).try_map(store)).transpose()?;
    let record = record.as_ref();
    match (record, current) {
        (Some(record), _) => rows.put(key, record.encode())?,
        (None, Some(_)) => rows.delete(key)?,
        (None, None) => return Ok(0),
    }
    reindex(key, Lifetime::of(current), Lifetime::of(record), rows, derived)?;
    // A restore records nothing. Its deletions, and the keys that keep their revisions, use none,
    // so that the next write follows an imported snapshot of etcd.
    if derived.history.recording || record.is_some_and(|it| it.revision == revision) {
        derived.history.count(revision, commit_time, rows)?;
    }
    if derived.history.records(commit_time) {
        let row = ChangeRow { cause, revision, position, record, previous: current };
        derived.history.append(key, commit_time, &row, rows)?;
    } else if let Some(replaced) = current.and_then(|it| it.value_replaced_by(record)) {
        replaced.release(key.keyspace(), key.key(), rows);
    }
    Ok(record.map_or(0, |record| record.create_revision))
}

/// Updates the expiry and attachment rows of a key.
fn reindex(
    key: &RowKey,
    old: Lifetime,
    new: Lifetime,
    rows: &mut impl RowTransaction,
    derived: &mut Derived,
) -> Result<(), ApplyError> {
    if old.expiry != new.expiry {
        if let Some(deadline) = old.expiry {
            rows.delete_known(&expiry_key(key.keyspace(), deadline, key.key()), Bytes::new());
        }
        if let Some(deadline) = new.expiry {
            rows.insert_new(&expiry_key(key.keyspace(), deadline, key.key()), &[])?;
            derived.deadline_hint.note(deadline);
        }
    }
    if old.lease != new.lease {
        if let Some(id) = old.lease {
            rows.delete(&attachment_key(key.keyspace(), id, key.key()))?;
        }
        if let Some(id) = new.lease {
            rows.insert_new(&attachment_key(key.keyspace(), id, key.key()), &[])?;
            if rows.get(&lease_key(key.keyspace(), id))?.is_none() {
                derived.lease_hints.note_attached(id);
            }
        }
    }
    Ok(())
}
