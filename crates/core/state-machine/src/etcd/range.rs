//! Range: counts, filters and sorts the keys of a range.

use std::cmp::Ordering;

use bytes::Bytes;
use quorate_proto::etcd::{EtcdError, KeyRange};
use quorate_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use quorate_proto::etcdserverpb::{KeyValue, RangeRequest, RangeResponse};
use quorate_proto::limits::{TXN_ROWS_MAX, TXN_VISITED_BYTES_MAX};

use super::rows::{EtcdFailure, EtcdRows, OVERHEAD_BYTES, key_value};
use crate::log_time::LogTime;
use crate::record::Record;
use crate::rows::RowView;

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
    /// The rows and bytes visited so far. Only apply limits them, because it holds up other writes.
    pub visited: Option<(usize, usize)>,
    /// The size of the results so far.
    pub retained: usize,
    /// Returns whether the results may have this size.
    pub reserve: &'m mut dyn FnMut(usize) -> bool,
}

impl Meter<'_> {
    pub fn visit(&mut self, key: &[u8], value: &[u8]) -> Result<(), EtcdError> {
        let Some((rows, bytes)) = &mut self.visited else { return Ok(()) };
        *rows += 1;
        *bytes += key.len() + value.len();
        let fits = *rows <= TXN_ROWS_MAX && *bytes <= TXN_VISITED_BYTES_MAX;
        if fits { Ok(()) } else { Err(EtcdError::TooManyRows) }
    }

    fn retain(&mut self, kv: &KeyValue) -> Result<(), EtcdError> {
        self.retained += size(kv);
        if (self.reserve)(self.retained) { Ok(()) } else { Err(EtcdError::ResponseTooLarge) }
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
    let mut selection = Selection { request, response: RangeResponse::default() };
    if request.range_end.is_empty() {
        let key = &request.key;
        let record = past.map_or_else(|| Ok(rows.get(key)?), |at| rows.get_at(key, at))?;
        record.into_iter().try_for_each(|record| selection.offer(key.clone(), record, meter))?;
        return Ok(selection.finish(meter));
    }
    let keys = KeyRange::of(&request.key, &request.range_end);
    let revision = past.unwrap_or(rows.at.revision);
    let earlier = listing.take().filter(|it| past.is_some() && it.precedes(revision, &keys));
    let time = match &earlier {
        Some(earlier) => Some(earlier.time),
        None => past.map(|revision| rows.time_of(revision)).transpose()?,
    };
    for row in rows.scan(&keys, time)? {
        let (key, record) = row?;
        selection.offer(key, record, meter)?;
        if earlier.is_some() && selection.is_complete() {
            break;
        }
    }
    let mut response = selection.finish(meter);
    if let Some(earlier) = earlier {
        // Other nodes may have served the pages in between.
        let between = KeyRange { start: earlier.keys.start, end: keys.start.clone() };
        let passed = rows.scan(&between, time)?.try_fold(0, |count, row| row.map(|_| count + 1))?;
        response.count = earlier.count - passed;
    }
    if let Some(last) = response.kvs.last().filter(|_| response.more && is_plain(request)) {
        *listing = Some(Listing {
            revision,
            keys: KeyRange { start: [&last.key[..], &[0]].concat().into(), end: keys.end },
            time: time.unwrap_or(rows.at.log_time),
            count: response.count - response.kvs.len() as i64,
        });
    }
    Ok(response)
}

/// Builds a response from records in key order.
struct Selection<'r> {
    request: &'r RangeRequest,
    response: RangeResponse,
}

impl Selection<'_> {
    fn limit(&self) -> usize {
        usize::try_from(self.request.limit).ok().filter(|it| *it > 0).unwrap_or(usize::MAX)
    }

    /// Whether further records would change only the count.
    fn is_complete(&self) -> bool {
        self.request.count_only || self.response.more && is_in_key_order(self.request)
    }

    fn offer(
        &mut self,
        key: Bytes,
        record: Record,
        meter: &mut Meter<'_>,
    ) -> Result<(), EtcdError> {
        meter.visit(&key, &record.value)?;
        self.response.count += 1;
        if self.is_complete() || !passes_filters(self.request, &record) {
            return Ok(());
        }
        self.response.more |= self.response.kvs.len() >= self.limit();
        if self.is_complete() {
            return Ok(());
        }
        let mut kv = key_value(key, record);
        if self.request.keys_only && self.request.sort_target() != SortTarget::Value {
            kv.value = Bytes::new();
        }
        meter.retain(&kv)?;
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

fn passes_filters(request: &RangeRequest, record: &Record) -> bool {
    let within = |revision: u64, min: i64, max: i64| {
        revision.cast_signed() >= min && (max == 0 || revision.cast_signed() <= max)
    };
    within(record.revision, request.min_mod_revision, request.max_mod_revision)
        && within(record.create_revision, request.min_create_revision, request.max_create_revision)
}

fn order(target: SortTarget, a: &KeyValue, b: &KeyValue) -> Ordering {
    match target {
        SortTarget::Key => a.key.cmp(&b.key),
        SortTarget::Version => a.version.cmp(&b.version),
        SortTarget::Create => a.create_revision.cmp(&b.create_revision),
        SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
        SortTarget::Value => a.value.cmp(&b.value),
    }
}

fn size(kv: &KeyValue) -> usize {
    OVERHEAD_BYTES + kv.key.len() + kv.value.len()
}
