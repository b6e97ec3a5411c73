//! Contexts and `seen` values: the opaque sets of dots that clients pass back.
//!
//! A token is a kind byte, a `CrdtToken` and a checksum that also covers the token's scope. The
//! checksum detects mistakes. It is not a signature, because a token grants no access.

use bytes::Bytes;
use prost::Message;
use quorate_proto::raft::v1::CrdtToken;
use quorate_proto::v1::{Failure, Reason};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::dot::{Dot, dots_from_proto, dots_to_proto};
use crate::error::{at_most, invalid};
use crate::frontier::Frontier;
use crate::limits::SEEN_MAX;

const TOKEN_BYTES_MAX: usize = 64 << 10;

/// What a token is valid for.
pub(crate) struct Scope {
    kind: u8,
    seed: u64,
}

impl Scope {
    /// The scope of a context. With an empty `member`, it is the whole key.
    pub fn context(keyspace: u32, key: &[u8], member: &[u8]) -> Self {
        Self { kind: 1, seed: xxh3_64_with_seed(member, xxh3_64_with_seed(key, keyspace.into())) }
    }

    fn seen(keyspace: u32) -> Self {
        Self { kind: 2, seed: keyspace.into() }
    }

    pub fn encode_dots(&self, dots: impl IntoIterator<Item = Dot>) -> Bytes {
        self.encode(&CrdtToken { dots: dots_to_proto(dots), ..CrdtToken::default() })
    }

    fn encode(&self, token: &CrdtToken) -> Bytes {
        let mut bytes = [&[self.kind], &token.encode_to_vec()[..]].concat();
        bytes.extend(self.checksum(&bytes));
        bytes.into()
    }

    pub fn decode(&self, bytes: &[u8]) -> Option<CrdtToken> {
        let (covered, checksum) = bytes.split_last_chunk()?;
        if bytes.len() > TOKEN_BYTES_MAX || self.checksum(covered) != *checksum {
            return None;
        }
        CrdtToken::decode(covered.strip_prefix(&[self.kind])?).ok()
    }

    fn checksum(&self, bytes: &[u8]) -> [u8; 8] {
        xxh3_64_with_seed(bytes, self.seed).to_le_bytes()
    }
}

/// What a client has observed of a shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Seen {
    /// The heads of the updates.
    pub dots: Vec<Dot>,
    /// The index of the last seal or erase.
    pub ordered_index: u64,
}

impl Seen {
    /// Encodes the value for a response.
    #[must_use]
    pub fn encode(&self, keyspace: u32, shard: u64, history_mark: u64) -> Bytes {
        let dots = dots_to_proto(self.dots.iter().copied());
        Scope::seen(keyspace).encode(&CrdtToken {
            dots,
            shard,
            ordered_index: self.ordered_index,
            history_mark,
        })
    }

    /// Returns the union of the values that belong to `shard`.
    ///
    /// # Errors
    /// A value is malformed, is from another keyspace or fails `check_mark`, or the shard has too
    /// many.
    pub fn decode(
        values: &[Bytes],
        keyspace: u32,
        shard: u64,
        check_mark: impl Fn(u64) -> Result<(), Failure>,
    ) -> Result<Self, Failure> {
        let (mut union, mut ordered_index, mut count) = (Frontier::default(), 0, 0);
        for value in values.iter().filter(|value| !value.is_empty()) {
            let token = Scope::seen(keyspace).decode(value).ok_or_else(|| {
                let message = "a `seen` value is malformed, or belongs to another keyspace";
                invalid(Reason::BadContext, "seen", message)
            })?;
            if token.shard == shard {
                check_mark(token.history_mark)?;
                count += 1;
                dots_from_proto(&token.dots).into_iter().for_each(|dot| union.advance(dot));
                ordered_index = token.ordered_index.max(ordered_index);
            }
        }
        at_most(Reason::TooLarge, "seen", count, SEEN_MAX, "values of one shard")?;
        Ok(Self { dots: union.dots().collect(), ordered_index })
    }
}
