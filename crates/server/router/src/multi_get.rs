//! MultiGet: reads keys from any shards, in request order.
//!
//! The read level is established once, for all local shards concurrently. Rows are then read as the
//! client consumes messages. A stalled client holds only buffered results: no admission permit,
//! thread or stream to another node. Remote shards are fetched in chunks, one RPC each.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use futures::future::join_all;
use futures::{FutureExt, Stream, StreamExt, stream};
use prost::Message;
use quorate_admission::AdmissionPermit;
use quorate_multiraft::ReplicaHandle;
use quorate_proto::limits::REQUEST_BYTES_MAX;
use quorate_proto::v1::{
    ClusterMap, Failure, MapKeyspace, MapShard, MultiGetRequest, MultiGetResponse, MultiGetResult,
    Reason, Receipt, SessionToken,
};
use quorate_raft::GroupId;
use quorate_state_machine::{LogTime, Record, cached_record, latest_record};
use quorate_storage::{RowKey, RowKind};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use crate::context::{RequestContext, read_timeout};
use crate::cut::{self, CutScope};
use crate::keyspace;
use crate::node_context::NodeContext;
use crate::outcome::OutcomeScope;
use crate::peers::{self, Target};
use crate::read::{
    Consistency, KeySelection, ReadRoute, ReadScope, from_disk, history_failure, read_failure,
    ready_for, record_at,
};
use crate::routing;
use crate::validate::{check_key, over_limit};

/// The maximum size of a message, unless a single result is larger.
const MESSAGE_BYTES_MAX: usize = 1 << 20;
/// The minimum size charged for a result, roughly its size in memory. This bounds the number of
/// absent keys in a message.
const RESULT_BYTES_MIN: usize = 256;
/// The maximum size of a result's protobuf tag and length.
const FIELD_BYTES: usize = 8;
/// The number of remote shards that are queried or buffered at once.
const SHARDS_AT_ONCE: usize = 8;
/// The maximum number of keys in one forwarded request.
const KEYS_AT_ONCE: usize = 1_024;
/// The number of rows read from disk before the thread is released.
const ROWS_AT_ONCE: usize = 32;

/// Implements [`Store::read_many`](crate::Store::read_many).
pub async fn multi_get(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
    permit: Option<AdmissionPermit>,
    request: MultiGetRequest,
    chunk_bytes: Option<usize>,
) -> Result<impl Stream<Item = Result<MultiGetResponse, Failure>> + Send + use<>, Failure> {
    let mut state = MultiGetState::of(node_ctx, context, request, chunk_bytes).await?;
    let (made, first) = oneshot::channel();
    let guard = node_ctx.lifecycle.call();
    tokio::spawn(async move {
        let _held = (permit, guard);
        let mut made = made;
        let message = tokio::select! {
            message = state.first() => message,
            // The client has disconnected.
            () = made.closed() => return,
        };
        let _ = made.send(message.map(|message| (message, state)));
    });
    let first = first.map(|made| {
        made.unwrap_or_else(|_| Err(Failure::of(Reason::Internal, "the read was stopped")))
    });
    Ok(stream::once(first).flat_map(|made| match made {
        Ok((message, state)) => {
            let rest = stream::try_unfold(state, |mut state| async {
                Ok(state.next().await?.map(|message| (message, state)))
            });
            stream::once(async { Ok(message) }).chain(rest).left_stream()
        }
        Err(failure) => stream::once(async { Err(failure) }).right_stream(),
    }))
}

/// The requested keys of one shard.
struct ShardKeys {
    owner: MapShard,
    /// The positions of the keys in the request, ascending.
    keys: Vec<u32>,
    /// How many of the keys have been fetched from another node.
    fetched: usize,
    source: KeySource,
}

