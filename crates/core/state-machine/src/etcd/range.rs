//! Range: counts, filters and sorts the keys of a range.

use std::cmp::Ordering;

use bytes::Bytes;
use prost::length_delimiter_len;
use quorate_proto::etcd::EtcdError;
use quorate_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use quorate_proto::etcdserverpb::{KeyValue, RangeRequest, RangeResponse};
use quorate_proto::limits::{TXN_ROWS_MAX, TXN_VISITED_BYTES_MAX};
use quorate_proto::raft::v1::EtcdRest;
use quorate_proto::span::KeyRange;

use super::deferred::{deferring, key_value, loaded_len};
use super::rows::{EtcdFailure, EtcdRows, OVERHEAD_BYTES};
use crate::log_time::LogTime;
use crate::record::{Record, StoredRecord};
use crate::rows::RowView;

/// A part of a range ends with the key that reaches this size in memory.
const PART_BYTES: usize = 512 << 10;

/// How much of its result a range in key order returns. Other ranges return all of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extent {
    /// All keys.
    Whole,
    /// The first keys, and the size of the rest.
    FirstPart,
    /// The first keys at a revision that has this time, without a count.
    NextPart(LogTime),
}

/// The number of keys that a range had at a revision.
///
/// Every page of a list counts all remaining keys. Deriving that count from an earlier page's keeps
/// the work of the whole list linear.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listing {
    /// The revision.
    pub revision: u64,
    /// The range.
    pub keys: KeyRange,
    time: LogTime,
    count: i64,
}

impl Listing {
    /// Returns whether `keys` at `revision` is the rest of this range, or a later part of it.
    #[must_use]
    pub fn precedes(&self, revision: u64, keys: &KeyRange) -> bool {
        (self.revision, &self.keys.end) == (revision, &keys.end)
            && self.keys.start <= keys.start
            && !keys.is_empty()
    }
}

/// Limits the work and the memory of one request.
pub(super) struct Meter<'m> {
    /// The rows visited and the bytes read so far. Only apply limits them, because it holds up
    /// other writes.
    pub visited: Option<(usize, usize)>,
    /// The size of the results so far.
    retained: usize,
    /// Returns whether the results may have this size.
    reserve: &'m mut dyn FnMut(usize) -> bool,
    pub extent: Extent,
    /// What [`Extent::FirstPart`] has left out.
    pub rest: EtcdRest,
}

impl<'m> Meter<'m> {
    pub fn new(reserve: &'m mut dyn FnMut(usize) -> bool) -> Self {
        let rest = EtcdRest::default();
        Self { visited: None, retained: 0, reserve, extent: Extent::Whole, rest }
    }

    pub fn visit(&mut self, key: &[u8], value: &[u8]) -> Result<(), EtcdError> {
        self.add(1, key.len() + value.len())
    }

    /// Reads the value of a record that has been visited.
    pub fn load<V: RowView + Clone>(
        &mut self,
        rows: &EtcdRows<V>,
        key: &[u8],
        record: StoredRecord,
    ) -> Result<Record, EtcdFailure> {
        self.add(0, record.value.size() - record.value.inline().len())?;
        Ok(rows.load(key, record)?)
    }

    fn add(&mut self, more_rows: usize, more_bytes: usize) -> Result<(), EtcdError> {
        let Some((rows, bytes)) = &mut self.visited else { return Ok(()) };
        *rows += more_rows;
        *bytes += more_bytes;
        let fits = *rows <= TXN_ROWS_MAX && *bytes <= TXN_VISITED_BYTES_MAX;
        if fits { Ok(()) } else { Err(EtcdError::TooManyRows) }
    }
}

/// Reads a range at a readable revision. `listing` is that of an earlier page, if any, and is
/// replaced if this page has a successor.
pub(super) fn read<V: RowView + Clone>(
    rows: &EtcdRows<V>,
    request: &RangeRequest,
    listing: &mut Option<Listing>,
    meter: &mut Meter<'_>,
) -> Result<RangeResponse, EtcdFailure> {
    let past = u64::try_from(request.revision).ok().filter(|revision| *revision > 0);
    let extent = if is_in_key_order(request) { meter.extent } else { Extent::Whole };
    let response = RangeResponse::default();
    let mut selection = Selection { request, extent, response, selected: 0, last: None };
    if request.range_end.is_empty() {
        let key = &request.key;
        if let Some(record) = past.map_or_else(|| Ok(rows.get(key)?), |at| rows.get_at(key, at))? {
            selection.offer(rows, key, record, meter)?;
        }
        return Ok(selection.finish(meter));
    }
    let keys = KeyRange::of(&request.key, &request.range_end);
    if let Extent::NextPart(time) = extent {
        for row in rows.scan(&keys, Some(time))? {
            let (key, record) = row?;
            selection.offer(rows, &key, record, meter)?;
            if meter.retained >= PART_BYTES || selection.selected == selection.limit() {
                break;
            }
        }
        return Ok(selection.finish(meter));
    }
    let revision = past.unwrap_or(rows.at.revision);
    let earlier = listing.take().filter(|it| past.is_some() && it.precedes(revision, &keys));
    let time = match &earlier {
        Some(earlier) => Some(earlier.time),
        None => past.map(|revision| rows.time_of(revision)).transpose()?,
    };
    let after = |key: &[u8]| KeyRange { start: [key, &[0]].concat().into(), end: keys.end.clone() };
    for row in rows.scan(&keys, time)? {
        let (key, record) = row?;
        selection.offer(rows, &key, record, meter)?;
        if selection.is_complete() && earlier.is_some() {
            break;
        }
        if selection.is_complete() && time.is_none() && meter.visited.is_none() {
            selection.response.count += rows.count(&after(&key))?.cast_signed();
            break;
        }
    }
    let (selected, last) = (selection.selected as i64, selection.last.take());
    let mut response = selection.finish(meter);
    if let Some(earlier) = earlier {
        // Other nodes may have served the pages in between.
        let between = KeyRange { start: earlier.keys.start, end: keys.start.clone() };
        let passed = rows.scan(&between, time)?.try_fold(0, |count, row| row.map(|_| count + 1))?;
        response.count = earlier.count - passed;
    }
    let time = time.unwrap_or(rows.at.log_time);
    meter.rest.log_time = time.0;
    if let Some(last) = last.filter(|_| response.more && is_plain(request)) {
        let count = response.count - selected;
        *listing = Some(Listing { revision, keys: after(&last), time, count });
    }
    Ok(response)
}

