//! Lists keys with a series of scans. Each starts after the last common prefix, so the cost of a
//! listing follows its entries and not the keys below them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use futures::TryStreamExt;
use quorate_proto::limits::KEY_BYTES_MAX;
use quorate_proto::span::{after_prefix, is_before};
use quorate_proto::v1::{ReadLevel, ScanRequest, ScanRow};
use serde_json::{Value, json};
use tonic::codegen::http::Response;

use crate::backend::Backend;
use crate::error::HttpError;
use crate::query::{Query, opaque};
use crate::response::{json_response, set_guarantee, with_bytes, with_row};

const ENTRIES_DEFAULT: usize = 1_000;
const ENTRIES_MAX: usize = 10_000;
const PAGE_BYTES: usize = 1 << 20;
const PAGE_TIME: Duration = Duration::from_secs(1);
/// The limits on the rows of one scan.
const SCAN_ROWS_MIN: u64 = 16;
const SCAN_ROWS_MAX: u64 = 16_384;

struct Page {
    prefix: Bytes,
    delimiter: Bytes,
    contains: Bytes,
    has_values: bool,
    limit: usize,
    /// The first key that has not been visited or skipped; `None` after the last.
    next: Option<Bytes>,
    keys: Vec<Value>,
    prefixes: Vec<Value>,
    bytes: usize,
}

pub(crate) async fn list(
    backend: &dyn Backend,
    query: &Query,
    timeout: Duration,
) -> Result<Response<Bytes>, HttpError> {
    let (mut page, mut read) = (Page::new(query)?, query.read_options()?);
    let (start, end) = query.range();
    page.next = page.next.max(Some(start)).filter(|it| is_before(it, &end));
    let (mut receipts, mut page_size) = (BTreeMap::new(), page.scan_rows(0, 0));
    let due = Instant::now() + PAGE_TIME.min(timeout / 2);
    while let Some(start) = page.next.clone() {
        let request = ScanRequest {
            start,
            end: end.clone(),
            keys_only: !page.has_values,
            keyspace: query.keyspace(),
            read: Some(read.clone()),
            page_size,
            ..Default::default()
        };
        let (mut responses, mut visited, mut has_more) =
            (backend.stream(&request).await?, 0, false);
        while let Some(response) = responses.try_next().await? {
            for row in &response.rows {
                if page.next.as_ref().is_none_or(|next| row.key < next) {
                    continue;
                }
                if page.is_full() {
                    has_more = true;
                    break;
                }
                page.visit(row);
                visited += 1;
            }
            has_more |= !response.next_page_token.is_empty();
            for receipt in response.receipts {
                if receipt.level() == ReadLevel::Snapshot {
                    read.at = receipt.log_time;
                }
                // A level may be exceeded, so one scan can have a weaker guarantee than another.
                receipts.entry((receipt.shard, receipt.node_id, receipt.level)).or_insert(receipt);
            }
        }
        page.next.take_if(|next| !has_more || !is_before(next, &end));
        if page.is_full() || Instant::now() >= due {
            break;
        }
        page_size = page.scan_rows(visited, receipts.len());
    }
    let mut body = Value::from_iter([("keys", page.keys), ("prefixes", page.prefixes)]);
    if let Some(next) = page.next {
        body["next"] = URL_SAFE_NO_PAD.encode(next).into();
    }
    if read.at != 0 {
        body["at"] = read.at.to_string().into();
    }
    let mut response = json_response(&body);
    set_guarantee(response.headers_mut(), &Vec::from_iter(receipts.into_values()), None);
    Ok(response)
}

impl Page {
    fn new(query: &Query) -> Result<Self, HttpError> {
        let [prefix, delimiter, contains] =
            ["prefix", "delimiter", "contains"].map(|it| query.bytes(it));
        let limit = |text: &str| text.parse().ok().filter(|it| (1..=ENTRIES_MAX).contains(it));
        let limit = query.parsed("limit", &format!("from 1 to {ENTRIES_MAX}"), limit)?;
        let cursor =
            |text: &str| opaque(text).filter(|it| it.is_empty() || it.starts_with(&prefix));
        let cursor = query.parsed("cursor", "the `next` of a page with the same prefix", cursor)?;
        Ok(Self {
            next: cursor,
            prefix,
            delimiter,
            contains,
            has_values: query.flag("values")?,
            limit: limit.unwrap_or(ENTRIES_DEFAULT),
            keys: Vec::new(),
            prefixes: Vec::new(),
            bytes: 0,
        })
    }

    /// Chooses the size of a scan from the rows of the last one that were not skipped. Keys cost
    /// little compared with opening each of many shards again.
    fn scan_rows(&self, visited: usize, shards: usize) -> u64 {
        let least = match self.has_values {
            true => 0,
            false if !self.contains.is_empty() => usize::MAX,
            false if shards == 0 => self.limit + 1,
            false => 4 * shards,
        };
        (least.max(4 * visited) as u64).clamp(SCAN_ROWS_MIN, SCAN_ROWS_MAX)
    }

    fn is_full(&self) -> bool {
        self.keys.len() + self.prefixes.len() >= self.limit || self.bytes >= PAGE_BYTES
    }

    fn visit(&mut self, row: &ScanRow) {
        self.next = match row.key.len() {
            ..KEY_BYTES_MAX => Some([&row.key[..], &[0]].concat().into()),
            _ => first_key_after(&row.key),
        };
        if !self.contains.is_empty() && end_of(&self.contains, &row.key).is_none() {
            return;
        }
        let rest = row.key.get(self.prefix.len()..).unwrap_or_default();
        if let Some(length) = end_of(&self.delimiter, rest) {
            let common = &row.key[..self.prefix.len() + length];
            self.prefixes.push(with_bytes(json!({}), "prefix", common));
            self.bytes += common.len();
            self.next = first_key_after(common);
        } else {
            self.keys.push(with_row(json!({}), row, self.has_values));
            self.bytes += row.key.len() + row.value.len();
        }
    }
}

/// Returns where the first occurrence of `part` ends. An empty one does not occur.
fn end_of(part: &[u8], key: &[u8]) -> Option<usize> {
    key.windows(part.len().max(1)).position(|it| it == part).map(|at| at + part.len())
}

/// Returns the first key after all that have the prefix, if there is one.
fn first_key_after(prefix: &[u8]) -> Option<Bytes> {
    Some(after_prefix(prefix)).filter(|end| !end.is_empty())
}