/// Groups keys by shard. Also returns the index of each key's group.
async fn group_by_shard(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
    request: &MultiGetRequest,
    keyspace: u32,
    keys: &[Bytes],
) -> Result<(Vec<ShardKeys>, Vec<u32>), Failure> {
    let have_owners = |map: &ClusterMap, it: &MapKeyspace| {
        keyspace::check_owners(map, it.id, keys, |at| format!("keys[{at}]"))
    };
    let map =
        keyspace::map_for(node_ctx, context, &request.keyspace, keyspace, have_owners).await?;
    let (mut parts, mut part_of) = (Vec::<ShardKeys>::new(), Vec::with_capacity(keys.len()));
    let mut known = BTreeMap::new();
    for (at, key) in keys.iter().enumerate() {
        let owner = keyspace::owner(map.proto(), keyspace, key)?;
        let part = *known.entry(owner.id).or_insert(parts.len());
        if part == parts.len() {
            // A hint that names a shard is wrong unless all keys are in it.
            routing::check_hint(node_ctx, request.route.as_ref(), owner)?;
            let owner = owner.clone();
            parts.push(ShardKeys {
                owner,
                keys: Vec::new(),
                fetched: 0,
                source: KeySource::Unresolved,
            });
        }
        parts[part].keys.push(at as u32);
        part_of.push(part as u32);
    }
    Ok((parts, part_of))
}

/// Where the keys of a shard are read.
enum KeySource {
    /// Not known yet.
    Unresolved,
    /// On the local replica, which satisfies the read level.
    Local(Arc<ReplicaHandle>),
    /// On another node. Holds the results that are fetched but not yet consumed.
    Remote(VecDeque<MultiGetResult>),
    /// The shard cannot be read.
    Failed(Failure),
}

/// A MultiGet in progress.
struct MultiGetState {
    node_ctx: Arc<NodeContext>,
    context: RequestContext,
    level: Consistency,
    keyspace: u32,
    /// The request without its keys, as a template for forwarding.
    template: MultiGetRequest,
    keys: Vec<Bytes>,
    /// For each key, its index in `parts`.
    part_of: Vec<u32>,
    parts: Vec<ShardKeys>,
    /// The first key that has no result yet.
    at: usize,
    /// Results that are not yet in a message.
    pending: VecDeque<MultiGetResult>,
    /// The first receipt of each shard: all of its rows are at least as new.
    receipts: BTreeMap<u64, Receipt>,
    /// Covers every row read so far.
    token: SessionToken,
    /// The maximum size of a message, unless a single result is larger.
    bytes_max: usize,
    /// Whether the first message is the last one.
    is_chunk: bool,
    ended: bool,
}

impl MultiGetState {
    async fn of(
        node_ctx: &Arc<NodeContext>,
        context: &RequestContext,
        mut request: MultiGetRequest,
        chunk_bytes: Option<usize>,
    ) -> Result<Self, Failure> {
        let keyspace =
            keyspace::resolve(node_ctx, context, &request.keyspace, request.route.as_ref()).await?;
        let bytes = request.encoded_len() - keyspace::pin_bytes(request.route.as_ref());
        if bytes > REQUEST_BYTES_MAX {
            return Err(too_large(bytes));
        }
        for (at, key) in request.keys.iter().enumerate() {
            check_key(&format!("keys[{at}]"), key)?;
        }
        let scope = CutScope::Keys(&request.keys);
        let level = cut::fix_level(node_ctx, context, keyspace, scope, &mut request.read).await?;
        let map = node_ctx.map()?;
        let keys = std::mem::take(&mut request.keys);
        let (parts, part_of) = group_by_shard(node_ctx, context, &request, keyspace, &keys).await?;
        let token = SessionToken {
            cluster_id: node_ctx.cluster_id.clone(),
            history: map.proto().history.clone(),
            map_epoch: map.epoch(),
            ..SessionToken::default()
        };
        Ok(Self {
            node_ctx: node_ctx.clone(),
            context: context.clone(),
            level,
            keyspace,
            template: MultiGetRequest {
                keyspace: keyspace::forwarded_name(&request.keyspace),
                route: keyspace::pin(None, keyspace),
                ..request
            },
            keys,
            part_of,
            parts,
            at: 0,
            pending: VecDeque::new(),
            receipts: BTreeMap::new(),
            token,
            bytes_max: chunk_bytes.map_or(MESSAGE_BYTES_MAX, |bytes| bytes.min(MESSAGE_BYTES_MAX)),
            is_chunk: chunk_bytes.is_some(),
            ended: false,
        })
    }

