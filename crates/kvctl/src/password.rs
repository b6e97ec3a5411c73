//! Passwords that are piped or redirected to standard input.

use std::io::{self, BufRead};

use quorate_client::Error;
use quorate_client::api::Reason;
use quorate_tls::text;

/// Reads up to `count` lines. Spaces are part of a password, and a UTF-8 byte order mark is left
/// for [`try_variants`]. Does not wait for the end of UTF-8 input, whose writer may keep the pipe
/// open.
pub fn read_lines(mut input: impl BufRead, count: usize) -> io::Result<Vec<String>> {
    let mut bytes = Vec::new();
    for _ in 0..count {
        input.read_until(b'\n', &mut bytes)?;
    }
    if text::is_utf16(&bytes) {
        input.read_to_end(&mut bytes)?;
    }
    let mut text = text::decode(&bytes)?;
    if bytes.starts_with(b"\xef\xbb\xbf") {
        text.insert(0, text::BOM);
    }
    Ok(text.lines().take(count).map(str::to_owned).collect())
}

/// Strips the byte order mark from a line of input.
pub fn without_bom(line: &str) -> &str {
    line.trim_start_matches(text::BOM)
}

/// Calls `send` with the existing password in `line`.
///
/// If the password is rejected, tries it without trailing whitespace, which `echo` adds on Windows,
/// and with the byte order mark, which earlier versions kept.
pub async fn try_variants<T>(
    line: String,
    send: impl AsyncFn(String) -> Result<T, Error>,
) -> Result<T, Error> {
    let password = without_bom(&line);
    let mut result = send(password.to_owned()).await;
    for other in [password.trim_end(), &line].into_iter().filter(|other| *other != password) {
        if result.as_ref().is_err_and(|error| error.reason() == Some(Reason::Unauthenticated)) {
            result = send(other.to_owned()).await;
        }
    }
    result
}