/// Builds a response from records in key order.
struct Selection<'r> {
    request: &'r RangeRequest,
    extent: Extent,
    response: RangeResponse,
    /// The number of keys that it has taken, including those of the rest.
    selected: usize,
    /// The key that reached the limit.
    last: Option<Bytes>,
}

impl Selection<'_> {
    fn limit(&self) -> usize {
        usize::try_from(self.request.limit).ok().filter(|it| *it > 0).unwrap_or(usize::MAX)
    }

    /// Whether further records would change only the count.
    fn is_complete(&self) -> bool {
        self.request.count_only || self.response.more && is_in_key_order(self.request)
    }

    fn offer<V: RowView + Clone>(
        &mut self,
        rows: &EtcdRows<V>,
        key: &Bytes,
        record: StoredRecord,
        meter: &mut Meter<'_>,
    ) -> Result<(), EtcdFailure> {
        meter.visit(key, record.value.inline())?;
        self.response.count += 1;
        if self.is_complete() || !passes_filters(self.request, &record) {
            return Ok(());
        }
        self.response.more |= self.selected >= self.limit();
        if self.is_complete() {
            return Ok(());
        }
        self.selected += 1;
        if self.selected == self.limit() {
            self.last = Some(key.clone());
        }
        let kv = if self.request.sort_target() == SortTarget::Value {
            key_value(key.clone(), meter.load(rows, key, record)?)
        } else if self.request.keys_only {
            key_value(key.clone(), record.replace_value(Bytes::new()).0)
        } else {
            deferring(key.clone(), record)
        };
        if self.extent == Extent::FirstPart && meter.retained >= PART_BYTES {
            let bytes = loaded_len(&kv);
            meter.rest.keys += 1;
            meter.rest.bytes += (1 + length_delimiter_len(bytes) + bytes) as u64;
            return Ok(());
        }
        meter.retained += size(&kv);
        if self.extent == Extent::Whole && !(meter.reserve)(meter.retained) {
            return Err(EtcdError::ResponseTooLarge.into());
        }
        self.response.kvs.push(kv);
        // The memory of a sorted range depends on its limit, and not on its size.
        if self.response.kvs.len() / 2 > self.limit() {
            self.sort_and_truncate(meter);
        }
        Ok(())
    }

    /// Equal keys stay in key order, in both directions.
    fn sort_and_truncate(&mut self, meter: &mut Meter<'_>) {
        let (limit, request, kvs) = (self.limit(), self.request, &mut self.response.kvs);
        kvs.sort_by(|a, b| match request.sort_order() {
            SortOrder::Descend => order(request.sort_target(), b, a),
            SortOrder::None | SortOrder::Ascend => order(request.sort_target(), a, b),
        });
        meter.retained -= kvs.drain(limit.min(kvs.len())..).map(|kv| size(&kv)).sum::<usize>();
    }

    fn finish(mut self, meter: &mut Meter<'_>) -> RangeResponse {
        if !is_in_key_order(self.request) {
            self.sort_and_truncate(meter);
        }
        if self.request.keys_only {
            self.response.kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
        }
        self.response
    }
}

fn is_in_key_order(request: &RangeRequest) -> bool {
    request.sort_target() == SortTarget::Key && request.sort_order() != SortOrder::Descend
}

/// Whether the result is a prefix of the range.
fn is_plain(request: &RangeRequest) -> bool {
    let RangeRequest { min_mod_revision, max_mod_revision, .. } = *request;
    let RangeRequest { min_create_revision, max_create_revision, .. } = *request;
    is_in_key_order(request)
        && [min_mod_revision, max_mod_revision, min_create_revision, max_create_revision] == [0; 4]
}

fn passes_filters(request: &RangeRequest, record: &StoredRecord) -> bool {
    let within = |revision: u64, min: i64, max: i64| {
        revision.cast_signed() >= min && (max == 0 || revision.cast_signed() <= max)
    };
    within(record.revision, request.min_mod_revision, request.max_mod_revision)
        && within(record.create_revision, request.min_create_revision, request.max_create_revision)
}

fn order(target: SortTarget, a: &KeyValue, b: &KeyValue) -> Ordering {
    match target {
        SortTarget::Key => a.key.cmp(&b.key),
        SortTarget::Version => a.version.abs().cmp(&b.version.abs()),
        SortTarget::Create => a.create_revision.cmp(&b.create_revision),
        SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
        SortTarget::Value => a.value.cmp(&b.value),
    }
}

fn size(kv: &KeyValue) -> usize {
    OVERHEAD_BYTES + kv.key.len() + kv.value.len()
}
