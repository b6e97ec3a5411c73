//! The keys of round-robin keyspaces.
//!
//! These rules must never change: clients route by them, and old logs are replayed with them.

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

/// A sequence of appended keys, which sort in the order of their commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lane(pub u32);

impl Lane {
    /// Returns the lane of an append in a session. A retry or a Cancel computes the same lane, and
    /// so finds the cached response. `session_id` is the id as clients see it.
    #[must_use]
    pub fn for_write(session_id: &[u8], sequence: u64, lanes: u32) -> Self {
        Self((xxh3_64(session_id).wrapping_add(sequence) % u64::from(lanes.max(1))) as u32)
    }

    /// Returns the lane whose span contains `key`.
    #[must_use]
    pub fn of_key(key: &[u8]) -> Option<Self> {
        let digits = key.get(..5)?.strip_suffix(b"-")?;
        let push = |number: u32, digit: &u8| Some(number * 10 + char::from(*digit).to_digit(10)?);
        digits.iter().try_fold(0, push).map(Self)
    }

    /// Returns the start and the exclusive end of the lane's keys.
    #[must_use]
    pub fn span(self) -> (Bytes, Bytes) {
        (format!("{:04}-", self.0).into(), format!("{:04}.", self.0).into())
    }

    /// Returns the key that an append at log index `index` creates.
    #[must_use]
    pub fn key(self, index: u64) -> Bytes {
        format!("{:04}-{index:016x}", self.0).into()
    }

    /// Returns the key by which appends are routed. The lane's last shard owns it.
    #[must_use]
    pub fn tail(self) -> Bytes {
        self.key(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_and_the_choice_of_lane_are_frozen() {
        assert_eq!(Lane(12).key(255), "0012-00000000000000ff");
        assert_eq!(Lane(12).span(), ("0012-".into(), "0012.".into()));
        // The hash of `abc` ends in 0x50.
        assert_eq!(Lane::for_write(b"abc", 1, 256), Lane(0x51));
        assert_eq!(Lane::of_key(&Lane(1023).tail()), Some(Lane(1023)));
        for key in ["", "0012", "+012-", "00120"] {
            assert_eq!(Lane::of_key(key.as_bytes()), None, "{key}");
        }
    }
}
