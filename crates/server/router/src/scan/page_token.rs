//! Page tokens: where the next page of a scan begins. Opaque to clients, checked on return.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use quorate_proto::keyspace::DEFAULT_KEYSPACE_ID;
use quorate_proto::limits::{ID_BYTES, KEY_BYTES_MAX};
use quorate_proto::v1::{ReadLevel, ScanRequest};
use xxhash_rust::xxh3::xxh3_64;

/// The first byte of a token.
const FORMAT: u8 = 2;
/// Adds the history mark before the key.
const FORMAT_WITH_MARK: u8 = 3;
/// Format, cluster id, history, map epoch, level, rows left, fingerprint; then the cut of a
/// snapshot scan, the key and the checksum. Nodes without snapshots reject that level.
const FIXED_BYTES: usize = 1 + 2 * ID_BYTES + 8 + 4 + 8 + 8;
const CHECKSUM_BYTES: usize = 8;

/// The cluster and history in which a token is valid. Any other has different rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TokenOrigin {
    /// The id of the cluster.
    pub cluster_id: [u8; ID_BYTES],
    /// The id of its history.
    pub history: [u8; ID_BYTES],
}

/// The state of a scan between two calls.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PageToken {
    /// Where the token is valid.
    pub origin: TokenOrigin,
    /// The map epoch at which the page was read.
    pub map_epoch: u64,
    /// The history mark of that map, or 0.
    pub history_mark: u64,
    /// The read level, which must be the same for all pages.
    pub level: i32,
    /// The cut of a snapshot scan; otherwise 0.
    pub at: u64,
    /// The rows remaining over all pages; `u64::MAX` if unlimited.
    pub rows_left: u64,
    /// Fingerprint of the scan that the token belongs to.
    fingerprint: u64,
    /// The last key that was sent, counted, or found absent at the cut.
    pub last_key: Bytes,
}

impl PageToken {
    /// Creates the initial state of a scan.
    #[must_use]
    pub fn first(origin: TokenOrigin, keyspace: u32, request: &ScanRequest) -> Self {
        let mut of = BytesMut::new();
        for part in [&request.prefix, &request.start, &request.end] {
            of.put_u64(part.len() as u64);
            of.put_slice(part);
        }
        of.put_u8(u8::from(request.reverse));
        of.put_u8(u8::from(request.count_only));
        // The id distinguishes a keyspace from an earlier one of the same name.
        if keyspace != DEFAULT_KEYSPACE_ID {
            of.put_u32(keyspace);
        }
        Self {
            origin,
            map_epoch: 0,
            history_mark: 0,
            level: request.read.as_ref().map_or(0, |read| read.level),
            at: request.read.as_ref().map_or(0, |read| read.at),
            rows_left: if request.limit == 0 { u64::MAX } else { request.limit },
            fingerprint: xxh3_64(&of),
            last_key: Bytes::new(),
        }
    }

    /// Decodes a token and checks it against `self`, the initial state for the same request.
    ///
    /// # Errors
    /// The token is corrupt, or belongs to another format, cluster, history or scan.
    pub fn resume(&self, bytes: &Bytes) -> Result<Self, String> {
        let token = Self::decode(bytes)?;
        if token.origin.cluster_id != self.origin.cluster_id {
            return Err(format!(
                "the page token is from cluster {}, this is cluster {}",
                hex::encode(token.origin.cluster_id),
                hex::encode(self.origin.cluster_id)
            ));
        }
        if token.origin.history != self.origin.history {
            return Err("the page token is from another history of this cluster; restart the scan"
                .to_owned());
        }
        if token.fingerprint != self.fingerprint || token.level != self.level {
            return Err(
                "the page token is from a scan with another range, direction or level, or from \
                 another keyspace"
                    .to_owned(),
            );
        }
        if self.at != 0 && self.at != token.at {
            return Err("the page token is from a scan at another time".to_owned());
        }
        Ok(token)
    }

