//! Sends a large response, reading it as fast as the client does.
//!
//! No pin is held meanwhile. Deferred values never change, and the rest of a range is read at its
//! revision, so any replica can supply both while a [`HistoryHold`] keeps the later changes. Each
//! frame waits for room in the response budget.

use std::sync::Arc;
use std::{iter, mem, vec};

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt};
use quorate_admission::{Permit, User};
use quorate_proto::etcd::EtcdError;
use quorate_proto::etcdserverpb::request_op::Request;
use quorate_proto::etcdserverpb::response_op::Response;
use quorate_proto::etcdserverpb::{KeyValue, RangeRequest, RangeResponse, RangeStreamResponse};
use quorate_proto::limits::TIMEOUT_MAX;
use quorate_proto::raft::v1::read_etcd_request::Query;
use quorate_proto::raft::v1::{EtcdRest, ReadEtcdRequest, ReadEtcdResponse};
use quorate_proto::v1::{Failure, Reason};
use quorate_raft::limit_for;
use quorate_router::context::RequestContext;
use quorate_router::metrics::ShedReason;
use quorate_router::node_context::NodeContext;
use quorate_service::direct::{PREFIX_BYTES, encode};
use quorate_state_machine::etcd::{Deferred, loaded_len};
use tokio::time::{Instant, timeout_at};

use crate::keyspace::Call;
use crate::outline::{Outline, Part, Parts};
use crate::shards::{EtcdShards, FRAME_BYTES, HistoryHold};

/// What the keys of responses leave of the budget, so that frames can always proceed. It is also
/// the most that a frame waits for.
const HEADROOM_BYTES: usize = 1 << 20;

/// Where the remainder of a response comes from.
pub(crate) struct Source {
    pub shards: EtcdShards,
    pub node_ctx: Arc<NodeContext>,
    /// The keyspace's id.
    pub keyspace: u32,
    pub user: User,
}

impl Source {
    pub fn of(call: &Call<'_>) -> Self {
        let (shards, node_ctx) = (call.keyspace.shards.clone(), call.node_ctx.clone());
        Self { shards, node_ctx, keyspace: call.id, user: call.context.principal }
    }

    async fn read(&self, request: ReadEtcdRequest) -> Result<ReadEtcdResponse, Failure> {
        let keyspace = self.keyspace;
        let request = ReadEtcdRequest { keyspace, serializable: true, defers: true, ..request };
        let context = RequestContext { principal: self.user, ..RequestContext::untimed() };
        Box::pin(self.shards.read(&self.node_ctx, &context, request)).await
    }

    /// Reads the deferred values among `kvs`.
    pub async fn resolve(&self, mut kvs: Vec<&mut KeyValue>) -> Result<(), Failure> {
        kvs.retain(|kv| Deferred::of(kv).is_some());
        let indexes = kvs.iter().filter_map(|kv| Some(Deferred::of(kv)?.index()));
        let Some(continues) = indexes.max() else { return Ok(()) };
        let deferred = kvs.iter().map(|kv| KeyValue::clone(kv)).collect();
        let request = ReadEtcdRequest { continues, deferred, ..ReadEtcdRequest::default() };
        let values = self.read(request).await?.values;
        if values.len() != kvs.len() {
            return Err(changed());
        }
        iter::zip(kvs, values).for_each(|(kv, value)| Deferred::resolve(kv, value));
        Ok(())
    }

    fn try_take(&self, bytes: usize) -> Option<Permit> {
        self.node_ctx.response_budget.try_take(self.user, bytes as u64)
    }

    /// Reserves memory for the keys of a response, for as long as it is being sent.
    pub fn reserve(&self, bytes: usize) -> Option<Permit> {
        self.try_take(bytes.saturating_add(HEADROOM_BYTES)).map(without_headroom)
    }

    /// Waits until `bytes` can be [reserved](Self::reserve), or half of the budget is free.
    pub async fn wait_to_reserve(&self, bytes: usize, deadline: Instant) -> Result<(), Failure> {
        let half = self.node_ctx.config.memory.bodies as usize / 2;
        self.wait_for_room(bytes.saturating_add(HEADROOM_BYTES).min(half), deadline).await.map(drop)
    }

