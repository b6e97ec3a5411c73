//! Signing of session ids, which binds them to a cluster, a client and a keyspace.
//!
//! A signed id has this layout:
//!
//! | bytes | field |
//! |---|---|
//! | 24 | the [`SessionId`] |
//! | 16 | client tag: HMAC-SHA256 of `client` and the address, truncated |
//! | 0 or 4 | the id of a named keyspace, big-endian |
//! | 16 | HMAC-SHA256 of the preceding bytes, truncated |
//!
//! Only nodes have the key, so a client can neither forge sessions nor impersonate another client.
//! The tag does not reveal the address.
//!
//! If an authenticated principal opened the session, the tag also names that owner:
//!
//! | bytes | of the tag of an owned session |
//! |---|---|
//! | 4 | `OWN1` |
//! | 8 | HMAC-SHA256 of `owner` and the principal's tag, truncated |
//! | 4 | the last bytes of the tag of the address |
//!
//! Shards and older nodes treat the tag as opaque, so they accept both forms.

use std::fmt;
use std::net::IpAddr;

use quorate_proto::keyspace::DEFAULT_KEYSPACE_ID;
use quorate_proto::limits::{
    CLIENT_TAG_BYTES, PRINCIPAL_TAG_BYTES, SESSION_ID_BYTES, SESSION_WIRE_BYTES,
};
use quorate_proto::secret::{ClusterSecret, Keys, SESSION_LABEL, mac_128, verify_128};

use crate::session_id::SessionId;

/// The offset of the keyspace id, if there is one.
const KEYSPACE_OFFSET: usize = SESSION_ID_BYTES + CLIENT_TAG_BYTES;

/// The length of the MAC.
const MAC_BYTES: usize = SESSION_WIRE_BYTES - KEYSPACE_OFFSET;

/// The prefix of a client tag that names an owner.
const OWNED: &[u8; 4] = b"OWN1";

/// An opaque client identifier, used for session quotas.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClientTag([u8; CLIENT_TAG_BYTES]);

impl ClientTag {
    /// Creates a tag from its bytes.
    #[must_use]
    pub const fn from_bytes(bytes: [u8; CLIENT_TAG_BYTES]) -> ClientTag {
        ClientTag(bytes)
    }

    /// Reads a tag; `None` if it is not 16 bytes long.
    #[must_use]
    pub fn from_slice(bytes: &[u8]) -> Option<ClientTag> {
        Some(ClientTag(bytes.try_into().ok()?))
    }

    /// Returns the tag's bytes.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8; CLIENT_TAG_BYTES] {
        &self.0
    }
}

impl fmt::Debug for ClientTag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ClientTag({})", hex::encode(self.0))
    }
}

/// The key that signs a cluster's session ids.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct SessionKey(Keys);

impl SessionKey {
    /// Derives the key from the cluster secret.
    #[must_use]
    pub fn of(secret: &ClusterSecret) -> SessionKey {
        SessionKey(secret.keys(SESSION_LABEL))
    }

    /// Creates a key from raw bytes, for tests.
    #[must_use]
    pub const fn from_bytes(bytes: [u8; 32]) -> SessionKey {
        SessionKey(Keys { signing: bytes, other: None })
    }

    /// Returns the tag for a client address, which is `None` for in-process clients. An IPv6 /64
    /// counts as one client, because one host can easily use all its addresses.
    #[must_use]
    pub fn client(&self, address: Option<IpAddr>) -> ClientTag {
        let tag = |address: &[u8]| ClientTag(mac_128(&self.0.signing, &[b"client", address]));
        match address.map(|address| address.to_canonical()) {
            None => tag(&[]),
            Some(IpAddr::V4(address)) => tag(&address.octets()),
            Some(IpAddr::V6(address)) => tag(&address.octets()[..8]),
        }
    }

    /// Returns the tag for sessions of `client` that only `owner` may use.
    #[must_use]
    pub fn bind(&self, client: ClientTag, owner: &[u8; PRINCIPAL_TAG_BYTES]) -> ClientTag {
        let ClientTag(mut tag) = client;
        tag[..4].copy_from_slice(OWNED);
        tag[4..12].copy_from_slice(&mac_128(&self.0.signing, &[b"owner", owner])[..8]);
        ClientTag(tag)
    }

    /// Whether the tag names an owner other than `principal`.
    #[must_use]
    pub fn is_foreign(&self, client: ClientTag, principal: &[u8; PRINCIPAL_TAG_BYTES]) -> bool {
        let is_own = |key: &[u8; 32]| Self::from_bytes(*key).bind(client, principal) == client;
        client.0.starts_with(OWNED) && !self.0.accepted().any(is_own)
    }

