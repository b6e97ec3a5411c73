//! The server side of the handshake: authenticates a connecting peer, then admits or rejects it.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_proto::raft::v1 as wire;
use quorate_proto::v1::MapNode;
use quorate_raft::NodeId;
use quorate_tls::CertIdentity;
use tonic::Request;
use tonic::metadata::MetadataMap;
use tracing::warn;

use super::admission::ConnectionGuard;
use super::fence::PeerRejection;
use super::peer::Peer;
use super::peer_auth::{
    AuthFailures, PeerCredentials, PendingChallenge, Transcript, invalid_proof_error,
};
use super::{PeerHello, TransportState, forward_auth};

/// A listener's callback for authenticated streams, which moves their connection to a slot reserved
/// for peers. It is optional, and is passed in the request's extensions.
#[derive(Clone, Default)]
pub struct OnAuthenticated {
    certified: Option<CertIdentity>,
    enter: Option<Arc<dyn Fn() -> Result<(), String> + Send + Sync>>,
}

impl OnAuthenticated {
    /// `certified` is the identity in the connection's certificate, if any. `enter` acquires the
    /// slot or explains why it cannot, and is called for each stream.
    pub fn new(
        certified: Option<CertIdentity>,
        enter: impl Fn() -> Result<(), String> + Send + Sync + 'static,
    ) -> Self {
        Self { certified, enter: Some(Arc::new(enter)) }
    }

    /// Returns the callback attached to a request.
    pub(super) fn of<T>(request: &Request<T>) -> Self {
        request.extensions().get::<Self>().cloned().unwrap_or_default()
    }

    /// Checks that the certificate, if any, belongs to `node`.
    pub(super) fn check(&self, server: &HandshakeServer, node: u64) -> Result<(), String> {
        server.check_certified(self.certified.as_ref(), node)
    }

    /// Checks that the certificate, if any, belongs to the node that asks to join.
    pub(super) fn check_applicant(&self, node: &MapNode) -> Result<(), String> {
        match &self.certified {
            None | Some(CertIdentity::AnyNode) => Ok(()),
            Some(CertIdentity::NamedNode(name)) if *name == node.name => Ok(()),
            Some(CertIdentity::Node(id)) if *id == node.id && node.name.is_empty() => Ok(()),
            Some(holder) => Err(format!("{holder} asks to join as another node (--peer-cert)")),
        }
    }

    /// Checks the certificate against `node`, and acquires the connection slot.
    pub(super) fn enter(&self, server: &HandshakeServer, node: u64) -> Result<(), String> {
        self.check(server, node)?;
        self.enter.as_ref().map_or(Ok(()), |enter| enter())
    }
}

/// How many nodes' last rejections are kept, so that each is logged only when it changes.
const REFUSALS_MAX: usize = 64;

/// Authenticates and admits incoming streams and forwarded requests.
pub(super) struct HandshakeServer {
    credentials: PeerCredentials,
    /// The last rejection message for each authenticated node.
    refusals: Mutex<BTreeMap<u64, String>>,
    auth_failures: AuthFailures,
}

impl HandshakeServer {
    pub fn new(credentials: PeerCredentials) -> Self {
        Self { credentials, refusals: Mutex::default(), auth_failures: AuthFailures::default() }
    }

    /// Returns the number of authentication failures since startup.
    pub fn failure_count(&self) -> u64 {
        self.auth_failures.count()
    }

    /// Counts and logs an authentication failure.
    pub fn record_failure(&self, message: &str) {
        self.auth_failures.record(message);
    }

    pub fn key(&self) -> &PeerCredentials {
        &self.credentials
    }

    fn check_certified(&self, certified: Option<&CertIdentity>, node: u64) -> Result<(), String> {
        let Some(certificate) = certified else { return Ok(()) };
        self.credentials.dialer().check_caller(certificate, node).map_err(|holder| {
            format!(
                "a caller claims to be node {node}, but has the certificate of {holder} \
                 (--peer-cert)"
            )
        })
    }

