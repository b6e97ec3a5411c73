//! The receiving side of a snapshot transfer.

use std::sync::Arc;
use std::time::Duration;

use quorate_proto::raft::v1 as wire;
use quorate_proto::raft::v1::snapshot_request::Content;
use quorate_raft::{GroupId, Term};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tonic::{Request, Status, Streaming};
use xxhash_rust::xxh3::Xxh3;

use super::{CHUNK_BYTES_MAX, CHUNKS_WAITING_MAX, CopyPace, SnapshotHeader, SnapshotSink};
use crate::handshake::{HandshakeServer, OnAuthenticated};
use crate::hello::HANDSHAKE_TIMEOUT;
use crate::peer::Peer;
use crate::{TransportState, convert, dial};

/// The number of responses: the challenge and the outcome.
pub(crate) const RESPONSES_MAX: usize = 2;
/// How long a transfer waits for the cleanup of an interrupted one from the same node.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(5);

/// Messages from the stream to the blocking thread that owns the sink.
enum SinkCommand {
    Chunk(wire::SnapshotChunk),
    Finish,
    Abort(String),
}

/// Authenticates the sender and receives one snapshot. The inner error is a rejection to send back;
/// the outer one means that the stream has failed.
pub(crate) async fn receive(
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
