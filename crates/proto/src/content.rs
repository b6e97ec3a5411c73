//! Content hash of a write, which detects a session sequence reused with other content.
//!
//! The hash covers a canonical form rather than the received bytes, because a retry may come from a
//! client that encodes the message differently. Integers are little-endian, and a *string* is a u32
//! length followed by the bytes:
//!
//! ```text
//! u8 the form's version; u32 number of operations; then for each operation:
//!   u32 keyspace id; string key
//!   u8 condition: 0 none · 1 absent (revision 0 too) · 2 revision, u64 · 3 value, string ·
//!                 4 revision in and 5 revision not in, u32 number of revisions, then each as u64
//!   u8 flags: 1 return_previous · 2 a TTL follows, u64 milliseconds · 4 keep_ttl
//!   u8 kind: 0 none · 1 put, string · 2 delete · 3 increment, i64 · 4 check · 5 get ·
//!            6 append, string · 7 expire
//! in version 3 then: the tag of the principal, 16 bytes
//! ```
//!
//! Version 1 uses xxh3_64, which detects mistakes but not crafted collisions: a colliding write
//! would receive the first write's response. Versions 2 and 3 use SHA-256.
//!
//! Only writes with a principal use version 3, so digests stored before principals existed still
//! match. A different principal that reuses a session and sequence gets SEQUENCE_REUSED, never the
//! cached response. A version 1 row never matches a write that has a principal.

use prost::Message;
use sha2::{Digest, Sha256};
use xxhash_rust::xxh3::Xxh3;

use crate::limits::PRINCIPAL_TAG_BYTES;
use crate::raft::v1::CommandOperation;
use crate::raft::v1::command_operation::Kind;
use crate::v1::Program;
use crate::v1::condition::Expect;

/// The length of a [`content_digest`] in bytes.
pub const CONTENT_DIGEST_BYTES: usize = 16;

/// Returns the xxh3_64 (seed 0) of `operations` in canonical form version 1.
#[must_use]
pub fn content_hash(operations: &[CommandOperation]) -> u64 {
    CanonicalHasher(Xxh3::new()).hash(1, operations).digest()
}

/// Returns the SHA-256 of `operations` in canonical form, truncated to 128 bits, so finding a
/// collision takes 2^64 attempts. Uses form version 3 if there is a principal, otherwise version 2.
#[must_use]
pub fn content_digest(
    operations: &[CommandOperation],
    principal: Option<&[u8; PRINCIPAL_TAG_BYTES]>,
) -> [u8; CONTENT_DIGEST_BYTES] {
    let version = if principal.is_some() { 3 } else { 2 };
    finish(CanonicalHasher(Sha256::new()).hash(version, operations), principal)
}

/// Like [`content_digest`], for a transaction. Form version 4 is the version, the keyspace id, the
/// program as a string, and the principal if there is one. The program is encoded anew, so the
/// client's field order does not matter.
#[must_use]
pub fn program_digest(
    keyspace: u32,
    program: &Program,
    principal: Option<&[u8; PRINCIPAL_TAG_BYTES]>,
) -> [u8; CONTENT_DIGEST_BYTES] {
    let mut form =
        CanonicalHasher(Sha256::new_with_prefix([4]).chain_update(keyspace.to_le_bytes()));
    form.string(&program.encode_to_vec());
    finish(form.0, principal)
}

/// Extends a [`program_digest`] to cover the program's lock and fence.
#[must_use]
pub fn fenced_digest(
    program: &[u8; CONTENT_DIGEST_BYTES],
    lock: &[u8],
    fence: u64,
) -> [u8; CONTENT_DIGEST_BYTES] {
    let form = Sha256::new_with_prefix([5]).chain_update(program);
    finish(form.chain_update(fence.to_le_bytes()).chain_update(lock), None)
}

/// Returns the digest under which shards store an idempotency key: that of the form's version (6),
/// the sequence and the key.
#[must_use]
pub fn idempotency_digest(key: &str, sequence: u64) -> [u8; CONTENT_DIGEST_BYTES] {
    let form = Sha256::new_with_prefix([6]).chain_update(sequence.to_le_bytes());
    finish(form.chain_update(key), None)
}

fn finish(
    mut form: Sha256,
    principal: Option<&[u8; PRINCIPAL_TAG_BYTES]>,
) -> [u8; CONTENT_DIGEST_BYTES] {
    if let Some(principal) = principal {
        Digest::update(&mut form, principal);
    }
    let whole = form.finalize();
    let mut cut = [0; CONTENT_DIGEST_BYTES];
    cut.copy_from_slice(&whole[..CONTENT_DIGEST_BYTES]);
    cut
}

