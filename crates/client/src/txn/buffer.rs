//! The reads and writes of one run of an interactive transaction. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use quorate_proto::limits::{REQUEST_BYTES_MAX, TXN_STEPS_MAX};
use quorate_proto::span::is_before;
use quorate_proto::v1::{Program, ScanRow, TxnOperation, TxnRange};

use super::{compare, operation};
use crate::error::Error;

/// Room for the fields of a commit besides its program.
const ENVELOPE_BYTES_MAX: usize = 16 << 10;

/// What a run has read, and what it will write.
#[derive(Debug, Default)]
pub(super) struct Buffer {
    reads: BTreeMap<Bytes, Read>,
    /// The start, end and number of keys of each range read. With the revisions of those keys, the
    /// number rules out phantoms.
    ranges: BTreeSet<(Bytes, Bytes, u64)>,
    writes: BTreeMap<Bytes, Write>,
    /// The keys that were put after a delete, which must give them a new create revision.
    recreated: BTreeSet<Bytes>,
    /// The changes to the deadlines of present keys, in order. They run after all writes.
    expires: BTreeMap<Bytes, Vec<TxnOperation>>,
    /// Whether a key was read at two revisions, so that the run cannot commit.
    has_conflict: bool,
    /// The error of a read that used up the transaction's time.
    pub late_read: Option<Error>,
}

#[derive(Debug)]
struct Read {
    /// `None` if the key was absent.
    value: Option<Bytes>,
    revision: u64,
}

#[derive(Clone, Debug)]
pub(super) enum Write {
    Put { value: Bytes, ttl: Option<Duration> },
    PutWithLease { value: Bytes, id: u64 },
    PutKeepingTtl { value: Bytes },
    Delete,
}

impl Write {
    pub fn value(&self) -> Option<Bytes> {
        match self {
            Write::Put { value, .. }
            | Write::PutWithLease { value, .. }
            | Write::PutKeepingTtl { value } => Some(value.clone()),
            Write::Delete => None,
        }
    }

    fn into_operation(self, key: Bytes) -> TxnOperation {
        match self {
            Write::Put { value, ttl: None } => operation::put(key, value).into(),
            Write::Put { value, ttl: Some(ttl) } => operation::put(key, value).ttl(ttl).into(),
            Write::PutWithLease { value, id } => operation::put(key, value).lease(id).into(),
            Write::PutKeepingTtl { value } => operation::put(key, value).keep_ttl().into(),
            Write::Delete => operation::delete(key).into(),
        }
    }
}

impl Buffer {
    /// Returns the value or absence of a key that this run has written or read.
    pub fn lookup(&self, key: &[u8]) -> Option<Option<Bytes>> {
        let written = self.writes.get(key).map(Write::value);
        written.or_else(|| self.reads.get(key).map(|read| read.value.clone()))
    }

    pub fn writes_in(&self, range: &TxnRange) -> Vec<(Bytes, Write)> {
        let from_start = self.writes.range(range.start.clone()..);
        let within = from_start.take_while(|(key, _)| is_before(key, &range.end));
        within.map(|(key, write)| (key.clone(), write.clone())).collect()
    }

    pub fn write(&mut self, key: Bytes, write: Write) {
        if matches!(write, Write::Delete) {
            self.recreated.remove(&key);
        } else if matches!(self.writes.get(&key), Some(Write::Delete)) {
            self.recreated.insert(key.clone());
        }
        self.expires.remove(&key);
        self.writes.insert(key, write);
    }

    /// Replaces the value of a key, but not the TTL that it has or that this run has given it.
    pub fn write_value(&mut self, key: Bytes, new: Bytes) {
        match self.writes.get_mut(&key) {
            Some(
                Write::Put { value, .. }
                | Write::PutWithLease { value, .. }
                | Write::PutKeepingTtl { value },
            ) => *value = new,
            Some(Write::Delete) => self.write(key, Write::Put { value: new, ttl: None }),
            None => {
                self.writes.insert(key, Write::PutKeepingTtl { value: new });
            }
        }
    }

