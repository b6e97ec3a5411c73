//! Test support for golden bytes, written as hex with spaces between fields.

/// Returns the digits of `bytes`, without spaces.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Decodes golden bytes.
pub fn bytes(fields: &str) -> Vec<u8> {
    let digits = fields.replace(' ', "");
    let byte = |at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap();
    (0..digits.len()).step_by(2).map(byte).collect()
}

/// Asserts that `written` equals the golden bytes, showing both as hex on failure.
#[track_caller]
pub fn assert_golden(written: &[u8], fields: &str) {
    assert_eq!(hex(written), fields.replace(' ', ""));
}
