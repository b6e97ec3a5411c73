//! Mutual challenge-response authentication of peer streams with the cluster secret.
//!
//! ```text
//! client ──▶ server: Hello or Ask request, with the client's nonce (has no effect yet)
//! client ◀── server: challenge, with the server's nonce and proof
//! client ──▶ server: the client's proof (the request takes effect)
//! ```
//!
//! Each proof is a MAC over both nonces, the opening request and the prover's side, which prevents
//! replay and reflection. It does not protect the rest of the stream from an on-path attacker; only
//! TLS does.

use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_proto::raft::v1 as wire;
use quorate_proto::secret::{self, CALL_LABEL, ClusterSecret, Keys, PEER_LABEL};
use quorate_tls::Dialer;
use tracing::warn;

/// How many characters of an unauthenticated server's error message are shown.
pub(crate) const UNTRUSTED_MESSAGE_CHARS_MAX: usize = 300;
/// How long a client that has rejected the server's proof keeps the stream open, so that the server
/// receives its empty proof.
pub(crate) const MISMATCH_LINGER: Duration = Duration::from_millis(500);
const NONCE_BYTES: usize = 32;
/// The error for a server whose proof is invalid.
const INVALID_SERVER_PROOF: &str = "it does not know the secret of this node's cluster: its \
    --secret-file differs, only one of the two nodes has a secret, or it is not part of this \
    cluster";
/// The minimum interval between warnings about authentication failures, which anyone who reaches
/// the listener can cause.
const WARN_INTERVAL: Duration = Duration::from_secs(10);

/// A node's peer credentials: keys derived from the cluster secret, and its TLS settings.
#[derive(Clone)]
pub struct PeerCredentials {
    streams: Keys,
    calls: Keys,
    dialer: Dialer,
}

impl PeerCredentials {
    /// Derives the keys from the cluster secret.
    #[must_use]
    pub fn from_secret(secret: &ClusterSecret) -> Self {
        let (streams, calls) = (secret.keys(PEER_LABEL), secret.keys(CALL_LABEL));
        Self { streams, calls, dialer: Dialer::default() }
    }

    /// Sets the dialer for outgoing connections.
    #[must_use]
    pub fn with_dialer(self, dialer: Dialer) -> Self {
        Self { dialer, ..self }
    }

    /// Returns the dialer for outgoing connections.
    #[must_use]
    pub fn dialer(&self) -> &Dialer {
        &self.dialer
    }

    /// Returns the keys that authenticate streams.
    pub(crate) fn stream_key(&self) -> &Keys {
        &self.streams
    }

    /// Returns the keys that authenticate forwarded requests.
    pub(crate) fn forward_key(&self) -> &Keys {
        &self.calls
    }
}

impl std::fmt::Debug for PeerCredentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Credentials")
    }
}

/// Generates a random nonce.
pub(crate) fn nonce() -> Bytes {
    Bytes::copy_from_slice(&rand::random::<[u8; NONCE_BYTES]>())
}

/// The side that makes a proof.
#[derive(Clone, Copy)]
enum Side {
    Server,
    Client,
}

impl Side {
    fn label(self) -> &'static [u8] {
        match self {
            Self::Server => b"called\0",
            Self::Client => b"caller\0",
        }
    }
}

/// The canonical encoding of a stream's opening request, which both proofs cover.
pub(crate) struct Transcript {
    nonce: Bytes,
    bytes: Vec<u8>,
}

impl Transcript {
    /// Encodes a Hello.
    pub fn of_hello(hello: &wire::Hello) -> Self {
        let mut transcript = Self { nonce: hello.nonce.clone(), bytes: b"link\0".to_vec() };
        transcript.put(&hello.cluster_id);
        transcript.put_number(hello.from_node);
        transcript.put(&hello.from_incarnation);
        transcript.put_number(hello.to_node);
        transcript.put(&hello.to_incarnation);
        transcript.put_number(hello.wire_version_min.into());
        transcript.put_number(hello.wire_version_max.into());
        transcript.put_number(hello.lane as u64);
        transcript.put_number(hello.boot_counter);
        transcript.put_number(hello.start_id);
        transcript.put_number(hello.log_sequence);
        transcript
    }

    /// Encodes an `Ask` request.
    pub fn of_ask(ask: &wire::AskRequest) -> Self {
        let mut transcript = Self { nonce: ask.nonce.clone(), bytes: b"ask\0".to_vec() };
        transcript.put_number(ask.from_node);
        transcript.put(&ask.from_incarnation);
        transcript.put_number(ask.to_node);
        transcript.put(ask.cluster_name.as_bytes());
        transcript.put_number(ask.plan_hash);
        transcript
    }