    /// Establishes the read level and builds the first message.
    async fn first(&mut self) -> Result<MultiGetResponse, Failure> {
        let deadline = self.context.deadline;
        let message = async {
            while !self.open().await {
                let Self { node_ctx, context, template, keyspace, keys, .. } = &*self;
                (self.parts, self.part_of) =
                    group_by_shard(node_ctx, context, template, *keyspace, keys).await?;
                self.receipts.clear();
            }
            self.message().await
        };
        match timeout_at(deadline, message).await {
            Ok(message) => message,
            Err(_) => Err(read_timeout("its first keys")),
        }
    }

    /// The next message; `None` after the last one.
    async fn next(&mut self) -> Result<Option<MultiGetResponse>, Failure> {
        if self.ended {
            return Ok(None);
        }
        let deadline = self.context.deadline;
        match timeout_at(deadline, self.message()).await {
            Ok(message) => message.map(Some),
            Err(_) => Err(read_timeout("the client or the remaining keys")),
        }
    }

    /// A context with three quarters of the remaining time, so that one slow shard leaves time for
    /// the others.
    fn shard_context(&self) -> RequestContext {
        let deadline = Instant::now() + self.context.remaining() / 4 * 3;
        RequestContext { deadline, ..self.context.clone() }
    }

    /// Establishes the read level on each local shard. Returns `false` if one was split or merged.
    async fn open(&mut self) -> bool {
        let (node_ctx, context, level) = (&self.node_ctx, self.shard_context(), &self.level);
        let keys = &self.keys;
        let opened = join_all(self.parts.iter().map(|part| {
            let shard = node_ctx.engine.shards().get(GroupId(part.owner.id));
            let context = &context;
            async move {
                let shard = shard.filter(|shard| shard.is_serving())?;
                let selection = KeySelection { keys, positions: &part.keys };
                let scope = ReadScope::Keys(&selection);
                let ready = ready_for(node_ctx, context, &shard, level, &scope).await;
                Some((shard, ready))
            }
        }))
        .await;
        for (at, opened) in opened.into_iter().enumerate() {
            let source = match opened {
                Some((shard, Ok(ReadRoute::Local(receipt)))) => {
                    self.receipts.insert(receipt.shard, receipt);
                    KeySource::Local(shard)
                }
                None | Some((_, Ok(ReadRoute::Forward))) => KeySource::Remote(VecDeque::new()),
                Some((_, Ok(ReadRoute::Reroute))) => return false,
                Some((_, Err(failure))) => KeySource::Failed(self.shard_failure(at, failure)),
            };
            self.parts[at].source = source;
        }
        true
    }

    /// The failure of all keys of a shard.
    fn shard_failure(&self, part: usize, failure: Failure) -> Failure {
        let failure = match failure.shard {
            0 => Failure { shard: self.parts[part].owner.id, ..failure },
            _ => failure,
        };
        OutcomeScope::Read.report(self.node_ctx.complete(failure))
    }

    /// Extends the token to cover the rows read locally.
    fn extend_token(&mut self) {
        for part in &self.parts {
            if let KeySource::Local(shard) = &part.source
                && let Some(receipt) = self.receipts.get_mut(&part.owner.id)
            {
                let token = match self.level {
                    Consistency::Snapshot(_) => self.node_ctx.token(receipt),
                    _ => self.node_ctx.token_of_rows(shard, receipt),
                };
                // A token from another history is not merged; the receipt reveals the mismatch.
                let _ = self.token.merge(&token);
            }
        }
    }

    /// Builds the next message.
    async fn message(&mut self) -> Result<MultiGetResponse, Failure> {
        let (mut message, mut bytes) = (MultiGetResponse::default(), 0);
        loop {
            while let Some(result) = self.pending.front() {
                let length = charged_bytes(result);
                let fits = bytes == 0 || bytes + length <= self.bytes_max;
                let Some(result) = self.pending.pop_front_if(|_| fits) else { break };
                bytes += length;
                message.results.push(result);
            }
            let is_full = !self.pending.is_empty();
            self.ended = (self.at == self.keys.len() && !is_full) || (is_full && self.is_chunk);
            if self.ended {
                self.extend_token();
                message.receipts = std::mem::take(&mut self.receipts).into_values().collect();
                message.token = Some(std::mem::take(&mut self.token));
            }
            if self.ended || is_full {
                return Ok(message);
            }
            self.advance().await?;
        }
    }

