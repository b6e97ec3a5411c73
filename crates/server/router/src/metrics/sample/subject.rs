//! The key or range for which a sampled request counts, and its prefixes.

use quorate_auth::{RequiredPermission, RequiredPermissions};
use quorate_proto::limits::KEY_BYTES_MAX;
use quorate_proto::v1::Right;

const PREFIXES_MAX: usize = 6;
const PREFIX_BYTES_MAX: usize = 256;

/// A key, or a range of keys.
pub(super) struct Subject {
    /// The key, or what all keys of the range start with.
    pub key: Vec<u8>,
    pub is_range: bool,
    pub is_write: bool,
}

impl Subject {
    /// Chooses one key or range of a request, so a request with many is shared among them. A
    /// conditional write counts as a write.
    pub fn choose(request: &dyn RequiredPermissions) -> Option<Self> {
        let (mut seen, mut chosen) = (0_u32, None::<Self>);
        request.for_each_permission(&mut |permission| {
            let (right, key, is_range) = match &permission {
                RequiredPermission::Key(right, key) if !key.is_empty() => (*right, *key, false),
                RequiredPermission::Range(grant) if grant.right().is_key_scoped() => {
                    (grant.right(), common_prefix(&grant.start, &grant.end), true)
                }
                _ => return,
            };
            // The request has not been validated yet.
            if key.len() > KEY_BYTES_MAX {
                return;
            }
            seen += 1;
            let is_write = right == Right::Write;
            match &mut chosen {
                Some(it) if it.key == key && it.is_range == is_range => it.is_write |= is_write,
                _ if rand::random_ratio(1, seen) => {
                    chosen = Some(Self { key: key.to_vec(), is_range, is_write });
                }
                _ => {}
            }
        });
        chosen
    }

    /// Returns the prefixes for which it counts, the shortest first.
    pub fn prefixes(&self) -> Vec<&[u8]> {
        let key = &self.key[..self.key.len().min(PREFIX_BYTES_MAX)];
        // A leading slash tells no keys apart.
        let ends = (2..=key.len()).filter(|&end| matches!(key[end - 1], b'/' | b':'));
        let mut ends: Vec<usize> = ends.take(PREFIXES_MAX).collect();
        if ends.is_empty() {
            ends.extend(first_word_end(key));
        }
        if self.is_range && ends.last().copied().unwrap_or(0) < key.len() {
            ends.push(key.len());
        }
        ends.into_iter().map(|end| &key[..end]).collect()
    }
}

/// Returns the length of `user` in `user17`, or of `order-` in `order-17`.
fn first_word_end(key: &[u8]) -> Option<usize> {
    let letters = key.iter().position(|byte| !byte.is_ascii_alphabetic()).filter(|it| *it > 0)?;
    Some(letters + usize::from(key[letters].is_ascii_punctuation()))
}

/// Returns the longest prefix that all keys of `start..end` have.
fn common_prefix<'a>(start: &'a [u8], end: &[u8]) -> &'a [u8] {
    let shared = start.iter().zip(end).take_while(|(a, b)| a == b).count();
    match (start.get(shared), &end[shared..]) {
        // The exclusive end of the prefix `a/` is `a0`.
        (Some(byte), [last]) if byte.checked_add(1) == Some(*last) => &start[..=shared],
        _ => &start[..shared],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prefixes(key: &[u8], is_range: bool) -> String {
        let subject = Subject { key: key.to_vec(), is_range, is_write: false };
        String::from_utf8(subject.prefixes().join(&b' ')).unwrap()
    }

    #[test]
    fn a_key_counts_for_a_bounded_number_of_prefixes() {
        for (key, expected) in [
            ("/registry/pods/kube-dns", "/registry/ /registry/pods/"),
            ("user:17:cart", "user: user:17:"),
            ("user17", "user"),
            ("order-17", "order-"),
            ("plain", ""),
            ("17", ""),
            ("a/////////", "a/ a// a/// a//// a///// a//////"),
        ] {
            assert_eq!(prefixes(key.as_bytes(), false), expected, "{key}");
        }
        assert_eq!(prefixes(format!("{}/a", "1".repeat(PREFIX_BYTES_MAX)).as_bytes(), false), "");
    }

    #[test]
    fn a_range_counts_for_what_all_its_keys_start_with() {
        for (start, end, expected) in [
            ("a/", "a0", "a/"),
            ("a/b/last\0", "a/b0", "a/ a/b/"),
            ("cat", "cau", "cat"),
            ("a/1", "a/7", "a/"),
            ("a/1", "b/1", ""),
            ("a/1", "", ""),
            ("", "", ""),
        ] {
            let common = common_prefix(start.as_bytes(), end.as_bytes());
            assert_eq!(prefixes(common, true), expected, "{start}..{end}");
        }
    }
}