    fn put(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(&(bytes.len() as u64).to_be_bytes());
        self.bytes.extend_from_slice(bytes);
    }

    fn put_number(&mut self, number: u64) {
        self.put(&number.to_be_bytes());
    }

    /// Returns the MAC input of one side. `server_nonce` is the server's nonce.
    fn mac_input<'a>(&'a self, side: Side, server_nonce: &'a [u8]) -> [&'a [u8]; 4] {
        [side.label(), &self.nonce, server_nonce, &self.bytes]
    }

    /// On the server, creates the challenge and the state for verifying the client's proof.
    pub fn challenge(self, key: &PeerCredentials) -> (wire::Challenge, PendingChallenge) {
        let server_nonce = nonce();
        let proof =
            secret::mac(&key.stream_key().signing, &self.mac_input(Side::Server, &server_nonce));
        let challenge =
            wire::Challenge { nonce: server_nonce.clone(), proof: Bytes::copy_from_slice(&proof) };
        (challenge, PendingChallenge { key: key.clone(), transcript: self, nonce: server_nonce })
    }

    /// On the client, verifies the server's proof and returns the client's.
    ///
    /// # Errors
    /// The server's proof is invalid.
    pub fn respond(
        &self,
        key: &PeerCredentials,
        challenge: &wire::Challenge,
    ) -> Result<wire::Proof, String> {
        let server_nonce = &challenge.nonce;
        let proven = server_nonce.len() == NONCE_BYTES
            && key
                .stream_key()
                .verify(&self.mac_input(Side::Server, server_nonce), &challenge.proof);
        if !proven {
            return Err(INVALID_SERVER_PROOF.to_owned());
        }
        let proof =
            secret::mac(&key.stream_key().signing, &self.mac_input(Side::Client, server_nonce));
        Ok(wire::Proof { proof: Bytes::copy_from_slice(&proof) })
    }

    /// Returns whether the nonce has the right length. Clients of wire version 1 send none.
    pub fn has_nonce(&self) -> bool {
        self.nonce.len() == NONCE_BYTES
    }
}

/// A challenge that awaits the client's proof.
pub(crate) struct PendingChallenge {
    key: PeerCredentials,
    transcript: Transcript,
    nonce: Bytes,
}

impl PendingChallenge {
    /// Returns whether the client's proof is valid.
    pub fn verify(&self, proof: &wire::Proof) -> bool {
        let mac_input = self.transcript.mac_input(Side::Client, &self.nonce);
        self.key.stream_key().verify(&mac_input, &proof.proof)
    }
}

/// Counts authentication failures and logs them at a limited rate, keeping no per-client state.
#[derive(Default)]
pub(crate) struct AuthFailures(Mutex<FailureCounts>);

#[derive(Default)]
struct FailureCounts {
    total: u64,
    /// Failures since the last warning.
    unlogged: u64,
    logged: Option<Instant>,
}

impl AuthFailures {
    /// Counts a failure, and logs it unless one was logged within [`WARN_INTERVAL`].
    pub fn record(&self, message: &str) {
        let mut counts = self.0.lock();
        counts.total += 1;
        counts.unlogged += 1;
        if counts.logged.is_some_and(|at| at.elapsed() < WARN_INTERVAL) {
            return;
        }
        let count = std::mem::take(&mut counts.unlogged);
        counts.logged = Some(Instant::now());
        drop(counts);
        warn!(sentence = message, count, "caller: refused, without proof");
    }

    /// Returns the number of failures since startup.
    pub fn count(&self) -> u64 {
        self.0.lock().total
    }
}