    /// Adds an expire of a key that is present for this run.
    pub fn expire(&mut self, key: Bytes, expire: TxnOperation) {
        self.expires.entry(key).or_default().push(expire);
    }

    pub fn discard_writes(&mut self) {
        self.writes.clear();
        self.recreated.clear();
        self.expires.clear();
    }

    pub fn record_read(&mut self, key: Bytes, value: Option<Bytes>, revision: u64) {
        let first = self.reads.entry(key).or_insert(Read { value, revision });
        self.has_conflict |= first.revision != revision;
    }

    /// Records `rows`, and that `range` has no others.
    pub fn record_scan(&mut self, range: TxnRange, rows: &[ScanRow]) {
        for row in rows {
            self.record_read(row.key.clone(), Some(row.value.clone()), row.revision);
        }
        if is_before(&range.start, &range.end) {
            let count = rows.iter().filter(|row| range.contains(&row.key)).count();
            self.ranges.insert((range.start, range.end, count as u64));
        }
    }

    /// Returns the program that applies the writes if all reads are still current, or `None` if
    /// they are known not to be.
    pub fn into_program(self) -> Option<Program> {
        let Buffer { reads, ranges, writes, recreated, expires, has_conflict, .. } = self;
        let keys = reads.into_iter().map(|(key, it)| compare::key(key).revision().eq(it.revision));
        let ranges = ranges
            .into_iter()
            .map(|(start, end, keys)| compare::range(start, end).count().eq(keys));
        let count = recreated.len();
        let writes = recreated.into_iter().map(|key| (key, Write::Delete)).chain(writes);
        let writes = writes.map(|(key, write)| write.into_operation(key));
        let mut program = Program {
            compares: keys.chain(ranges).collect(),
            then: writes.chain(expires.into_values().flatten()).collect(),
            otherwise: Vec::new(),
        };
        // A run whose net writes are within the limits must still commit.
        if program.compares.len() + program.then.len() > TXN_STEPS_MAX
            || program.encoded_len() + ENVELOPE_BYTES_MAX > REQUEST_BYTES_MAX
        {
            program.then.drain(..count);
        }
        (!has_conflict).then_some(program)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kept_ttl_is_the_one_that_the_run_has_left() {
        let (key, minute) = (|| Bytes::from("k"), Duration::from_secs(60));
        let expire = || TxnOperation::from(operation::expire(key(), minute));
        let put = |value: &'static str| operation::put(key(), value);
        let sent = |buffer: Buffer| buffer.into_program().unwrap().then;

        let mut buffer = Buffer::default();
        buffer.expire(key(), expire());
        buffer.write_value(key(), "1".into());
        assert_eq!(sent(buffer), [TxnOperation::from(put("1").keep_ttl()), expire()]);

        let mut buffer = Buffer::default();
        buffer.write(key(), Write::Put { value: "1".into(), ttl: Some(minute) });
        buffer.write_value(key(), "2".into());
        assert_eq!(sent(buffer), [TxnOperation::from(put("2").ttl(minute))]);

        let mut buffer = Buffer::default();
        buffer.expire(key(), expire());
        buffer.write(key(), Write::Delete);
        buffer.write_value(key(), "3".into());
        assert_eq!(sent(buffer), [operation::delete(key()), put("3")].map(TxnOperation::from));
    }

    #[test]
    fn deletes_before_puts_are_sent_only_within_the_limit() {
        for (keys, steps) in [(2_048, 4_096), (2_049, 2_049)] {
            let mut buffer = Buffer::default();
            for key in (0..keys).map(|key: u32| Bytes::from(key.to_string())) {
                buffer.write(key.clone(), Write::Delete);
                buffer.write(key, Write::Put { value: Bytes::new(), ttl: None });
            }
            assert_eq!(buffer.into_program().unwrap().then.len(), steps);
        }
    }
}