    /// Produces at least the next key's result, or fetches the chunk that contains it.
    async fn advance(&mut self) -> Result<(), Failure> {
        let part = &mut self.parts[self.part_of[self.at] as usize];
        let result = match &mut part.source {
            KeySource::Local(_) => return self.read_local().await,
            KeySource::Remote(buffered) => buffered.pop_front(),
            KeySource::Failed(failure) => Some(failed(failure.clone())),
            KeySource::Unresolved => None,
        };
        match result {
            Some(result) => {
                self.pending.push_back(result);
                self.at += 1;
            }
            None => self.fetch_remote().await,
        }
        Ok(())
    }

    /// The shard of a key, if it is read here.
    fn local_shard(&self, key: usize) -> Option<&Arc<ReplicaHandle>> {
        match &self.parts[*self.part_of.get(key)? as usize].source {
            KeySource::Local(shard) => Some(shard),
            KeySource::Unresolved | KeySource::Remote(_) | KeySource::Failed(_) => None,
        }
    }

    /// Reads a run of local keys: from memory while possible, then as a batch on a blocking thread.
    async fn read_local(&mut self) -> Result<(), Failure> {
        if let Consistency::Snapshot(cut) = self.level {
            return self.read_past(cut).await;
        }
        let (mut bytes, mut on_disk) = (0, Vec::new());
        while bytes <= self.bytes_max && on_disk.len() < ROWS_AT_ONCE {
            let at = self.at + on_disk.len();
            let Some(shard) = self.local_shard(at) else { break };
            shard.stats.accesses.record(&self.keys[at]);
            let key = RowKey::new(RowKind::User, self.keyspace, &self.keys[at]);
            let cached = cached_record(&shard.reader, &key);
            let Some(record) = cached.filter(|_| on_disk.is_empty()) else {
                on_disk.push((shard.clone(), key));
                continue;
            };
            let result = record.map(found).unwrap_or_default();
            bytes += charged_bytes(&result);
            self.pending.push_back(result);
            self.at += 1;
        }
        if on_disk.is_empty() || bytes > self.bytes_max {
            return Ok(());
        }
        let bytes_max = self.bytes_max - bytes;
        let read = move || {
            let (mut bytes, mut rows) = (0, Vec::new());
            for (shard, key) in on_disk {
                let row = latest_record(&shard.reader, &key);
                bytes += row.iter().flatten().map(|it| it.value.len()).sum::<usize>();
                rows.push((shard, row));
                if bytes > bytes_max {
                    break;
                }
            }
            rows
        };
        let rows = from_disk(&self.context, &self.node_ctx.read_threads, read).await?;
        for (shard, row) in rows {
            let result = match row {
                Ok(record) => record.map(found).unwrap_or_default(),
                Err(error) => {
                    let failure = read_failure(&self.node_ctx, &shard, &error);
                    failed(OutcomeScope::Read.report(self.node_ctx.complete(failure)))
                }
            };
            self.pending.push_back(result);
            self.at += 1;
        }
        Ok(())
    }

    /// Reads a run of local keys at a cut.
    async fn read_past(&mut self, cut: LogTime) -> Result<(), Failure> {
        let local = |at| Some((self.local_shard(at)?.clone(), self.keys[at].clone()));
        let run: Vec<_> = (self.at..self.at + ROWS_AT_ONCE).map_while(local).collect();
        let (node_ctx, bytes_max) = (self.node_ctx.clone(), self.bytes_max);
        let read = move || {
            let (mut bytes, mut results) = (0, Vec::new());
            for (shard, key) in run {
                shard.stats.accesses.record(&key);
                let result = match record_at(&shard, &key, cut) {
                    Ok(record) => record.map(found).unwrap_or_default(),
                    Err(error) => {
                        let failure = history_failure(&node_ctx, &shard, cut, error);
                        failed(OutcomeScope::Read.report(node_ctx.complete(failure)))
                    }
                };
                bytes += charged_bytes(&result);
                results.push(result);
                if bytes > bytes_max {
                    break;
                }
            }
            results
        };
        let results = from_disk(&self.context, &self.node_ctx.read_threads, read).await?;
        self.at += results.len();
        self.pending.extend(results);
        Ok(())
    }

