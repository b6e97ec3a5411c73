//! The `Ask` RPC, an authenticated request and response that nodes use to bootstrap and join.

use quorate_proto::raft::v1 as wire;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Status, Streaming};

use super::handshake::{HandshakeServer, OnAuthenticated};
use super::peer_auth::{MISMATCH_LINGER, PeerCredentials, Transcript, nonce};
use super::{AskHandler, PEER_MESSAGE_BYTES_MAX, dial};

/// Messages in each direction: the request and the proof, or the challenge and the response.
pub(super) const MESSAGES: usize = 2;

/// Sends an `Ask` request, with a fresh nonce, to the node at `address` (`host:port`).
///
/// # Errors
/// The node is unreachable, does not know the cluster secret, or rejects the request.
pub async fn ask(
    address: &str,
    request: wire::AskRequest,
    credentials: &PeerCredentials,
) -> Result<wire::AskResponse, String> {
    let request = wire::AskRequest { nonce: nonce(), proof: None, ..request };
    let transcript = Transcript::of_ask(&request);
    let channel =
        dial::connect(credentials.dialer(), address).await.map_err(|error| error.message)?;
    let mut client = wire::peer_client::PeerClient::new(channel)
        .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX);
    let (requests, stream) = mpsc::channel(MESSAGES);
    // The channel has capacity for both messages.
    let _ = requests.try_send(request);
    let status = |status: Status| dial::describe_status(&status);
    let mut responses = client.ask(ReceiverStream::new(stream)).await.map_err(status)?.into_inner();
    let first = responses.message().await.map_err(status)?;
    let challenge = first.and_then(|first| first.challenge).ok_or("the peer sent no challenge")?;
    let verified = transcript.respond(credentials, &challenge);
    // An empty proof tells the server that the secrets differ.
    let proof = Some(verified.clone().unwrap_or_default());
    let _ = requests.try_send(wire::AskRequest { proof, ..wire::AskRequest::default() });
    if let Err(why) = verified {
        let _ = tokio::time::timeout(MISMATCH_LINGER, responses.message()).await;
        return Err(why);
    }
    responses.message().await.map_err(status)?.ok_or_else(|| "the peer sent no response".to_owned())
}

/// Authenticates an `Ask` request and responds to it.
pub(super) async fn respond(
    request: Request<Streaming<wire::AskRequest>>,
    responses: &mpsc::Sender<Result<wire::AskResponse, Status>>,
    handshake: &HandshakeServer,
    ask_handler: &dyn AskHandler,
) -> Result<(), Status> {
    let on_authenticated = OnAuthenticated::of(&request);
    let mut requests = request.into_inner();
    let Some(request) = requests.message().await? else { return Ok(()) };
    let (node, transcript) = (request.from_node, Transcript::of_ask(&request));
    if !transcript.has_nonce() {
        let message = format!(
            "node {node} uses wire version 1, which has no authentication; upgrade that node"
        );
        handshake.record_failure(&message);
        return Err(Status::failed_precondition(message));
    }
    let (challenge, pending) = transcript.challenge(handshake.key());
    let challenge = Some(challenge);
    // The channel has capacity for both messages.
    let _ = responses.try_send(Ok(wire::AskResponse { challenge, ..Default::default() }));
    let second = requests.message().await?.ok_or_else(|| Status::unauthenticated("no proof"))?;
    handshake.verify_proof(node, &pending, second.proof).map_err(Status::unauthenticated)?;
    on_authenticated.check(handshake, node).map_err(Status::unauthenticated)?;
    if let Some(applicant) = request.applicant.as_ref().and_then(|it| it.node.as_ref()) {
        on_authenticated.check_applicant(applicant).map_err(Status::unauthenticated)?;
    }
    on_authenticated.enter(handshake, node).map_err(Status::resource_exhausted)?;
    let _ = responses.try_send(Ok(ask_handler.respond(request).await));
    Ok(())
}
