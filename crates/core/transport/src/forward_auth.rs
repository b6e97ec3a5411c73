//! Authentication of requests that one node forwards to another.
//!
//! A forwarded request is a single RPC on a channel that reconnects automatically, so it cannot
//! include a challenge. Instead it carries a MAC over the sender's id, the receiver's id and the
//! receiver's start id, which the sender learns from authenticated streams. The MAC is the same for
//! all requests between two processes, so the sender computes it once.
//!
//! This keeps out anyone who can reach the listener but lacks the secret. A recorded proof is
//! useless at another node, and after the receiver restarts.
//!
//! Until that restart, an eavesdropper can replay the proof. It also neither covers the request
//! body nor authenticates the receiver. Only TLS closes these gaps.

use quorate_proto::secret;
use quorate_raft::NodeId;
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};

use super::peer_auth::{PeerCredentials, invalid_proof_error};
use super::peer_marks::StartId;

/// The header that carries the proof. Its space-separated parts are the sender's node id, the
/// receiver's start id in hex, and the MAC in hex.
pub const FORWARD_PROOF_HEADER: &str = "quorate-peer-proof";

/// The error for a request without the header.
const MISSING: &str = "this listener is only for nodes, and the request does not prove the \
                       cluster's secret (--secret-file); clients must use the address of --listen";

/// The value of the header.
pub(super) type ForwardProof = MetadataValue<Ascii>;

/// Creates the header value for requests to one process of a node. It is always valid ASCII.
pub(super) fn prove(
    credentials: &PeerCredentials,
    from: NodeId,
    to: NodeId,
    start: StartId,
) -> Option<ForwardProof> {
    let mac = secret::mac(&credentials.forward_key().signing, &parts(&numbers(from.0, to, start)));
    let (from, start, mac) = (from.0, start.0, hex::encode(mac));
    format!("{from} {start:016x} {mac}").parse().ok()
}

/// Verifies the header of a request to this process, and returns the sender's node id.
///
/// # Errors
/// The header is missing, malformed, outdated or has an invalid MAC.
pub(super) fn check(
    credentials: &PeerCredentials,
    to: NodeId,
    start: StartId,
    metadata: &MetadataMap,
) -> Result<u64, String> {
    let given = metadata.get(FORWARD_PROOF_HEADER).ok_or(MISSING)?;
    let given = given.to_str().ok().and_then(parse);
    let (from, for_start, mac) = given.ok_or("the proof of the cluster's secret is malformed")?;
    if for_start != start {
        return Err(format!(
            "node {from} forwarded a request to a process of node {} that has exited",
            to.0
        ));
    }
    match credentials.forward_key().verify(&parts(&numbers(from, to, start)), &mac) {
        true => Ok(from),
        false => Err(invalid_proof_error(from)),
    }
}

fn parse(text: &str) -> Option<(u64, StartId, [u8; 32])> {
    let mut words = text.split(' ');
    let (from, start, digits) = (words.next()?, words.next()?, words.next()?);
    let mut mac = [0; 32];
    hex::decode_to_slice(digits, &mut mac).ok()?;
    let start = StartId(u64::from_str_radix(start, 16).ok()?);
    words.next().is_none().then_some((from.parse().ok()?, start, mac))
}

fn numbers(from: u64, to: NodeId, start: StartId) -> [[u8; 8]; 3] {
    [from, to.0, start.0].map(u64::to_be_bytes)
}

/// Returns the MAC input. The parts have a fixed length, so their concatenation is unambiguous.
fn parts(numbers: &[[u8; 8]; 3]) -> [&[u8]; 3] {
    numbers.each_ref().map(|number| &number[..])
}

#[cfg(test)]
mod tests {
    use quorate_proto::secret::ClusterSecret;

    use super::*;

    fn credentials(byte: u8) -> PeerCredentials {
        PeerCredentials::from_secret(&ClusterSecret::from_bytes([byte; 32]))
    }

    fn checked(text: &str) -> Result<u64, String> {
        let mut metadata = MetadataMap::new();
        metadata.insert(FORWARD_PROOF_HEADER, text.parse().unwrap());
        check(&credentials(1), NodeId(2), StartId(7), &metadata)
    }

    fn proof(secret: u8, from: u64, to: u64, start: u64) -> String {
        let proof = prove(&credentials(secret), NodeId(from), NodeId(to), StartId(start)).unwrap();
        proof.to_str().unwrap().to_owned()
    }

    #[test]
    fn a_proof_is_for_one_pair_of_nodes_and_one_process() {
        let good = proof(1, 1, 2, 7);
        assert_eq!(checked(&good), Ok(1));
        let lacking = |text: &str| checked(text).unwrap_err().contains("has not proved");
        assert!(lacking(&proof(2, 1, 2, 7)), "another secret");
        assert!(lacking(&proof(1, 1, 3, 7)), "for another node");
        assert!(lacking(&good.replacen('1', "3", 1)), "in the name of another node");
        let old = proof(1, 1, 2, 8);
        assert!(checked(&old).unwrap_err().contains("process of node 2 that has exited"));
        // The MAC still covers the old start id.
        assert!(lacking(&old.replacen("0008", "0007", 1)));
        let none = check(&credentials(1), NodeId(2), StartId(7), &MetadataMap::new()).unwrap_err();
        assert!(none.contains("does not prove") && none.contains("--secret-file"), "{none}");
        let cut = &good[..good.len() - 2];
        for bad in ["", "x", "1 7", cut, &format!("{good} 0"), &good.replace(' ', "-")] {
            assert!(checked(bad).unwrap_err().contains("malformed"), "{bad:?}");
        }
        // Streams use a different key.
        assert_ne!(credentials(1).forward_key(), credentials(1).stream_key());
    }

    /// Nodes of different versions must compute the same proof.
    #[test]
    fn the_bytes_of_a_proof_stay() {
        let credentials = ClusterSecret::from_bytes([1; 32]).derive("quorate passed-on call v1");
        let bytes = [1_u64, 2, 7].map(u64::to_be_bytes).concat();
        let mac = hex::encode(secret::mac(&credentials, &[&bytes]));
        assert_eq!(proof(1, 1, 2, 7), format!("1 0000000000000007 {mac}"));
    }
}