    /// Waits to [reserve](Self::reserve) `bytes`. Fails at once if they can never fit.
    pub async fn reserve_when_free(
        &self,
        bytes: usize,
        deadline: Instant,
    ) -> Result<Permit, Failure> {
        let needed = bytes + HEADROOM_BYTES;
        if needed as u64 > limit_for(needed as u64, self.node_ctx.response_budget.limit()) {
            return Err(self.shed());
        }
        self.wait_for_room(needed, deadline).await.map(without_headroom)
    }

    /// Waits to [reserve](Self::reserve) `bytes`, but at most half of the budget. What cannot be
    /// refused and is larger than that is thus in memory only once at a time.
    pub async fn reserve_in_part(
        &self,
        bytes: usize,
        deadline: Instant,
    ) -> Result<Permit, Failure> {
        let half = self.node_ctx.config.memory.bodies as usize / 2;
        self.wait_for_room(bytes.min(half) + HEADROOM_BYTES, deadline).await.map(without_headroom)
    }

    pub async fn wait_for_room(&self, bytes: usize, deadline: Instant) -> Result<Permit, Failure> {
        let room = self.node_ctx.response_budget.take(self.user, bytes as u64);
        timeout_at(deadline, room).await.map_err(|_| self.shed())
    }

    /// Counts a response for which there is no room, and returns its failure.
    pub fn shed(&self) -> Failure {
        self.node_ctx.metrics.shed.record(ShedReason::Bodies);
        EtcdError::ResponseTooLarge.into()
    }
}

fn without_headroom(mut room: Permit) -> Permit {
    room.shrink(HEADROOM_BYTES as u64);
    room
}

/// The keys of a range that have not been read.
pub(crate) struct Rest {
    /// Selects them. Its limit is their number.
    request: RangeRequest,
    log_time: u64,
    /// Their encoded length at the start.
    pub bytes: usize,
}

impl Rest {
    /// Describes what follows the key `last` in a range that was read at `revision`.
    pub fn new(request: RangeRequest, revision: u64, last: &[u8], rest: EtcdRest) -> Self {
        let (revision, limit) = (revision.cast_signed(), rest.keys.cast_signed());
        let request = RangeRequest { key: after(last), revision, limit, ..request };
        Self { request, log_time: rest.log_time, bytes: rest.bytes as usize }
    }

    pub fn is_empty(&self) -> bool {
        self.request.limit <= 0
    }

    pub async fn next_part(&mut self, source: &Source) -> Result<Vec<KeyValue>, Failure> {
        let query = Some(Query::Txn(Request::RequestRange(self.request.clone()).into()));
        let (continues, log_time) = (self.request.revision.cast_unsigned(), self.log_time);
        let request = ReadEtcdRequest { query, continues, log_time, ..ReadEtcdRequest::default() };
        let only = source.read(request).await?.txn.and_then(|mut it| it.responses.pop()?.response);
        let Some(Response::ResponseRange(part)) = only else { return Err(changed()) };
        self.request.key = after(&part.kvs.last().ok_or_else(changed)?.key);
        self.request.limit -= part.kvs.len() as i64;
        Ok(part.kvs)
    }
}

