//! Validates a watch request, and finds its shards.

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::duration::non_negative;
use quorate_proto::limits::{KEY_BYTES_MAX, PROGRESS_INTERVAL_MIN};
use quorate_proto::span::{KeyRange, is_before};
use quorate_proto::v1::{ClusterMap, Failure, Partitioner, Reason, WatchRequest};
use quorate_raft::GroupId;
use quorate_router::cut;
use quorate_router::validate::{check_key, invalid};

use crate::cohort::CohortKey;
use crate::keys::Span;

/// A validated request.
pub(crate) struct Plan {
    pub keyspace: u32,
    pub span: Span,
    pub previous: bool,
    pub ordered: bool,
    pub progress_interval: Option<Duration>,
    /// `u64::MAX` if the watch has no end.
    pub until: u64,
}

/// What a map says about a watch.
pub(crate) struct Layout {
    /// The shards, each with its watched keys.
    pub shards: Vec<(GroupId, Span)>,
    pub retention: Duration,
    /// Whether the shards alone bound the progress. In a list keyspace, one can be added.
    pub is_complete: bool,
}

impl Plan {
    pub fn new(keyspace: u32, request: &WatchRequest) -> Result<Self, Failure> {
        let progress_interval = request.progress_interval.map(|interval| {
            let interval = non_negative(interval).filter(|it| *it >= PROGRESS_INTERVAL_MIN);
            interval.ok_or_else(|| bad("progress_interval", "the progress interval is at least 1s"))
        });
        let until = if request.until == 0 { u64::MAX } else { request.until };
        if until < request.after && request.resume_token.is_empty() {
            return Err(bad("until", "a watch cannot end before it starts: until is below after"));
        }
        Ok(Self {
            keyspace,
            span: Span::watched(watched_keys(request)?),
            previous: request.previous,
            ordered: request.ordered,
            progress_interval: progress_interval.transpose()?,
            until,
        })
    }

    /// Identifies the watches that see the same events in these shards.
    pub fn cohort_key(&self, shards: &[(GroupId, Span)]) -> CohortKey {
        let Self { previous, ordered, until, .. } = *self;
        let shards = shards.iter().map(|(id, _)| *id).collect();
        CohortKey { shards, keys: self.span.keys.clone(), previous, ordered, until }
    }

    /// Fails if the keyspace has been dropped or has stopped recording.
    pub fn layout(&self, map: &ClusterMap) -> Result<Layout, Failure> {
        let Some(keyspace) = map.keyspace(self.keyspace).filter(|it| !it.is_dropping()) else {
            let message = "the watched keyspace has been dropped";
            return Err(invalid(Reason::BadKeyspace, "keyspace", message));
        };
        let retention = cut::retention_of(keyspace)?;
        let shards = map.shards_in(self.keyspace).iter();
        let shards: Vec<_> = shards
            .filter_map(|it| Some((GroupId(it.id), Span::of_shard(it).intersection(&self.span)?)))
            .collect();
        let is_complete = shards.first().is_some_and(|(_, span)| {
            keyspace.partitioner() != Partitioner::List || span.keys == self.span.keys
        });
        Ok(Layout { shards, retention, is_complete })
    }
}

fn watched_keys(request: &WatchRequest) -> Result<KeyRange, Failure> {
    let WatchRequest { key, prefix, start, end, .. } = request;
    let range = match (key.len(), prefix.len(), start.len() + end.len()) {
        (0, 0, _) if is_before(start, end) => KeyRange { start: start.clone(), end: end.clone() },
        (0, 0, _) => return Err(bad("end", "invalid watch range: start must be less than end")),
        (0, _, 0) => KeyRange::of_prefix(prefix),
        (_, 0, 0) => check_key("key", key).map(|()| KeyRange::of_key(key))?,
        (0, ..) => return Err(bad("prefix", "a watch takes a prefix, or start and end, not both")),
        _ => return Err(bad("key", "a watch of one key takes no prefix, start or end")),
    };
    // Further bytes change no comparison with a key. The copies release the request's buffer.
    let copy = |bound: &[u8], max: usize| Bytes::copy_from_slice(&bound[..bound.len().min(max)]);
    let start = copy(&range.start, KEY_BYTES_MAX + 1);
    Ok(KeyRange { start, end: copy(&range.end, KEY_BYTES_MAX + 2) })
}

fn bad(field: &str, message: &str) -> Failure {
    invalid(Reason::BadRequest, field, message)
}
