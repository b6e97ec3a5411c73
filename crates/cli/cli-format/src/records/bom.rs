//! Byte order marks, which some programs write at the beginning of a text file.

/// U+FEFF in UTF-8.
pub const UTF_8: &[u8] = b"\xef\xbb\xbf";

/// The marks of unsupported encodings. UTF-32 comes first, because its little-endian mark starts
/// with that of UTF-16.
const OTHERS: [(&[u8], &str); 4] = [
    (b"\xff\xfe\0\0", "UTF-32"),
    (b"\0\0\xfe\xff", "UTF-32"),
    (b"\xff\xfe", "UTF-16"),
    (b"\xfe\xff", "UTF-16"),
];

/// Returns whether `bytes` starts with any byte order mark.
pub fn is_present(bytes: &[u8]) -> bool {
    bytes.starts_with(UTF_8) || OTHERS.iter().any(|(bom, _)| bytes.starts_with(bom))
}

/// Returns the length of the byte order mark at the start of a file, or 0 if there is none.
///
/// # Errors
/// Fails if the mark indicates an encoding other than UTF-8.
pub fn length(start: &[u8]) -> Result<usize, String> {
    if start.starts_with(UTF_8) {
        return Ok(UTF_8.len());
    }
    match OTHERS.iter().find(|(bom, _)| start.starts_with(bom)) {
        None => Ok(0),
        Some((_, encoding)) => Err(format!(
            "the file begins with the byte order mark of {encoding}; it must be UTF-8 \
             (iconv -f {encoding} -t UTF-8 converts it)"
        )),
    }
}
