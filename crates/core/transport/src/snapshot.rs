//! Snapshot transfer: one stream per snapshot, with a checksum per chunk and a digest of the whole.
//!
//! A transfer succeeds only when the receiver confirms that the snapshot is durable. If the stream
//! closes early, stalls or violates the protocol, the receiver calls [`SnapshotSink::abort`] and
//! the sender gets a [`SnapshotError`]. Chunks are read and written on blocking threads. At most
//! two are queued on each side, and HTTP/2 flow control paces the rest.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use parking_lot::Mutex;
use quorate_proto::raft::v1 as wire;
use quorate_proto::raft::v1::snapshot_request::Content;
use quorate_raft::{GroupId, NodeId, Replica, ReplicationSession, SnapshotMeta, Term};
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tonic::{Request, Status, Streaming};
use xxhash_rust::xxh3::Xxh3;

use super::handshake::{HandshakeServer, OnAuthenticated};
use super::hello::HANDSHAKE_TIMEOUT;
use super::pace::Pace;
use super::peer::Peer;
use super::peer_auth::{Transcript, UNTRUSTED_MESSAGE_CHARS_MAX};
use super::{LinkKind, TransportState, convert, dial};

/// The largest chunk on the wire, in bytes. Larger chunks from the source are split.
pub const CHUNK_BYTES_MAX: usize = 256 * 1024;
/// The capacity of the queue between the blocking thread and the stream, on either side.
const CHUNKS_WAITING_MAX: usize = 2;
/// The number of responses: the challenge and the outcome.
pub(super) const RESPONSES_MAX: usize = 2;
/// How long the receiver may take to make the snapshot durable after the last chunk.
const FINISH_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a transfer waits for the cleanup of an interrupted one from the same node.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(5);

/// Identifies a snapshot transfer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotHeader {
    /// The group.
    pub group: GroupId,
    /// The sending replica.
    pub from: Replica,
    /// The receiving replica.
    pub to: Replica,
    /// The sender's term.
    pub term: Term,
    /// The replication session in which the leader asked for the transfer.
    pub session: ReplicationSession,
    /// The snapshot's log position and membership.
    pub meta: SnapshotMeta,
}

/// How far a copy gives way to client traffic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CopyPace {
    /// It does not give way.
    #[default]
    Full,
    /// The node serves clients, but has CPU time to spare.
    Spare,
    /// The node serves clients, and is not known to have CPU time to spare.
    Busy,
}

impl CopyPace {
    fn of(chunk: &wire::SnapshotChunk) -> Self {
        match (chunk.gives_way, chunk.has_spare_capacity) {
            (false, _) => Self::Full,
            (true, true) => Self::Spare,
            (true, false) => Self::Busy,
        }
    }
}

/// Produces the chunks of an outgoing snapshot. Called on a blocking thread.
pub trait SnapshotSource: Send + 'static {
    /// Returns the next chunk, or `None` at the end. Empty chunks are skipped.
    ///
    /// # Errors
    /// Any error fails the transfer.
    fn next_chunk(&mut self) -> Result<Option<Bytes>, String>;

    /// Returns the pace at which the receiver should write the latest chunk.
    fn pace(&self) -> CopyPace {
        CopyPace::Full
    }
}

/// Consumes the chunks of an incoming snapshot. Called on a blocking thread; the last call is
/// either [`SnapshotSink::finish`] or [`SnapshotSink::abort`].
pub trait SnapshotSink: Send {
    /// Writes a verified chunk, with the value of [`SnapshotSource::pace`] for it.
    ///
    /// # Errors
    /// The error is returned to the sender, and `abort` is called.
    fn write(&mut self, chunk: Bytes, pace: CopyPace) -> Result<(), String>;

    /// Makes the complete, verified snapshot durable.
    ///
    /// # Errors
    /// The error is returned to the sender. The sink must clean up itself.
    fn finish(self: Box<Self>) -> Result<(), String>;

    /// Discards what was written, because the transfer has failed.
    fn abort(self: Box<Self>, reason: &str);
}

/// Why a snapshot transfer failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    /// There is no such peer.
    #[error("node {} is not a peer", .0.0)]
    NotAPeer(NodeId),
    /// The connection failed or could not be established.
    #[error("the connection failed: {0}")]
    Disconnected(String),
    /// The receiver refused it or failed.
    #[error("the receiver refused it: {0}")]
    Refused(String),
    /// The source failed.
    #[error("the source failed: {0}")]
    Source(String),
    /// The receiver read nothing for this long.
    #[error("the transfer stalled for {0:?}")]
    Stalled(Duration),
}