/// A streaming hash function.
trait Hasher {
    fn update(&mut self, bytes: &[u8]);
}

impl Hasher for Xxh3 {
    fn update(&mut self, bytes: &[u8]) {
        Xxh3::update(self, bytes);
    }
}

impl Hasher for Sha256 {
    fn update(&mut self, bytes: &[u8]) {
        Digest::update(self, bytes);
    }
}

/// Feeds the canonical form to a hasher.
struct CanonicalHasher<H>(H);

impl<H: Hasher> CanonicalHasher<H> {
    /// Hashes `version` and `operations`, and returns the hasher.
    fn hash(mut self, version: u8, operations: &[CommandOperation]) -> H {
        self.byte(version);
        self.length(operations.len());
        for operation in operations {
            self.operation(operation);
        }
        self.0
    }

    fn operation(&mut self, operation: &CommandOperation) {
        self.0.update(&operation.keyspace.to_le_bytes());
        self.string(&operation.key);
        match operation.condition.as_ref().map(|c| &c.expect) {
            // An empty condition is rejected earlier; it is hashed as none.
            None | Some(None) => self.byte(0),
            Some(Some(Expect::Absent(_) | Expect::Revision(0))) => self.byte(1),
            Some(Some(Expect::Revision(revision))) => {
                self.byte(2);
                self.0.update(&revision.to_le_bytes());
            }
            Some(Some(Expect::Value(value))) => {
                self.byte(3);
                self.string(value);
            }
            Some(Some(Expect::RevisionIn(list))) => self.revisions(4, &list.revisions),
            Some(Some(Expect::RevisionNotIn(list))) => self.revisions(5, &list.revisions),
        }
        let has_ttl = operation.ttl_ms > 0;
        let flags = u8::from(operation.return_previous) | u8::from(has_ttl) << 1;
        self.byte(flags | u8::from(operation.keep_ttl) << 2);
        if has_ttl {
            self.0.update(&operation.ttl_ms.to_le_bytes());
        }
        match &operation.kind {
            None => self.byte(0),
            Some(Kind::Put(value)) => {
                self.byte(1);
                self.string(value);
            }
            Some(Kind::Delete(_)) => self.byte(2),
            Some(Kind::Increment(delta)) => {
                self.byte(3);
                self.0.update(&delta.to_le_bytes());
            }
            Some(Kind::Check(_)) => self.byte(4),
            Some(Kind::Get(_)) => self.byte(5),
            Some(Kind::Expire(_)) => self.byte(7),
            Some(Kind::Append(value)) => {
                self.byte(6);
                self.string(value);
            }
        }
    }

    fn revisions(&mut self, tag: u8, revisions: &[u64]) {
        self.byte(tag);
        self.length(revisions.len());
        for revision in revisions {
            self.0.update(&revision.to_le_bytes());
        }
    }

    fn byte(&mut self, byte: u8) {
        self.0.update(&[byte]);
    }

    /// A length or count. Requests are at most 2 MiB, so every length fits into u32.
    fn length(&mut self, length: usize) {
        self.0.update(&(length as u32).to_le_bytes());
    }

