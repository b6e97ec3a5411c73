//! Test support for golden bytes, written as hex with spaces between fields.

/// Decodes golden bytes.
pub fn bytes(fields: &str) -> Vec<u8> {
    hex::decode(fields.replace(' ', "")).unwrap()
}

/// Asserts that `written` equals the golden bytes, showing both as hex on failure.
#[track_caller]
pub fn assert_golden(written: &[u8], fields: &str) {
    assert_eq!(hex::encode(written), fields.replace(' ', ""));
}