/// The exclusive permit to send a snapshot to one peer.
pub struct SnapshotPermit {
    shared: Arc<TransportState>,
    peer: Arc<Peer>,
    _permit: OwnedSemaphorePermit,
}

impl std::fmt::Debug for SnapshotPermit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotTurn").field("to", &self.peer.node).finish_non_exhaustive()
    }
}

/// Waits for the permit to send a snapshot to `to`.
pub(super) async fn acquire_permit(
    shared: &Arc<TransportState>,
    to: NodeId,
) -> Result<SnapshotPermit, SnapshotError> {
    let peer = shared.peer(to).ok_or(SnapshotError::NotAPeer(to))?;
    let permit = Arc::clone(&peer.snapshot_out).acquire_owned().await;
    // The semaphore is never closed.
    let permit = permit.map_err(|_| SnapshotError::NotAPeer(to))?;
    Ok(SnapshotPermit { shared: Arc::clone(shared), peer, _permit: permit })
}

impl SnapshotPermit {
    /// Sends the snapshot, and returns its size in bytes once it is durable at the receiver.
    ///
    /// # Errors
    /// The transfer failed. The receiver has discarded it, unless only its response was lost.
    pub async fn send(
        self,
        header: &SnapshotHeader,
        source: impl SnapshotSource,
    ) -> Result<u64, SnapshotError> {
        let target = self.peer.target();
        let dialer = self.shared.local.credentials.dialer().to_node(self.peer.node.0);
        let channel = dial::connect_at(Pace::FULL, LinkKind::Bulk, &dialer, &target.address)
            .await
            .map_err(|error| SnapshotError::Disconnected(error.message))?;
        let hello = self.shared.hello(self.peer.node, target.incarnation, wire::Lane::Snapshot);
        let transcript = Transcript::of_hello(&hello);
        let start = wire::SnapshotStart {
            hello: Some(hello),
            group: header.group.0,
            from: Some(convert::replica_to_wire(header.from)),
            to: Some(convert::replica_to_wire(header.to)),
            term: header.term.0,
            session: convert::session_to_wire(header.session),
            meta: Some(convert::meta_to_wire(&header.meta)),
        };
        let (chunks, waiting) = mpsc::channel(CHUNKS_WAITING_MAX);
        let waiting = ChunkQueueGuard(Arc::new(Mutex::new(Some(waiting))));
        let reader = spawn_blocking(move || read_source(source, &chunks));
        let progress = Arc::new(TransferProgress::default());
        let (prove, proof) = oneshot::channel();
        let stream = SnapshotStream {
            start: Some(start),
            proof: Some(proof),
            waiting: Arc::clone(&waiting.0),
            progress: Arc::clone(&progress),
            ..SnapshotStream::default()
        };
        let mut client = wire::peer_client::PeerClient::new(channel);
        let stall_max = self.shared.config.snapshot_stall_max;
        let disconnected =
            |status: Status| SnapshotError::Disconnected(dial::describe_status(&status));
        let responding = async {
            let mut responses = client.snapshot(stream).await.map_err(disconnected)?.into_inner();
            let first = responses.message().await.map_err(disconnected)?.unwrap_or_default();
            let Some(challenge) = first.challenge else {
                let refusal = first.refusal.chars().take(UNTRUSTED_MESSAGE_CHARS_MAX).collect();
                return Err(SnapshotError::Refused(refusal));
            };
            let proof = transcript.respond(&self.shared.local.credentials, &challenge);
            // No chunk is sent before the proof. The stream may already have closed.
            let _ = prove.send(proof.map_err(SnapshotError::Refused)?);
            let outcome = responses.message().await.map_err(disconnected)?;
            let ended = || SnapshotError::Disconnected("the peer closed the connection".to_owned());
            match outcome.ok_or_else(ended)?.refusal {
                refusal if refusal.is_empty() => Ok(progress.bytes.load(Ordering::Relaxed)),
                refusal => Err(SnapshotError::Refused(refusal)),
            }
        };
        let answered = tokio::select! {
            biased;
            answered = responding => Some(answered),
            () = progress.stalled(stall_max) => None,
            () = self.peer.control_lost.notified() => {
                Some(Err(SnapshotError::Disconnected("the control link has failed".to_owned())))
            }
        };
        // This stops the reader at its next chunk. A read error is the root cause, so it wins.
        drop(waiting);
        let read = reader.await.map_err(|error| SnapshotError::Source(error.to_string()))?;
        match (read, answered) {
            (Err(reason), _) => Err(SnapshotError::Source(reason)),
            (Ok(()), None) => Err(SnapshotError::Stalled(stall_max)),
            (Ok(()), Some(answered)) => answered,
        }
    }
}