    fn string(&mut self, bytes: &[u8]) {
        self.length(bytes.len());
        self.0.update(bytes);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use xxhash_rust::xxh3::xxh3_64;

    use super::*;
    use crate::raft::v1::{CheckKey, DeleteKey, ExpireKey, GetKey};
    use crate::v1::{Condition, RevisionList};

    fn operation(key: &'static str, kind: Kind) -> CommandOperation {
        CommandOperation {
            key: Bytes::from_static(key.as_bytes()),
            kind: Some(kind),
            ..CommandOperation::default()
        }
    }

    fn under(expect: Expect) -> CommandOperation {
        CommandOperation {
            condition: Some(Condition { expect: Some(expect) }),
            ..operation("k", Kind::Delete(DeleteKey {}))
        }
    }

    #[test]
    fn the_hash_is_taken_over_the_documented_form() {
        let put = CommandOperation {
            keyspace: 2,
            return_previous: true,
            ..operation("key", Kind::Put(Bytes::from_static(b"v")))
        };
        let revision = under(Expect::Revision(9));
        let number = operation("n", Kind::Increment(-2));
        let form = b"\x03\0\0\0\
            \x02\0\0\0\x03\0\0\0key\x00\x01\x01\x01\0\0\0v\
            \0\0\0\0\x01\0\0\0k\x02\x09\0\0\0\0\0\0\0\x00\x02\
            \0\0\0\0\x01\0\0\0n\x00\x00\x03\xfe\xff\xff\xff\xff\xff\xff\xff";
        let operations = [put, revision, number];
        let with_version = |version: u8| [&[version], &form[..]].concat();
        assert_eq!(content_hash(&operations), xxh3_64(&with_version(1)));
        let digest = Sha256::digest(with_version(2));
        assert_eq!(content_digest(&operations, None), digest[..16]);
        // The digest is persisted, so all versions must compute the same value.
        let hex = "db2fbe1b69c0e53dce183a2aba807e44";
        assert_eq!(hex::encode(content_digest(&operations, None)), hex);

        let principal = *b"a principal's ID";
        let with_principal = [&with_version(3)[..], &principal].concat();
        let digest = content_digest(&operations, Some(&principal));
        assert_eq!(digest, Sha256::digest(with_principal)[..16]);
        assert_eq!(hex::encode(digest), "6bb0fa0e1452a362bd2c649a62b4afcf");
    }

    /// The digest is persisted, so a new version of the encoder must not reorder fields.
    #[test]
    fn the_digest_of_a_program_is_taken_over_the_documented_form() {
        let encoded = b"\x0a\x07\x0a\x01k\x18\x03\x30\x09\
            \x12\x0c\x0a\x0a\x0a\x01k\x22\x00\x82\x01\x02\x08\x05";
        let program = Program::decode(&encoded[..]).unwrap();
        let form = [&b"\x04\x02\0\0\0\x17\0\0\0"[..], encoded, &[7; 16]].concat();
        assert_eq!(program_digest(2, &program, Some(&[7; 16])), Sha256::digest(form)[..16]);
    }

    /// Otherwise one principal could receive another's cached response.
    #[test]
    fn writes_of_two_principals_or_of_none_differ() {
        let operations = [operation("k", Kind::Delete(DeleteKey {}))];
        let digests = [None, Some([0; 16]), Some([1; 16])]
            .map(|principal| content_digest(&operations, principal.as_ref()));
        assert!(digests[0] != digests[1] && digests[0] != digests[2] && digests[1] != digests[2]);
    }

    #[test]
    fn every_part_of_a_write_changes_the_hash() {
        let value = |v: &'static str| Kind::Put(Bytes::from_static(v.as_bytes()));
        let mut all = vec![
            vec![],
            vec![operation("k", value("v"))],
            vec![operation("k", value("w"))],
            vec![operation("kv", value(""))],
            vec![operation("k", Kind::Delete(DeleteKey {}))],
            vec![operation("k", Kind::Check(CheckKey {}))],
            vec![operation("k", Kind::Get(GetKey {}))],
            vec![operation("k", Kind::Append("v".into()))],
            vec![operation("k", Kind::Append("w".into()))],
            vec![operation("k", Kind::Increment(0))],
            vec![operation("k", Kind::Increment(1))],
            vec![CommandOperation { ttl_ms: 1_000, ..operation("k", value("v")) }],
            vec![CommandOperation { ttl_ms: 2_000, ..operation("k", value("v")) }],
            vec![CommandOperation { keep_ttl: true, ..operation("k", value("v")) }],
            vec![operation("k", Kind::Expire(ExpireKey {}))],
            vec![under(Expect::Absent(true))],
            vec![under(Expect::Revision(1))],
            vec![under(Expect::RevisionIn(RevisionList { revisions: vec![1] }))],
            vec![under(Expect::RevisionIn(RevisionList { revisions: vec![2] }))],
            vec![under(Expect::RevisionNotIn(RevisionList { revisions: vec![1] }))],
            vec![under(Expect::Value(Bytes::new()))],
            vec![under(Expect::Value(Bytes::from_static(b"x")))],
            vec![operation("k", value("v")), operation("l", value("v"))],
            vec![operation("l", value("v")), operation("k", value("v"))],
        ];
        let mut other_keyspace = operation("k", value("v"));
        other_keyspace.keyspace = 1;
        let mut asked = operation("k", value("v"));
        asked.return_previous = true;
        all.extend([vec![other_keyspace], vec![asked]]);
        for (i, a) in all.iter().enumerate() {
            for b in &all[..i] {
                assert_ne!(content_hash(a), content_hash(b), "{a:?} and {b:?}");
                assert_ne!(content_digest(a, None), content_digest(b, None), "{a:?} and {b:?}");
            }
        }
    }

    #[test]
    fn absent_and_revision_0_have_the_same_hash() {
        let [absent, zero] = [Expect::Absent(true), Expect::Revision(0)].map(|e| [under(e)]);
        assert_eq!(content_hash(&absent), content_hash(&zero));
        assert_eq!(content_digest(&absent, None), content_digest(&zero, None));
    }
}