    /// Signs a session id for `client`, for use in one keyspace.
    #[must_use]
    pub fn sign(&self, id: &SessionId, client: &ClientTag, keyspace: u32) -> Vec<u8> {
        let mut wire = [&id.as_bytes()[..], client.as_bytes()].concat();
        if keyspace != DEFAULT_KEYSPACE_ID {
            wire.extend(keyspace.to_be_bytes());
        }
        wire.extend(mac_128(&self.0.signing, &[&wire]));
        wire
    }

    /// Verifies a signed id and returns its parts, or `None` if this cluster did not sign it.
    #[must_use]
    pub fn verify(&self, wire: &[u8]) -> Option<(SessionId, ClientTag)> {
        let (signed, mac) = wire.split_last_chunk::<MAC_BYTES>()?;
        let (id, client) = signed.get(..KEYSPACE_OFFSET)?.split_at(SESSION_ID_BYTES);
        if signed.len() > KEYSPACE_OFFSET + size_of::<u32>()
            || !self.0.accepted().any(|key| verify_128(key, &[signed], mac))
        {
            return None;
        }
        Some((SessionId::from_slice(id)?, ClientTag::from_slice(client)?))
    }

    /// Returns the keyspace that a signed id names, without verifying the id.
    #[must_use]
    pub fn keyspace_of(wire: &[u8]) -> u32 {
        let field = wire.get(KEYSPACE_OFFSET..wire.len().saturating_sub(MAC_BYTES));
        field.and_then(|it| it.try_into().ok()).map_or(DEFAULT_KEYSPACE_ID, u32::from_be_bytes)
    }
}

impl fmt::Debug for SessionKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SessionKey")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::LogTime;

    fn key() -> SessionKey {
        SessionKey::of(&ClusterSecret::from_bytes([7; 32]))
    }

    fn tag(address: &str) -> ClientTag {
        key().client(Some(address.parse().unwrap()))
    }

    /// Pins the format: clients hold these ids across upgrades.
    #[test]
    fn the_bytes_of_a_sealed_id_are_fixed() {
        let id = SessionId::from_parts(LogTime(1), 2, 3, 4);
        let wire = key().sign(&id, &tag("10.0.0.1"), 0);
        let expected = [
            "0000000000000001 00000002 00000003 0000000000000004", // the stored id
            "0189c3be74032cf532c82045820adb9b",                    // tag
            "c309194e82ec2da5a5ac3999f90868ac",                    // MAC
        ];
        assert_eq!(hex::encode(&wire), expected.concat().replace(' ', ""));
        assert_eq!(key().verify(&wire), Some((id, tag("10.0.0.1"))));
        assert_eq!(format!("{:?}", key()), "SessionKey");
    }

    #[test]
    fn the_bytes_of_an_owned_tag_are_fixed() {
        let owned = SessionKey::from_bytes([7; 32]).bind(ClientTag([9; 16]), &[1; 16]);
        assert_eq!(hex::encode(owned.0), "4f574e31bc1d5640595c721609090909");
    }

    #[test]
    fn an_id_carries_its_keyspace() {
        let (id, client) = (SessionId::from_parts(LogTime(1), 2, 3, 4), tag("10.0.0.1"));
        let (default, named) = (key().sign(&id, &client, 0), key().sign(&id, &client, 258));
        assert_eq!(named[..44], [&default[..40], &[0, 0, 1, 2]].concat());
        assert_eq!([&default, &named].map(|wire| SessionKey::keyspace_of(wire)), [0, 258]);
        assert_eq!(key().verify(&named), Some((id, client)));
        assert_eq!(key().verify(&[&named[..40], &named[44..]].concat()), None);
    }

    #[test]
    fn nobody_else_makes_or_changes_an_id() {
        let id = SessionId::from_parts(LogTime(1), 2, 3, 4);
        for keyspace in [0, 1] {
            assert_tamper_proof(&key().sign(&id, &tag("10.0.0.1"), keyspace));
        }
    }

    fn assert_tamper_proof(wire: &[u8]) {
        for at in 0..wire.len() {
            let mut forged = wire.to_vec();
            forged[at] ^= 1;
            assert_eq!(key().verify(&forged), None, "byte {at}");
        }
        for length in 0..wire.len() {
            assert_eq!(key().verify(&wire[..length]), None, "{length} bytes");
        }
        assert_eq!(key().verify(&[wire, &[0]].concat()), None);
        let other = SessionKey::of(&ClusterSecret::from_bytes([8; 32]));
        assert_eq!(other.verify(wire), None, "of another cluster");
    }

    #[test]
    fn a_client_is_its_address_or_its_network() {
        assert_ne!(tag("10.0.0.1"), tag("10.0.0.2"));
        assert_eq!(tag("10.0.0.1"), tag("::ffff:10.0.0.1"), "the same on a listener for both");
        assert_eq!(tag("2001:db8::1"), tag("2001:db8::ffff:1"));
        assert_ne!(tag("2001:db8::1"), tag("2001:db8:0:1::1"));
        assert_ne!(key().client(None), tag("0.0.0.0"));
    }
}