/// Closes the chunk queue when the transfer ends. The stream cannot own the queue, because a
/// stalled receiver may keep the stream alive, which would block the reader forever.
struct ChunkQueueGuard(ChunkQueue);

type ChunkQueue = Arc<Mutex<Option<mpsc::Receiver<SourceItem>>>>;

impl Drop for ChunkQueueGuard {
    fn drop(&mut self) {
        self.0.lock().take();
    }
}

/// An item from the source, queued for the stream.
enum SourceItem {
    /// The data, and its pace.
    Chunk(Bytes, CopyPace),
    /// The end of the source. A stream that closes without it is incomplete.
    End,
}

/// Reads the source until it ends or fails, or the queue is closed.
fn read_source(
    mut source: impl SnapshotSource,
    chunks: &mpsc::Sender<SourceItem>,
) -> Result<(), String> {
    loop {
        let step = match source.next_chunk()? {
            Some(chunk) if chunk.is_empty() => continue,
            Some(chunk) => SourceItem::Chunk(chunk, source.pace()),
            None => SourceItem::End,
        };
        let last = matches!(step, SourceItem::End);
        if chunks.blocking_send(step).is_err() || last {
            return Ok(());
        }
    }
}

/// The progress of a transfer, for stall detection.
#[derive(Default)]
struct TransferProgress {
    /// Messages handed to the connection.
    steps: AtomicU64,
    bytes: AtomicU64,
    ended: std::sync::atomic::AtomicBool,
}

impl TransferProgress {
    /// Completes when nothing was sent for `stall_max`, or the receiver does not finish in time.
    async fn stalled(&self, stall_max: Duration) {
        let mut steps = 0;
        loop {
            let ended = self.ended.load(Ordering::Relaxed);
            tokio::time::sleep(if ended { FINISH_TIMEOUT } else { stall_max }).await;
            let now = self.steps.load(Ordering::Relaxed);
            if std::mem::replace(&mut steps, now) == now {
                return;
            }
        }
    }
}

/// The stream of one transfer: start, proof, chunks, end.
#[derive(Default)]
struct SnapshotStream {
    start: Option<wire::SnapshotStart>,
    /// The response to the receiver's challenge, until it is sent.
    proof: Option<oneshot::Receiver<wire::Proof>>,
    waiting: ChunkQueue,
    /// The unsent part of an oversized chunk.
    rest: Bytes,
    pace: CopyPace,
    chunks: u64,
    bytes: u64,
    digest: Xxh3,
    ended: bool,
    progress: Arc<TransferProgress>,
}

impl SnapshotStream {
    fn chunk(&mut self) -> Content {
        let data = self.rest.split_to(self.rest.len().min(CHUNK_BYTES_MAX));
        self.chunks += 1;
        self.bytes += data.len() as u64;
        self.progress.bytes.store(self.bytes, Ordering::Relaxed);
        self.digest.update(&data);
        let crc32c = crc32c::crc32c(&data);
        Content::Chunk(wire::SnapshotChunk {
            number: self.chunks,
            data,
            crc32c,
            gives_way: self.pace != CopyPace::Full,
            has_spare_capacity: self.pace == CopyPace::Spare,
        })
    }

    fn poll_content(&mut self, cx: &mut Context<'_>) -> Poll<Option<Content>> {
        if let Some(start) = self.start.take() {
            return Poll::Ready(Some(Content::Start(start)));
        }
        if let Some(proof) = &mut self.proof {
            return match Pin::new(proof).poll(cx) {
                Poll::Pending => Poll::Pending,
                Poll::Ready(Ok(proof)) => {
                    self.proof = None;
                    Poll::Ready(Some(Content::Proof(proof)))
                }
                // The receiver failed authentication.
                Poll::Ready(Err(_)) => Poll::Ready(None),
            };
        }
        if self.rest.is_empty() && !self.ended {
            let waiting = self.waiting.lock().as_mut().map(|waiting| waiting.poll_recv(cx));
            match waiting.unwrap_or(Poll::Ready(None)) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Some(SourceItem::Chunk(chunk, pace))) => {
                    (self.rest, self.pace) = (chunk, pace);
                }
                Poll::Ready(Some(SourceItem::End)) => {
                    self.ended = true;
                    self.progress.ended.store(true, Ordering::Relaxed);
                    return Poll::Ready(Some(Content::End(wire::SnapshotEnd {
                        chunks: self.chunks,
                        bytes: self.bytes,
                        digest: Bytes::copy_from_slice(&self.digest.digest128().to_be_bytes()),
                    })));
                }
                Poll::Ready(None) => self.ended = true,
            }
        }
        Poll::Ready((!self.rest.is_empty()).then(|| self.chunk()))
    }
}

