//! Fuzz targets for peer messages.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::future::BoxFuture;
use prost::Message;
use quorate_proto::ids::{ClusterId, Incarnation};
use quorate_proto::raft::v1::link_request::Content;
use quorate_proto::raft::v1::peer_client::PeerClient;
use quorate_proto::raft::v1::{self as wire, Envelope, link_response};
use quorate_proto::secret::ClusterSecret;
use quorate_raft::{GroupId, NodeId, ReplicaId};
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::steps::{Step, play};
use super::transport::*;
use super::{convert, peer_auth};

/// Bytes of a peer: they are a message, which then is the same after another journey, or refused.
pub fn message(data: &[u8]) {
    if let Ok(wire) = Envelope::decode(data)
        && let Ok(envelope) = convert::from_wire(wire)
    {
        let again = convert::from_wire(convert::to_wire(envelope.clone()));
        assert_eq!(again, Ok(envelope));
    }
}

/// Messages of any peer, sound or not, at a replica in any role, with whatever else may happen to
/// it in between. Each step has a byte for its kind, one for its length, and that many bytes.
pub fn step(data: &[u8]) {
    let Some((first, mut rest)) = data.split_first() else { return };
    let mut steps = Vec::new();
    while let [kind, length, after @ ..] = rest {
        let (bytes, next) = after.split_at(after.len().min(usize::from(*length)));
        steps.extend(step_of(*kind, bytes));
        rest = next;
    }
    play(first.is_multiple_of(2), steps);
}

/// `None` if the bytes are no message.
fn step_of(kind: u8, bytes: &[u8]) -> Option<Step> {
    let number = u64::from(bytes.first().copied().unwrap_or(0));
    Some(match kind % 16 {
        0 => Step::Timeout,
        1 => Step::Elect,
        2 => Step::Propose,
        3 => Step::Read,
        4 => Step::Tick(number),
        5 => Step::Transfer(number % 5),
        6 => Step::Installed(number.is_multiple_of(2)),
        7 => Step::Compact,
        _ => {
            let envelope = convert::from_wire(Envelope::decode(bytes).ok()?).ok()?;
            let (from, term) = (2 + u64::from(kind / 16) % 3, envelope.term.0);
            Step::Message { from, term, current: kind.is_multiple_of(2), message: envelope.message }
        }
    })
}

/// A link that opens with a Hello which differs from a sound one by the first of the pieces, and
/// has the others as its frames. Without the secret nothing of it reaches the node.
pub fn link(data: &[u8]) {
    let Some((first, mut rest)) = data.split_first() else { return };
    let mut hello = wire::Hello {
        cluster_id: vec![1; 16].into(),
        from_node: 2,
        from_incarnation: vec![1; 16].into(),
        to_node: 1,
        wire_version_min: WIRE_VERSION_MIN,
        wire_version_max: WIRE_VERSION_MAX,
        lane: wire::Lane::Control.into(),
        feature_version: 1,
        start_id: 1,
        nonce: peer_auth::nonce(),
        ..wire::Hello::default()
    };
    if hello.merge_length_delimited(&mut rest).is_err() {
        return;
    }
    // The node would dial whatever it is given.
    hello.peer_address = NOWHERE.to_owned();
    let frames = std::iter::from_fn(|| wire::Frame::decode_length_delimited(&mut rest).ok());
    let (frames, proves) = (frames.collect(), first.is_multiple_of(2));
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().start_paused(true).build().expect("a runtime");
    let is_heard = runtime.block_on(open(hello, frames, proves));
    assert!(proves || !is_heard, "a stranger was heard");
}

/// The port for what is to be discarded.
const NOWHERE: &str = "127.0.0.1:9";

/// Sends all this to node 1, without a socket. Returns whether the node has heard any of it.
async fn open(hello: wire::Hello, frames: Vec<wire::Frame>, proves: bool) -> bool {
    let (secret, node) = (ClusterSecret::from_bytes([1; 32]), Arc::new(Node::default()));
    let incarnation = Incarnation::from_bytes(&[1; 16]).expect("16 bytes");
    let local = LocalNode {
        node: NodeId(1),
        incarnation,
        boot_counter: 1,
        cluster_id: ClusterId::from_bytes(&[1; 16]).expect("16 bytes"),
        cluster_name: "quorate".to_owned(),
        feature_level: 1,
        credentials: PeerCredentials::from_secret(&secret),
    };
    let peers = BTreeMap::from([(NodeId(2), PeerTarget { address: NOWHERE.into(), incarnation })]);
    let memory = StoredPeerMarks { peer_marks: PeerMarkMap::new(), store: node.clone() };
    let config = TransportConfig::new(NOWHERE, NOWHERE);
    let transport = Transport::start(config, local, &peers, memory, node.clone()).expect("threads");
    let service = PeerService::new(node.clone(), PeerCredentials::from_secret(&secret));
    service.attach(&transport);

    let claim = peer_auth::Transcript::of_hello(&hello);
    let (sender, requests) = tokio::sync::mpsc::unbounded_channel();
    let send = move |content| drop(sender.send(wire::LinkRequest { content: Some(content) }));
    send(Content::Hello(hello));
    let mut client = PeerClient::new(service.into_server());
    if let Ok(answers) = client.link(UnboundedReceiverStream::new(requests)).await {
        let mut answers = answers.into_inner();
        let first = answers.message().await.ok().flatten().and_then(|answer| answer.content);
        if let Some(link_response::Content::Challenge(challenge)) = first {
            let true_one =
                claim.respond(&peer_auth::PeerCredentials::from_secret(&secret), &challenge);
            // A stranger can at best send back the proof of the node.
            let reflected = wire::Proof { proof: challenge.proof };
            send(Content::Proof(if proves { true_one.expect("its secret") } else { reflected }));
        }
        frames.into_iter().map(Content::Frame).for_each(send);
        while let Ok(Some(_)) = answers.message().await {}
    }
    transport.stop();
    node.has_heard.load(Ordering::SeqCst)
}

/// What is behind a transport.
#[derive(Default)]
struct Node {
    has_heard: AtomicBool,
}

impl Inbound for Node {
    fn log_sequence(&self) -> u64 {
        1
    }
    fn rolled_back(&self, _: &str) {
        self.has_heard.store(true, Ordering::SeqCst);
    }
    fn deliver(&self, _: NodeId, _: LinkKind, _: Vec<quorate_raft::Envelope>) {
        self.has_heard.store(true, Ordering::SeqCst);
    }
    fn peer_connected(&self, _: NodeId, _: PeerHello) {
        self.has_heard.store(true, Ordering::SeqCst);
    }
    fn map_seen(&self, _: u64, _: &str) {
        self.has_heard.store(true, Ordering::SeqCst);
    }
    fn bulk_backpressure(&self) -> Option<BoxFuture<'static, ()>> {
        None
    }
    fn bulk_dropped(&self, _: GroupId, _: ReplicaId) {}
    fn peer_exited(&self, _: NodeId) {}
    fn begin_snapshot(
        &self,
        _: NodeId,
        _: SnapshotHeader,
    ) -> Result<Box<dyn SnapshotSink>, String> {
        unreachable!("a link has no snapshots")
    }
}

impl PeerMarkStore for Node {
    fn save(&self, _: &PeerMarkMap) {}
}

impl AskHandler for Node {
    fn node(&self) -> NodeId {
        NodeId(1)
    }
    fn respond(&self, _: wire::AskRequest) -> BoxFuture<'_, wire::AskResponse> {
        unreachable!("a link has no questions")
    }
}