    /// Encodes the token for the client.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(FIXED_BYTES + self.last_key.len() + CHECKSUM_BYTES);
        out.put_u8(if self.history_mark == 0 { FORMAT } else { FORMAT_WITH_MARK });
        out.put_slice(&self.origin.cluster_id);
        out.put_slice(&self.origin.history);
        out.put_u64(self.map_epoch);
        out.put_i32(self.level);
        out.put_u64(self.rows_left);
        out.put_u64(self.fingerprint);
        if self.level == ReadLevel::Snapshot as i32 {
            out.put_u64(self.at);
        }
        if self.history_mark != 0 {
            out.put_u64(self.history_mark);
        }
        out.put_slice(&self.last_key);
        let checksum = xxh3_64(&out);
        out.put_u64(checksum);
        out.freeze()
    }

    pub(super) fn decode(bytes: &Bytes) -> Result<Self, String> {
        let damaged = || "the page token is malformed".to_owned();
        let content_bytes = bytes.len().checked_sub(CHECKSUM_BYTES).ok_or_else(damaged)?;
        let (content, mut checksum) = bytes.split_at(content_bytes);
        if checksum.get_u64() != xxh3_64(content) {
            return Err(damaged());
        }
        // Every format starts with its number and ends with the checksum.
        match content.first() {
            Some(&(FORMAT | FORMAT_WITH_MARK)) => {}
            Some(format) => {
                return Err(format!(
                    "the page token has format {format}, but this node reads only formats \
                     {FORMAT} and {FORMAT_WITH_MARK}; restart the scan"
                ));
            }
            None => return Err(damaged()),
        }
        if content_bytes < FIXED_BYTES {
            return Err(damaged());
        }
        let mut rest = bytes.slice(1..content_bytes);
        let mut origin = TokenOrigin::default();
        rest.copy_to_slice(&mut origin.cluster_id);
        rest.copy_to_slice(&mut origin.history);
        let (map_epoch, level) = (rest.get_u64(), rest.get_i32());
        let (rows_left, fingerprint) = (rest.get_u64(), rest.get_u64());
        let has_cut = level == ReadLevel::Snapshot as i32;
        let at = if has_cut { rest.try_get_u64().map_err(|_| damaged())? } else { 0 };
        let has_mark = content[0] == FORMAT_WITH_MARK;
        let history_mark = if has_mark { rest.try_get_u64().map_err(|_| damaged())? } else { 0 };
        if rest.len() > KEY_BYTES_MAX || has_mark && history_mark == 0 {
            return Err(damaged());
        }
        Ok(Self {
            origin,
            map_epoch,
            history_mark,
            level,
            at,
            rows_left,
            fingerprint,
            last_key: rest,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request() -> ScanRequest {
        ScanRequest { prefix: Bytes::from_static(b"p"), limit: 10, ..ScanRequest::default() }
    }

    const ORIGIN: TokenOrigin =
        TokenOrigin { cluster_id: [0xc1; ID_BYTES], history: [0x41; ID_BYTES] };

    fn first() -> PageToken {
        PageToken::first(ORIGIN, 0, &request())
    }

    fn token() -> PageToken {
        PageToken { map_epoch: 4, rows_left: 7, last_key: Bytes::from_static(b"pq"), ..first() }
    }

    /// Appends a valid checksum.
    fn sealed(mut content: Vec<u8>) -> Bytes {
        content.extend(xxh3_64(&content).to_be_bytes());
        content.into()
    }

    #[test]
    fn a_token_comes_back_as_it_was() {
        assert_eq!(first().resume(&token().encode()), Ok(token()));
    }

    #[test]
    fn a_snapshot_token_keeps_its_cut() {
        let level = ReadLevel::Snapshot as i32;
        let token = PageToken { level, at: 77, ..token() };
        let resume = |at, bytes| PageToken { level, at, ..first() }.resume(&bytes);
        assert_eq!(resume(0, token.encode()).as_ref(), Ok(&token));
        assert_eq!(resume(77, token.encode()).as_ref(), Ok(&token));
        assert!(resume(78, token.encode()).unwrap_err().contains("another time"));
        assert!(resume(0, sealed(token.encode()[..FIXED_BYTES + 7].to_vec())).is_err());
    }

    /// A client may keep a token while the nodes are replaced: a change is a new format.
    #[test]
    fn the_bytes_are_fixed() {
        let token = PageToken { level: 2, fingerprint: 0x0102_0304_0506_0708, ..token() };
        // Format, cluster id, history, map epoch, level, rows left, fingerprint, last key.
        let expected = "02 c1c1c1c1c1c1c1c1c1c1c1c1c1c1c1c1 41414141414141414141414141414141 \
                        0000000000000004 00000002 0000000000000007 0102030405060708 7071";
        let bytes = token.encode();
        let content = hex::decode(expected.replace(' ', "")).unwrap();
        assert_eq!(hex::encode(&bytes), hex::encode(sealed(content)));
        let marked = PageToken { history_mark: 9, ..token.clone() };
        assert_eq!(PageToken::decode(&bytes), Ok(token));
        let content = [&[3], &bytes[1..FIXED_BYTES], b"\0\0\0\0\0\0\0\x09pq"].concat();
        assert_eq!(marked.encode(), sealed(content));
        assert_eq!(PageToken::decode(&marked.encode()), Ok(marked));
        let fingerprint = first().fingerprint;
        assert_eq!(fingerprint, 0x15d4_bb52_4051_8ae3, "{fingerprint:#018x}");
    }

    #[test]
    fn another_format_is_refused_by_its_number() {
        // What format 1 was: without cluster and history.
        let first_format = "01 0000000000000004 00000002 0000000000000007 0102030405060708 7071";
        let content = hex::decode(first_format.replace(' ', "")).unwrap();
        let good = token().encode();
        let mut newer = good[..good.len() - CHECKSUM_BYTES].to_vec();
        newer[0] = FORMAT_WITH_MARK + 1;
        for (content, format) in [(content, 1), (newer, 4)] {
            let error = first().resume(&sealed(content)).unwrap_err();
            let message = format!(
                "the page token has format {format}, but this node reads only formats 2 and 3; \
                 restart the scan"
            );
            assert_eq!(error, message);
        }
    }

    #[test]
    fn another_cluster_and_another_history_are_refused() {
        let of = |origin| PageToken { origin, ..token() }.encode();
        let elsewhere = first().resume(&of(TokenOrigin { cluster_id: [1; ID_BYTES], ..ORIGIN }));
        let elsewhere = elsewhere.unwrap_err();
        assert!(elsewhere.starts_with("the page token is from cluster 0101"), "{elsewhere}");
        let before =
            first().resume(&of(TokenOrigin { history: [1; ID_BYTES], ..ORIGIN })).unwrap_err();
        assert!(before.starts_with("the page token is from another history"), "{before}");
    }

    #[test]
    fn any_changed_byte_and_any_other_scan_are_refused() {
        let first = first();
        let good = token().encode();
        for at in 0..good.len() {
            let mut bad = good.to_vec();
            bad[at] ^= 1;
            assert!(first.resume(&bad.into()).is_err(), "byte {at}");
        }
        for length in 0..good.len() {
            assert!(first.resume(&good.slice(..length)).is_err(), "{length} bytes");
            let short = sealed(good[..length.min(FIXED_BYTES - 1)].to_vec());
            assert!(first.resume(&short).is_err(), "{length} bytes with a checksum");
        }
        let long = PageToken { last_key: vec![1; KEY_BYTES_MAX + 1].into(), ..token() };
        assert!(first.resume(&long.encode()).is_err());
        let other = ScanRequest { reverse: true, ..request() };
        assert!(PageToken::first(ORIGIN, 0, &other).resume(&good).is_err());
        // The page size may change between pages.
        let smaller = ScanRequest { page_size: 3, ..request() };
        assert_eq!(PageToken::first(ORIGIN, 0, &smaller).resume(&good), Ok(token()));
    }
}