    /// Fetches chunks for the remote shards that are needed soonest, keeping at most
    /// [`SHARDS_AT_ONCE`] buffered.
    async fn fetch_remote(&mut self) {
        let (mut wanted, mut waiting) = (Vec::new(), 0);
        for (at, part) in self.parts.iter().enumerate() {
            match &part.source {
                KeySource::Remote(buffered) if !buffered.is_empty() => waiting += 1,
                KeySource::Remote(_) => {
                    wanted.extend(part.keys.get(part.fetched).map(|key| (*key, at)));
                }
                KeySource::Unresolved | KeySource::Local(_) | KeySource::Failed(_) => {}
            }
        }
        wanted.sort_unstable();
        // The first is the shard of the next key, which is always fetched.
        wanted.truncate(SHARDS_AT_ONCE.saturating_sub(waiting).max(1));
        let context = self.shard_context();
        let responses =
            join_all(wanted.iter().map(|(_, at)| self.fetch_chunk(&context, *at))).await;
        for ((_, at), response) in wanted.into_iter().zip(responses) {
            let part = &mut self.parts[at];
            let left = part.keys.len() - part.fetched;
            let response = response.and_then(|response| match response.results.len() {
                results if (1..=left).contains(&results) => Ok(response),
                results => {
                    let message = format!("a node answered {left} keys with {results} results");
                    Err(Failure::of(Reason::Internal, message))
                }
            });
            match response {
                Ok(response) => {
                    part.fetched += response.results.len();
                    part.source = KeySource::Remote(response.results.into());
                    let _ = self.token.merge(&response.token.unwrap_or_default());
                    for receipt in response.receipts {
                        let log_time = receipt.log_time;
                        let first = self.receipts.entry(receipt.shard).or_insert(receipt);
                        first.log_time = first.log_time.max(log_time);
                    }
                }
                Err(failure) => {
                    self.parts[at].source = KeySource::Failed(self.shard_failure(at, failure));
                }
            }
        }
    }

    /// Fetches the next chunk of a remote shard.
    async fn fetch_chunk(
        &self,
        context: &RequestContext,
        part: usize,
    ) -> Result<MultiGetResponse, Failure> {
        let part = &self.parts[part];
        let keys = part.keys[part.fetched..].iter().take(KEYS_AT_ONCE);
        let request = MultiGetRequest {
            keys: keys.map(|key| self.keys[*key as usize].clone()).collect(),
            ..self.template.clone()
        };
        let target = Target::Replica(&part.owner);
        peers::call(&self.node_ctx, context, target, &request).await.into_result()
    }
}

/// The bytes that a result counts towards the size of a message.
fn charged_bytes(result: &MultiGetResult) -> usize {
    (result.encoded_len() + FIELD_BYTES).max(RESULT_BYTES_MIN)
}

fn found(record: Record) -> MultiGetResult {
    MultiGetResult {
        found: true,
        value: record.value,
        revision: record.revision,
        create_revision: record.create_revision,
        log_time: record.log_time,
        expires_at_ms: record.expiry.unwrap_or(0),
        lease_id: record.lease.unwrap_or(0),
        overwrites: record.overwrites,
        takeover_revision: record.takeover.unwrap_or(0),
        failure: None,
    }
}

fn failed(failure: Failure) -> MultiGetResult {
    MultiGetResult { failure: Some(failure), ..MultiGetResult::default() }
}

fn too_large(bytes: usize) -> Failure {
    let message =
        format!("the request is {bytes} bytes long; the limit is {REQUEST_BYTES_MAX} bytes");
    over_limit(Reason::TooLarge, "keys", message, REQUEST_BYTES_MAX)
}
