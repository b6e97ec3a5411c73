//! The `Ask` RPC, an authenticated request and response that nodes use to bootstrap and join.

use quorate_proto::raft::v1 as wire;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Status, Streaming};

use super::gate::{Entrance, Gate};
use super::proof::{Claim, Credentials, nonce};
use super::{Greeter, PEER_MESSAGE_BYTES_MAX, dial};

/// Messages in each direction: the request and the proof, or the challenge and the response.
pub(super) const MESSAGES: usize = 2;

/// Sends an `Ask` request, with a fresh nonce, to the node at `address` (`host:port`).
///
/// # Errors
/// The node is unreachable, does not know the cluster secret, or rejects the request.
pub async fn ask(
    address: &str,
    request: wire::AskRequest,
    key: &Credentials,
) -> Result<wire::AskResponse, String> {
    let request = wire::AskRequest { nonce: nonce(), proof: None, ..request };
    let claim = Claim::of_ask(&request);
    let channel = dial::connect(key.dialer(), address).await.map_err(|error| error.sentence)?;
    let mut client = wire::peer_client::PeerClient::new(channel)
        .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX);
    let (questions, stream) = mpsc::channel(MESSAGES);
    // The channel has capacity for both messages.
    let _ = questions.try_send(request);
    let status = |status: Status| dial::status_sentence(&status);
    let mut answers = client.ask(ReceiverStream::new(stream)).await.map_err(status)?.into_inner();
    let first = answers.message().await.map_err(status)?;
    let challenge = first.and_then(|first| first.challenge).ok_or("the peer sent no challenge")?;
    let proof = Some(claim.answer(key, &challenge)?);
    let _ = questions.try_send(wire::AskRequest { proof, ..wire::AskRequest::default() });
    answers.message().await.map_err(status)?.ok_or_else(|| "the peer sent no response".to_owned())
}

/// Authenticates an `Ask` request and responds to it.
pub(super) async fn answer(
    request: Request<Streaming<wire::AskRequest>>,
    answers: &mpsc::Sender<Result<wire::AskResponse, Status>>,
    gate: &Gate,
    greeter: &dyn Greeter,
) -> Result<(), Status> {
    let entrance = Entrance::of(&request);
    let mut questions = request.into_inner();
    let Some(question) = questions.message().await? else { return Ok(()) };
    let (node, claim) = (question.from_node, Claim::of_ask(&question));
    if !claim.has_nonce() {
        let sentence = format!(
            "node {node} uses wire version 1, which has no authentication; upgrade that node"
        );
        gate.stranger(&sentence);
        return Err(Status::failed_precondition(sentence));
    }
    let (challenge, pending) = claim.challenge(gate.key());
    let challenge = Some(challenge);
    // The channel has capacity for both messages.
    let _ = answers.try_send(Ok(wire::AskResponse { challenge, ..Default::default() }));
    let proof = questions.message().await.ok().flatten().and_then(|second| second.proof);
    gate.prove(node, &pending, proof).map_err(Status::unauthenticated)?;
    entrance.check(node).map_err(Status::unauthenticated)?;
    entrance.enter(node).map_err(Status::resource_exhausted)?;
    let _ = answers.try_send(Ok(greeter.answer(question).await));
    Ok(())
}