impl Stream for SnapshotStream {
    type Item = wire::SnapshotRequest;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let polled = self.poll_content(cx);
        if polled.is_ready() {
            self.progress.steps.fetch_add(1, Ordering::Relaxed);
        }
        polled
            .map(|content| content.map(|content| wire::SnapshotRequest { content: Some(content) }))
    }
}

/// Messages from the stream to the blocking thread that owns the sink.
enum SinkCommand {
    Chunk(wire::SnapshotChunk),
    Finish,
    Abort(String),
}

/// Authenticates the sender and receives one snapshot. The inner error is a rejection to send back;
/// the outer one means that the stream has failed.
pub(super) async fn receive(
    handshake: &HandshakeServer,
    shared: &Arc<TransportState>,
    request: Request<Streaming<wire::SnapshotRequest>>,
    responses: &mpsc::Sender<Result<wire::SnapshotResponse, Status>>,
) -> Result<Result<(), String>, Status> {
    let on_authenticated = OnAuthenticated::of(&request);
    let mut incoming = request.into_inner();
    let first = timeout(HANDSHAKE_TIMEOUT, incoming.message()).await.map_err(|_| {
        Status::deadline_exceeded("timed out waiting for the start of the snapshot")
    })??;
    let Some(Content::Start(start)) = first.and_then(|request| request.content) else {
        return Ok(Err("expected the start of a snapshot".into()));
    };
    let Some(hello) = start.hello.as_ref().filter(|hello| hello.lane() == wire::Lane::Snapshot)
    else {
        return Ok(Err("the start of a snapshot has no Hello for the snapshot lane".into()));
    };
    let (challenge, pending) = match handshake.challenge(shared, hello) {
        Ok(challenged) => challenged,
        Err(message) => return Ok(Err(message)),
    };
    let challenge = Some(challenge);
    // The channel is new, so it has capacity.
    let _ = responses.try_send(Ok(wire::SnapshotResponse { challenge, ..Default::default() }));
    let second = timeout(HANDSHAKE_TIMEOUT, incoming.message()).await;
    let second =
        second.map_err(|_| Status::deadline_exceeded("timed out waiting for the proof"))??;
    // A sender that rejects the challenge ends its stream.
    let proof = match second.and_then(|request| request.content) {
        Some(Content::Proof(proof)) => Some(proof),
        _ => None,
    };
    let proven = handshake.verify_proof(hello.from_node, &pending, proof);
    if let Err(message) = proven.and_then(|()| on_authenticated.enter(handshake, hello.from_node)) {
        return Ok(Err(message));
    }
    // `connection` keeps other processes out until the transfer ends.
    let admitted = tokio::select! {
        admitted = handshake.admit(shared, hello) => admitted,
        () = responses.closed() => return Err(Status::cancelled("the sender disconnected")),
    };
    let (peer, _, connection) = match admitted {
        Ok(admitted) => admitted,
        Err(refused) => return Ok(Err(refused.message)),
    };
    let header = match read_start(&start, shared, &peer) {
        Ok(header) => header,
        Err(malformed) => return Ok(Err(malformed.0)),
    };
    let token = peer.replace_incoming(wire::Lane::Snapshot);
    // An eviction before the token was created would not have cancelled it.
    if let Some(refused) = connection.eviction() {
        return Ok(Err(refused.message));
    }
    let permit = Arc::clone(&peer.snapshot_in).acquire_owned();
    let Ok(Ok(permit)) = timeout(TAKEOVER_TIMEOUT, permit).await else {
        return Ok(Err(format!(
            "an earlier snapshot from node {} is still in progress",
            peer.node.0
        )));
    };

    let (feed, commands) = mpsc::channel(CHUNKS_WAITING_MAX);
    let (inbound, from) = (Arc::clone(&shared.inbound), peer.node);
    let sink = spawn_blocking(move || {
        let written =
            inbound.begin_snapshot(from, header).and_then(|sink| write_sink(sink, commands));
        // Held until the sink has cleaned up, so that transfers never overlap.
        drop(permit);
        written
    });
    let stall_max = shared.config.snapshot_stall_max;
    let taken =
        token.run_until_cancelled(receive_chunks(&mut incoming, &feed, &peer, stall_max)).await;
    let verdict = match taken {
        Some(Ok(())) => SinkCommand::Finish,
        Some(Err(reason)) => SinkCommand::Abort(reason),
        None => SinkCommand::Abort(
            "superseded by a newer transfer, or this node is shutting down".into(),
        ),
    };
    // Sending fails only if the sink has failed, and the sink's error is returned below.
    let _ = feed.send(verdict).await;
    drop(feed);
    Ok(sink.await.unwrap_or_else(|error| Err(format!("the receiver failed: {error}"))))
}

