//! Snapshot and HashKV, which read every key at one revision.
//!
//! etcd's file has its keys in the order of their revisions, and starts with its own size. The keys
//! are therefore sorted in a temporary file, without their large values, and then read twice: to
//! measure the file, and to send it.

mod scan;
mod sorter;

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use futures::{StreamExt, stream};
use prost::Message;
use quorate_admission::Permit;
use quorate_etcd_snapshot::Writer;
use quorate_proto::etcdserverpb::{
    HashKvRequest, HashKvResponse, ResponseHeader, SnapshotLease, SnapshotRequest, SnapshotResponse,
};
use quorate_proto::limits::TIMEOUT_MAX;
use quorate_proto::v1::{Failure, ListLeasesRequest, Reason};
use quorate_router::context::RequestContext;
use quorate_router::node_context::NodeContext;
use quorate_router::slow_readers::last_spare_bytes;
use quorate_service::direct::encode;
use quorate_state_machine::etcd::loaded_len;
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::access::Incoming;
use crate::keyspace::Reply;
use crate::ongoing::{LongCall, LongPermit, LongRequest};
use crate::shards::{FRAME_BYTES, HistoryHold};
use crate::status::verbatim;
use crate::transfer::Source;
use scan::Scan;
use sorter::{RUN_BYTES, Sorted, Sorter};

/// The time to live of a lease that ended while its keys were read, in seconds.
const ENDED_TTL: i64 = 1;

/// Checks that the keyspace can be read.
async fn open(long_call: LongCall, serializable: bool) -> Result<(LongCall, u64), Failure> {
    let state = long_call.step(long_call.context.remaining()).state(serializable).await?;
    Ok((long_call, state.compact_revision))
}

pub(crate) async fn hash(
    long_request: LongRequest<'_>,
    request: HashKvRequest,
) -> Result<Reply<Bytes>, Status> {
    let incoming = Incoming::new(request, long_request.keyspace.name.clone());
    let ((long_call, compacted), permit) =
        long_request.admit(incoming, |it| open(it, true)).await?;
    let compute = async {
        let _permit = long_call.keyspace.full_scans.take(long_call.context.principal, 1).await;
        let (mut scan, mut hash) = (Scan::start(&long_call, request.revision, true).await?, 0);
        while let Some(mut kvs) = scan.next().await? {
            scan.source.resolve(kvs.iter_mut().collect()).await.map_err(HistoryHold::explain)?;
            for kv in kvs {
                hash = crc32c::crc32c_append(hash, &kv.encode_length_delimited_to_vec());
            }
        }
        let compact_revision = if compacted == 0 { -1 } else { compacted.cast_signed() };
        let (header, hash_revision) = (scan.header, scan.revision.cast_signed());
        Ok(encode(&HashKvResponse { header, hash, compact_revision, hash_revision }))
    };
    Ok(permit.guard(Box::pin(compute), Bytes::len).await?.into())
}

pub(crate) async fn save(
    long_request: LongRequest<'_>,
    request: SnapshotRequest,
) -> Result<Reply<Bytes>, Status> {
    let incoming = Incoming::new(request, long_request.keyspace.name.clone());
    let ((long_call, _), permit) = long_request.admit(incoming, |it| open(it, false)).await?;
    let export = permit.guard(Box::pin(Export::prepare(&long_call)), |_| 0).await?;
    let next = |(mut export, permit): (Export, LongPermit<SnapshotRequest>)| async {
        let size = |it: &Option<Bytes>| it.as_ref().map_or(0, Bytes::len);
        let response = permit.guard(export.next(), size).await?;
        Ok(response.map(|response| (response, (export, permit))))
    };
    Ok(Reply::InFrames { len: 0, frames: stream::try_unfold((export, permit), next).boxed() })
}

/// A snapshot that is being sent.
struct Export {
    source: Source,
    header: Option<ResponseHeader>,
    /// `None` once all is written.
    writing: Option<(Sorted, Writer)>,
    unsent: Bytes,
    /// The bytes before the checksum that have not been sent.
    remaining: u64,
    /// The length of the temporary file.
    file_bytes: u64,
    _memory: Permit,
    _history: HistoryHold,
}

