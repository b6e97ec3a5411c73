//! Encoding primitives for the state machine's rows.
//!
//! Fixed-width integers are little-endian, counts and revisions are LEB128, and byte strings have a
//! LEB128 length prefix.

use bytes::{Buf, Bytes};
use quorate_storage::RowKey;

use super::error::DecodeError;

/// Appends `value` as a LEB128 variable-length integer, 1 to 10 bytes.
pub(super) fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push((value as u8) | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// Appends a length and then the bytes.
pub(super) fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Splits a row key into its leading big-endian number and the rest.
pub(super) fn split_number(key: &RowKey) -> Result<(u64, &[u8]), DecodeError> {
    let parts = key.key().split_first_chunk();
    let (number, rest) = parts.ok_or_else(|| DecodeError::new("a row key", "it is truncated"))?;
    Ok((u64::from_be_bytes(*number), rest))
}

/// A bounds-checked cursor over a stored row.
pub(super) struct RowReader {
    rest: Bytes,
    what: &'static str,
}

impl RowReader {
    /// Creates a cursor. `what` names the row in errors.
    pub(super) fn new(row: Bytes, what: &'static str) -> RowReader {
        RowReader { rest: row, what }
    }

    /// Returns a corruption error for this row.
    pub(super) fn damaged(&self, detail: &'static str) -> DecodeError {
        DecodeError::new(self.what, detail)
    }

    /// Reads `len` bytes without copying them.
    pub(super) fn take(&mut self, len: usize) -> Result<Bytes, DecodeError> {
        if self.rest.len() < len {
            return Err(self.damaged("it is truncated"));
        }
        Ok(self.rest.split_to(len))
    }

    /// Reads one byte.
    pub(super) fn u8(&mut self) -> Result<u8, DecodeError> {
        self.array().map(|[byte]| byte)
    }

    /// Reads a little-endian `u64`.
    pub(super) fn u64(&mut self) -> Result<u64, DecodeError> {
        Ok(u64::from_le_bytes(self.array()?))
    }

    /// Reads `N` bytes.
    pub(super) fn array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let array = *self.rest.first_chunk().ok_or_else(|| self.damaged("it is truncated"))?;
        self.rest.advance(N);
        Ok(array)
    }

    /// Reads a LEB128 integer. Only the shortest form is accepted, so that encodings are canonical.
    pub(super) fn varint(&mut self) -> Result<u64, DecodeError> {
        let mut value = 0u64;
        for shift in (0..70).step_by(7) {
            let byte = self.u8()?;
            let bits = u64::from(byte & 0x7f);
            if shift == 63 && bits > 1 {
                return Err(self.damaged("an integer is larger than 64 bits"));
            }
            value |= bits << shift;
            if byte & 0x80 == 0 {
                if bits == 0 && shift > 0 {
                    return Err(self.damaged("an integer is not in its shortest form"));
                }
                return Ok(value);
            }
        }
        Err(self.damaged("an integer is longer than ten bytes"))
    }

    /// Reads a length-prefixed byte string without copying it.
    pub(super) fn bytes(&mut self) -> Result<Bytes, DecodeError> {
        let len = self.varint()?;
        let len = usize::try_from(len).map_err(|_| self.damaged("a length is too large"))?;
        self.take(len)
    }

    /// Returns the remaining bytes.
    pub(super) fn rest(self) -> Bytes {
        self.rest
    }

    /// Succeeds if no bytes remain.
    pub(super) fn end(self) -> Result<(), DecodeError> {
        if self.rest.is_empty() { Ok(()) } else { Err(self.damaged("it has trailing bytes")) }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_varint_comes_back_in_at_most_ten_bytes(value: u64) {
            let mut out = Vec::new();
            put_varint(&mut out, value);
            prop_assert!(out.len() <= 10);
            let mut reader = RowReader::new(Bytes::from(out), "test");
            prop_assert_eq!(reader.varint().unwrap(), value);
            prop_assert!(reader.end().is_ok());
        }

        #[test]
        fn any_bytes_are_an_error_or_a_value_never_a_panic(bytes: Vec<u8>) {
            let mut reader = RowReader::new(Bytes::from(bytes.clone()), "test");
            if let Ok(value) = reader.varint() {
                let mut out = Vec::new();
                put_varint(&mut out, value);
                prop_assert_eq!(&bytes[..out.len()], &out[..], "one value has one form");
            }
            let _ = RowReader::new(Bytes::from(bytes), "test").bytes();
        }
    }

    #[test]
    fn each_broken_form_says_what_is_wrong() {
        let read = |bytes: &'static [u8]| {
            RowReader::new(Bytes::from_static(bytes), "the row").varint().unwrap_err().to_string()
        };
        assert_eq!(read(b""), "the row is damaged: it is truncated");
        assert_eq!(read(b"\x80\x00"), "the row is damaged: an integer is not in its shortest form");
        assert_eq!(
            read(b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x02"),
            "the row is damaged: an integer is larger than 64 bits"
        );
        let mut short = RowReader::new(Bytes::from_static(b"\x05abc"), "the row");
        assert!(short.bytes().is_err());
        assert!(RowReader::new(Bytes::from_static(b"x"), "the row").end().is_err());
    }
}
