//! Stand-ins for a peer's gRPC server.

use quorate_proto::raft::v1 as wire;
use tokio::runtime::Runtime;
use tokio::sync::mpsc;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::{Request, Response, Status, Streaming};

use super::support::{key, listener};
use crate::{dial, peer_auth};

/// Serves `peer` on a new port until the returned runtime is dropped.
pub fn serve_fake(peer: impl wire::peer_server::Peer) -> (Runtime, std::net::SocketAddr) {
    let (runtime, listener) = (Runtime::new().unwrap(), listener());
    let address = listener.local_addr().unwrap();
    listener.set_nonblocking(true).unwrap();
    runtime.spawn(async move {
        let incoming = TcpListenerStream::new(tokio::net::TcpListener::from_std(listener).unwrap());
        let server = wire::peer_server::PeerServer::new(peer);
        dial::peer_server().add_service(server).serve_with_incoming(incoming).await.unwrap();
    });
    (runtime, address)
}

/// A peer that knows the secret, responds with a fixed Hello and acknowledges nothing.
pub struct FakePeer {
    pub hello: wire::Hello,
    /// Whether frames are read and discarded, or left unread.
    pub reads: bool,
    /// Receives the announcements in the frames that are read.
    pub lists: Option<std::sync::mpsc::Sender<wire::LiveProcesses>>,
}

#[tonic::async_trait]
impl wire::peer_server::Peer for FakePeer {
    type AskStream = ReceiverStream<Result<wire::AskResponse, Status>>;
    type LinkStream = ReceiverStream<Result<wire::LinkResponse, Status>>;
    type SnapshotStream = ReceiverStream<Result<wire::SnapshotResponse, Status>>;

    async fn ask(
        &self,
        _: Request<Streaming<wire::AskRequest>>,
    ) -> Result<Response<Self::AskStream>, Status> {
        Err(Status::unimplemented("a fake peer"))
    }

    async fn link(
        &self,
        request: Request<Streaming<wire::LinkRequest>>,
    ) -> Result<Response<Self::LinkStream>, Status> {
        let mut incoming = request.into_inner();
        let (responses, stream) = mpsc::channel(2);
        responses.send(Ok(challenge(&mut incoming).await)).await.unwrap();
        let content = Some(wire::link_response::Content::Hello(self.hello.clone()));
        responses.send(Ok(wire::LinkResponse { content })).await.unwrap();
        let (reads, lists) = (self.reads, self.lists.clone());
        tokio::spawn(async move {
            if reads {
                while let Ok(Some(request)) = incoming.message().await {
                    if let Some(wire::link_request::Content::Frame(frame)) = request.content
                        && let Some((lists, live)) = lists.as_ref().zip(frame.live)
                    {
                        let _ = lists.send(live);
                    }
                }
            } else {
                responses.closed().await;
            }
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn snapshot(
        &self,
        _: Request<Streaming<wire::SnapshotRequest>>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        Err(Status::unimplemented("a fake peer"))
    }
}

/// Reads a Hello and returns a valid challenge for it.
async fn challenge(incoming: &mut Streaming<wire::LinkRequest>) -> wire::LinkResponse {
    let first = incoming.message().await.unwrap().and_then(|first| first.content);
    let Some(wire::link_request::Content::Hello(hello)) = first else { panic!("{first:?}") };
    let (challenge, _) = peer_auth::Transcript::of_hello(&hello).challenge(&key());
    let content = Some(wire::link_response::Content::Challenge(challenge));
    wire::LinkResponse { content }
}