impl Export {
    async fn prepare(long_call: &LongCall) -> Result<Self, Failure> {
        let _permit = long_call.keyspace.full_scans.take(long_call.context.principal, 1).await;
        let source = Source::of(&long_call.step(TIMEOUT_MAX));
        let _memory = source.wait_for_room(2 * RUN_BYTES, Instant::now() + TIMEOUT_MAX).await?;
        let mut scan = Scan::start(long_call, 0, false).await?;
        // Listed after the revision is chosen, so a key's lease is missing only if it has ended.
        let mut ttls = lease_ttls(long_call).await?;
        let directory = long_call.node_ctx.config.data_dir.clone();
        let mut sorter = blocking(move || Sorter::new(&directory)).await?;
        while let Some(kvs) = scan.next().await? {
            for kv in kvs.iter().filter(|kv| kv.lease != 0) {
                ttls.entry(kv.lease.cast_unsigned()).or_insert(ENDED_TTL);
            }
            long_call.node_ctx.check_disk(false)?;
            check_room(&long_call.node_ctx, sorter.file_bytes())?;
            sorter = blocking(move || sorter.extend(kvs).map(|()| sorter)).await?;
        }
        let stored = |(id, ttl): (u64, i64)| {
            (id, SnapshotLease { id: id.cast_signed(), ttl, remaining_ttl: 0 }.encode_to_vec())
        };
        let (revision, leases) = (scan.revision, ttls.into_iter().map(stored).collect());
        let file_bytes = sorter.file_bytes();
        let measure = move || {
            let sizes = sorter.sorted()?.map(|kv| Ok(loaded_len(&kv?)));
            Ok((sorter.sorted()?, Writer::new(revision, leases, sizes)?))
        };
        let (keys, writer) = blocking(measure).await?;
        let (header, remaining, writing) = (scan.header, writer.size(), Some((keys, writer)));
        let (unsent, _history) = (Bytes::new(), scan.history);
        Ok(Self { source, header, writing, unsent, remaining, file_bytes, _memory, _history })
    }

    async fn next(&mut self) -> Result<Option<Bytes>, Failure> {
        while self.unsent.is_empty() {
            let Some((mut keys, mut writer)) = self.writing.take() else { return Ok(None) };
            check_room(&self.source.node_ctx, self.file_bytes)?;
            let (mut kvs, keys) = blocking(move || Ok((scan::frame(&mut keys)?, keys))).await?;
            self.source.resolve(kvs.iter_mut().collect()).await.map_err(HistoryHold::explain)?;
            let write = move || {
                if kvs.is_empty() {
                    return Ok((writer.finish()?.into(), None));
                }
                for kv in kvs {
                    writer.push(kv.mod_revision.cast_unsigned(), kv.encode_to_vec());
                }
                Ok((writer.take().into(), Some((keys, writer))))
            };
            (self.unsent, self.writing) = blocking(write).await?;
        }
        // As in etcd, the checksum has a response of its own.
        let length = match self.remaining {
            0 => self.unsent.len(),
            remaining => self.unsent.len().min(remaining.min(FRAME_BYTES as u64) as usize),
        };
        self.remaining = self.remaining.saturating_sub(length as u64);
        let (header, blob) = (self.header.take(), self.unsent.split_to(length));
        Ok(Some(encode(&SnapshotResponse { header, remaining_bytes: self.remaining, blob })))
    }
}

/// Fails if the disk is near its reserve, and the temporary file takes more than is left above it.
fn check_room(node_ctx: &NodeContext, file_bytes: u64) -> Result<(), Failure> {
    match last_spare_bytes(&node_ctx.disk) {
        // Giving up a single run would not help the disk.
        Some(spare) if file_bytes > spare.max(RUN_BYTES as u64) => {
            let text = format!(
                "etcdserver: the snapshot was ended, because its temporary file takes {file_bytes} \
                 bytes in --data-dir, and the disk is near its reserve; free space, or use \
                 another node"
            );
            Err(verbatim(Code::Aborted, &text))
        }
        _ => Ok(()),
    }
}

/// Returns the time to live of every user's leases, in whole seconds.
async fn lease_ttls(long_call: &LongCall) -> Result<BTreeMap<u64, i64>, Failure> {
    let mut ttls = BTreeMap::new();
    loop {
        let after_id = ttls.last_key_value().map_or(0, |(id, _)| *id);
        let keyspace = long_call.keyspace.name.to_string();
        let request = ListLeasesRequest { after_id, keyspace, ..Default::default() };
        let page = long_call.keyspace.leases.list(&RequestContext::untimed(), request).await?;
        for lease in page.leases {
            let ttl = lease.ttl.unwrap_or_default();
            ttls.insert(lease.id, ttl.seconds + i64::from(ttl.nanos > 0));
        }
        if !page.more {
            return Ok(ttls);
        }
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Failure> {
    let stopped = |_| Failure::of(Reason::Draining, "the node is shutting down");
    tokio::task::spawn_blocking(work).await.map_err(stopped)?.map_err(|error| {
        let text = format!("etcdserver: the snapshot cannot be sorted in --data-dir: {error}");
        verbatim(Code::Internal, &text)
    })
}