    /// Authenticates a forwarded request.
    ///
    /// # Errors
    /// Its proof is missing or invalid, or does not match the certificate.
    pub fn verify_forwarded(
        &self,
        shared: &TransportState,
        metadata: &MetadataMap,
        certified: Option<&CertIdentity>,
    ) -> Result<(), String> {
        let checked =
            forward_auth::check(&self.credentials, shared.local.node, shared.start, metadata);
        let checked = checked.and_then(|from| self.check_certified(certified, from));
        checked.inspect_err(|message| self.auth_failures.record(message))
    }

    /// Creates the challenge for a Hello, which has no other effect yet.
    ///
    /// # Errors
    /// The Hello has an unsupported wire version or no nonce.
    pub fn challenge(
        &self,
        shared: &TransportState,
        hello: &wire::Hello,
    ) -> Result<(wire::Challenge, PendingChallenge), String> {
        let transcript = Transcript::of_hello(hello);
        let checked = shared.check_versions(hello).and_then(|()| match transcript.has_nonce() {
            true => Ok(()),
            false => Err(format!("the Hello of node {} has no nonce", hello.from_node)),
        });
        match checked {
            Ok(()) => Ok(transcript.challenge(&self.credentials)),
            Err(message) => {
                self.auth_failures.record(&message);
                Err(message)
            }
        }
    }

    /// Verifies the proof of a client that claims to be `node`. Not for a client that went away
    /// or fell silent, which says nothing about its secret.
    ///
    /// # Errors
    /// The proof is missing or invalid.
    pub fn verify_proof(
        &self,
        node: u64,
        pending: &PendingChallenge,
        proof: Option<wire::Proof>,
    ) -> Result<(), String> {
        if proof.is_some_and(|proof| pending.verify(&proof)) {
            return Ok(());
        }
        let message = invalid_proof_error(node);
        self.auth_failures.record(&message);
        Err(message)
    }

    /// Admits or rejects the sender of an authenticated Hello.
    pub async fn admit(
        &self,
        shared: &TransportState,
        hello: &wire::Hello,
    ) -> Result<(Arc<Peer>, PeerHello, ConnectionGuard), PeerRejection> {
        let admitted = Self::check(shared, hello).await;
        let mut refusals = self.refusals.lock();
        match &admitted {
            Ok(_) => drop(refusals.remove(&hello.from_node)),
            // The peer retries shortly, and the final outcome is logged then.
            Err(refused) if refused.reason == wire::RefusalReason::Undecided => {}
            Err(PeerRejection { message, .. }) => {
                if refusals.get(&hello.from_node) != Some(message) {
                    warn!(peer = hello.from_node, sentence = message, "peer: refused");
                    if refusals.len() >= REFUSALS_MAX {
                        refusals.clear();
                    }
                    refusals.insert(hello.from_node, message.clone());
                }
            }
        }
        admitted
    }

    async fn check(
        shared: &TransportState,
        hello: &wire::Hello,
    ) -> Result<(Arc<Peer>, PeerHello, ConnectionGuard), PeerRejection> {
        if let Some(message) = shared.fenced.get() {
            return Err(format!("node {} is fenced: {message}", shared.local.node.0).into());
        }
        if hello.cluster_id[..] == shared.local.cluster_id.to_bytes() {
            shared.inbound.map_seen(hello.map_epoch, &hello.peer_address);
        }
        let peer = shared.peer(NodeId(hello.from_node));
        let target = peer.as_ref().map(|peer| peer.target());
        let theirs = shared.check_hello(hello, target.as_ref())?;
        // `check_hello` has already rejected unknown nodes.
        let unknown = || format!("node {} is not known here", hello.from_node);
        let peer = peer.ok_or_else(unknown)?;
        let connection = peer.admit(&theirs, false, &shared.peer_marks).await?;
        Ok((peer, theirs, connection))
    }
}