/// Returns the error for a client whose proof is missing or invalid.
pub(crate) fn invalid_proof_error(node: u64) -> String {
    format!(
        "a caller that claims to be node {node} has not proved that it knows the secret of this \
         cluster: its --secret-file differs, only one of the two nodes has a secret, or it is not \
         part of this cluster"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hello() -> wire::Hello {
        wire::Hello { from_node: 1, to_node: 2, start_id: 7, nonce: nonce(), ..Default::default() }
    }

    fn key(byte: u8) -> PeerCredentials {
        PeerCredentials::from_secret(&ClusterSecret::from_bytes([byte; 32]))
    }

    #[test]
    fn who_knows_the_secret_proves_it_on_both_sides() {
        let hello = hello();
        let (challenge, pending) = Transcript::of_hello(&hello).challenge(&key(1));
        let proof = Transcript::of_hello(&hello).respond(&key(1), &challenge).unwrap();
        assert!(pending.verify(&proof));
        assert!(!pending.verify(&wire::Proof::default()));
        // The server's own proof, reflected.
        assert!(!pending.verify(&wire::Proof { proof: challenge.proof.clone() }));
        // Another secret, on either side.
        assert!(Transcript::of_hello(&hello).respond(&key(2), &challenge).is_err());
        let (foreign, _) = Transcript::of_hello(&hello).challenge(&key(2));
        assert!(Transcript::of_hello(&hello).respond(&key(1), &foreign).is_err());
        // A replay: the server chooses a new nonce.
        let (_, again) = Transcript::of_hello(&hello).challenge(&key(1));
        assert!(!again.verify(&proof));
    }

    #[test]
    fn a_proof_is_for_one_claim() {
        let changes: [fn(&mut wire::Hello); 12] = [
            |h| h.nonce = nonce(),
            |h| h.cluster_id = Bytes::from_static(b"1"),
            |h| h.from_node = 3,
            |h| h.from_incarnation = Bytes::from_static(b"1"),
            |h| h.to_node = 3,
            |h| h.to_incarnation = Bytes::from_static(b"1"),
            |h| h.wire_version_min = 9,
            |h| h.wire_version_max = 9,
            |h| h.lane = 2,
            |h| h.boot_counter = 9,
            |h| h.start_id = 9,
            |h| h.log_sequence = 9,
        ];
        let honest = hello();
        for change in changes {
            let mut other = honest.clone();
            change(&mut other);
            let (challenge, pending) = Transcript::of_hello(&honest).challenge(&key(1));
            assert!(
                Transcript::of_hello(&other).respond(&key(1), &challenge).is_err(),
                "{other:?}"
            );
            let transcript = Transcript::of_hello(&other);
            let mac_input = transcript.mac_input(Side::Client, &challenge.nonce);
            let proof =
                Bytes::copy_from_slice(&secret::mac(&key(1).stream_key().signing, &mac_input));
            assert!(!pending.verify(&wire::Proof { proof }), "{other:?}");
        }
        // The encoding is unambiguous, and differs between Ask and Hello.
        let ask = |name: &str, incarnation: &'static [u8]| {
            Transcript::of_ask(&wire::AskRequest {
                cluster_name: name.to_owned(),
                from_incarnation: Bytes::from_static(incarnation),
                ..Default::default()
            })
            .bytes
        };
        assert_ne!(ask("ab", b""), ask("b", b"a"));
        let empty = Transcript::of_hello(&wire::Hello::default()).bytes;
        assert!(!empty.starts_with(b"ask\0"));
    }

    /// Nodes of different versions must compute the same proof.
    #[test]
    fn the_bytes_of_a_proof_stay() {
        let hello = wire::Hello {
            cluster_id: Bytes::from_static(&[1; 16]),
            from_node: 2,
            from_incarnation: Bytes::from_static(&[3; 16]),
            to_node: 4,
            to_incarnation: Bytes::from_static(&[5; 16]),
            wire_version_min: 2,
            wire_version_max: 2,
            lane: 1,
            boot_counter: 6,
            start_id: 7,
            log_sequence: 8,
            nonce: Bytes::from_static(&[9; 32]),
            ..Default::default()
        };
        let transcript = Transcript::of_hello(&hello);
        let mut expected = b"link\0".to_vec();
        let fields: [&[u8]; 11] = [
            &[1; 16],
            &2_u64.to_be_bytes(),
            &[3; 16],
            &4_u64.to_be_bytes(),
            &[5; 16],
            &2_u64.to_be_bytes(),
            &2_u64.to_be_bytes(),
            &1_u64.to_be_bytes(),
            &6_u64.to_be_bytes(),
            &7_u64.to_be_bytes(),
            &8_u64.to_be_bytes(),
        ];
        for field in fields {
            expected.extend_from_slice(&(field.len() as u64).to_be_bytes());
            expected.extend_from_slice(field);
        }
        assert_eq!(transcript.bytes, expected);
        let proof = secret::mac(
            &key(1).stream_key().signing,
            &transcript.mac_input(Side::Client, &[10; 32]),
        );
        let whole = [&b"caller\0"[..], &[9; 32], &[10; 32], &expected].concat();
        assert_eq!(proof, secret::mac(&key(1).stream_key().signing, &[&whole]));
    }

    #[test]
    fn strangers_are_counted_and_the_log_is_not_flooded() {
        let auth_failures = AuthFailures::default();
        (0..100).for_each(|_| auth_failures.record("one"));
        assert_eq!((auth_failures.count(), auth_failures.0.lock().unlogged), (100, 99));
    }
}