fn read_start(
    start: &wire::SnapshotStart,
    shared: &TransportState,
    peer: &Peer,
) -> Result<SnapshotHeader, convert::MalformedMessage> {
    let need = |replica: Option<wire::Replica>, field: &str| {
        replica.map(convert::replica_from_wire).ok_or_else(|| {
            convert::MalformedMessage(format!("the start of a snapshot has no {field}"))
        })
    };
    let (from, to) = (need(start.from, "sender")?, need(start.to, "receiver")?);
    if from.node != peer.node || to.node != shared.local.node {
        return Err(convert::MalformedMessage(format!(
            "a snapshot from node {} to node {} came from node {} to node {}",
            from.node.0, to.node.0, peer.node.0, shared.local.node.0
        )));
    }
    let meta = start.meta.as_ref();
    let meta = meta
        .ok_or_else(|| convert::MalformedMessage("the start of a snapshot has no meta".into()))?;
    Ok(SnapshotHeader {
        group: GroupId(start.group),
        from,
        to,
        term: Term(start.term),
        session: convert::read_session(start.session, "the start of a snapshot")?,
        meta: convert::meta_from_wire(meta)?,
    })
}

/// Receives and verifies chunks until the end of the snapshot.
async fn receive_chunks(
    incoming: &mut Streaming<wire::SnapshotRequest>,
    feed: &mpsc::Sender<SinkCommand>,
    peer: &Peer,
    stall_max: Duration,
) -> Result<(), String> {
    let (mut chunks, mut bytes, mut digest) = (0_u64, 0_u64, Xxh3::new());
    loop {
        let message = match timeout(stall_max, incoming.message()).await {
            Ok(Ok(Some(message))) => message,
            Ok(Ok(None)) => return Err("the snapshot was interrupted before its end".into()),
            Ok(Err(status)) => {
                return Err(format!(
                    "the snapshot was interrupted: {}",
                    dial::describe_status(&status)
                ));
            }
            Err(_) => return Err(format!("no chunk received for {stall_max:?}")),
        };
        peer.record_activity();
        match message.content {
            Some(Content::Chunk(chunk)) => {
                chunks += 1;
                check_chunk(&chunk, chunks)?;
                bytes += chunk.data.len() as u64;
                digest.update(&chunk.data);
                if feed.send(SinkCommand::Chunk(chunk)).await.is_err() {
                    return Err("the snapshot could not be written".into());
                }
            }
            Some(Content::End(end)) => {
                let is_intact = end.chunks == chunks
                    && end.bytes == bytes
                    && end.digest[..] == digest.digest128().to_be_bytes();
                return if is_intact {
                    Ok(())
                } else {
                    Err(format!(
                        "snapshot size or digest mismatch: sent {} chunks and {} bytes, received \
                         {chunks} and {bytes}",
                        end.chunks, end.bytes
                    ))
                };
            }
            Some(Content::Start(_) | Content::Proof(_)) | None => {
                return Err("expected a chunk or the end of the snapshot".into());
            }
        }
    }
}

fn check_chunk(chunk: &wire::SnapshotChunk, expected: u64) -> Result<(), String> {
    if chunk.number != expected {
        return Err(format!("received chunk {}, expected {expected}", chunk.number));
    }
    if chunk.data.len() > CHUNK_BYTES_MAX {
        return Err(format!("chunk {expected} has {} bytes", chunk.data.len()));
    }
    if chunk.crc32c != crc32c::crc32c(&chunk.data) {
        return Err(format!("chunk {expected} is corrupted: its checksum does not match"));
    }
    Ok(())
}

/// Feeds the sink, on a blocking thread.
fn write_sink(
    mut sink: Box<dyn SnapshotSink>,
    mut commands: mpsc::Receiver<SinkCommand>,
) -> Result<(), String> {
    loop {
        match commands.blocking_recv() {
            Some(SinkCommand::Chunk(chunk)) => {
                let pace = CopyPace::of(&chunk);
                if let Err(reason) = sink.write(chunk.data, pace) {
                    sink.abort(&reason);
                    return Err(reason);
                }
            }
            Some(SinkCommand::Finish) => return sink.finish(),
            Some(SinkCommand::Abort(reason)) => {
                sink.abort(&reason);
                return Err(reason);
            }
            None => {
                let reason = "the connection was dropped";
                sink.abort(reason);
                return Err(reason.into());
            }
        }
    }
}