/// Returns the least key that follows `key`.
pub(crate) fn after(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

fn changed() -> Failure {
    Failure::of(Reason::NoLeader, "a replica could not continue the response; retry")
}

/// What a response needs while it is being sent.
pub(crate) struct Transfer {
    pub source: Source,
    pub rest: Option<Rest>,
    pub _held: Option<Permit>,
    pub history: Option<HistoryHold>,
}

impl Transfer {
    /// Returns the frames of a message with its gRPC prefix. They end at their first error.
    pub fn frames(
        self,
        Outline { len, parts }: Outline,
    ) -> Result<BoxStream<'static, Result<Bytes, Failure>>, Failure> {
        let Ok(announced) = u32::try_from(len) else {
            let message = format!(
                "the response has {len} bytes, and gRPC's limit is 4 GiB; set a limit on a \
                 range, or ask for a watch in fragments"
            );
            return Err(Failure::of(Reason::TooLarge, message));
        };
        let prefix = Part::Encoded([&[0][..], &announced.to_be_bytes()].concat().into());
        let parts = Box::new(iter::once(prefix).chain(parts));
        let has_hold = self.history.is_some();
        let frames = Box::new(Frames { transfer: self, parts, left: PREFIX_BYTES + len });
        let next = move |mut frames: Box<Frames>| async move {
            match frames.next().await {
                Ok(frame) => Ok(frame.map(|frame| (frame, frames))),
                Err(failure) if has_hold => Err(HistoryHold::explain(failure)),
                Err(failure) => Err(failure),
            }
        };
        Ok(stream::try_unfold(frames, next).boxed())
    }

    /// Returns a range as the messages of RangeStream, each with its gRPC prefix. They end at their
    /// first error.
    pub fn chunks(self, mut range: RangeResponse) -> BoxStream<'static, Result<Bytes, Failure>> {
        let (kvs, has_hold) = (mem::take(&mut range.kvs).into_iter(), self.history.is_some());
        let chunks = Box::new(Chunks { transfer: self, kvs, summary: Some(range) });
        let next = move |mut chunks: Box<Chunks>| async move {
            match chunks.next().await {
                Ok(chunk) => Ok(chunk.map(|chunk| (chunk, chunks))),
                Err(failure) if has_hold => Err(HistoryHold::explain(failure)),
                Err(failure) => Err(failure),
            }
        };
        stream::try_unfold(chunks, next).boxed()
    }
}

struct Chunks {
    transfer: Transfer,
    /// The keys that have been read, but not sent.
    kvs: vec::IntoIter<KeyValue>,
    /// The header, `more` and `count`, until the last chunk takes them.
    summary: Option<RangeResponse>,
}

impl Chunks {
    async fn next(&mut self) -> Result<Option<Bytes>, Failure> {
        if self.summary.is_none() {
            return Ok(None);
        }
        let Transfer { source, rest, .. } = &mut self.transfer;
        let (mut kvs, mut bytes) = (Vec::new(), 0);
        while bytes < FRAME_BYTES {
            if let Some(kv) = self.kvs.next() {
                bytes += loaded_len(&kv);
                kvs.push(kv);
            } else if let Some(rest) = rest.as_mut().filter(|it| !it.is_empty()) {
                self.kvs = rest.next_part(source).await?.into_iter();
            } else {
                break;
            }
        }
        let deadline = Instant::now() + TIMEOUT_MAX;
        let _room = source.wait_for_room(bytes.min(HEADROOM_BYTES), deadline).await?;
        source.resolve(kvs.iter_mut().collect()).await?;
        let is_last = self.kvs.as_slice().is_empty() && rest.as_ref().is_none_or(Rest::is_empty);
        let summary = self.summary.take_if(|_| is_last).unwrap_or_default();
        let range_response = Some(RangeResponse { kvs, ..summary });
        Ok(Some(encode(&RangeStreamResponse { range_response })))
    }
}

struct Frames {
    transfer: Transfer,
    parts: Parts,
    /// The bytes that have not been sent.
    left: usize,
}

impl Frames {
    async fn next(&mut self) -> Result<Option<Bytes>, Failure> {
        if self.left == 0 {
            return Ok(None);
        }
        let Transfer { source, rest, .. } = &mut self.transfer;
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while bytes < FRAME_BYTES.min(self.left) {
            match self.parts.next() {
                Some(part) => {
                    bytes += part.size();
                    batch.push(part);
                }
                None => {
                    let kvs = rest.as_mut().ok_or_else(changed)?.next_part(source).await?;
                    self.parts = Box::new(kvs.into_iter().map(Part::of_range));
                }
            }
        }
        // The listener charges the frame from the moment that it is returned.
        let deadline = Instant::now() + TIMEOUT_MAX;
        let _room = source.wait_for_room(bytes.min(HEADROOM_BYTES), deadline).await?;
        let mut kvs = Vec::new();
        for part in &mut batch {
            if let Part::KeyValue(_, kv) = part {
                kvs.push(kv);
            }
        }
        source.resolve(kvs).await?;
        let mut frame = Vec::with_capacity(bytes);
        batch.into_iter().for_each(|part| part.encode(&mut frame));
        self.left = self.left.checked_sub(frame.len()).ok_or_else(changed)?;
        Ok(Some(frame.into()))
    }
}
