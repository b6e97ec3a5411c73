//! A blocking HTTP/1.0 client. In that version, a response has no chunks and ends with its
//! connection.

use std::io::{self, BufRead, BufReader, Write};
use std::net::TcpStream;
use std::time::Duration;

/// Sends a request, and returns the head of the response and a reader for its body.
///
/// `line` is the method and the path, and each of `headers` ends with CRLF.
///
/// # Errors
/// The server is unreachable, or is silent for `timeout`.
pub fn send(
    address: &str,
    line: &str,
    headers: &str,
    body: &str,
    timeout: Duration,
) -> io::Result<(String, BufReader<TcpStream>)> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(timeout))?;
    let length = body.len();
    let request = format!("{line} HTTP/1.0\r\n{headers}Content-Length: {length}\r\n\r\n{body}");
    stream.write_all(request.as_bytes())?;
    let (mut response, mut head) = (BufReader::new(stream), String::new());
    while response.read_line(&mut head)? > 2 {}
    Ok((head, response))
}

/// Reads a response from [`send`] to its end, and returns its status code and body.
///
/// # Errors
/// The response is malformed or times out.
pub fn finish((head, body): (String, impl BufRead)) -> io::Result<(u16, String)> {
    let code = head.split(' ').nth(1).and_then(|code| code.parse().ok());
    let code = code.ok_or_else(|| io::Error::other(format!("no status code in {head:?}")))?;
    Ok((code, io::read_to_string(body)?))
}

/// Fetches a path, and returns the status code and body.
///
/// # Errors
/// See [`send`] and [`finish`].
pub fn get(address: &str, path: &str, timeout: Duration) -> io::Result<(u16, String)> {
    finish(send(address, &format!("GET {path}"), &format!("Host: {address}\r\n"), "", timeout)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_needs_a_status_code() {
        let response = |head: &str| finish((head.to_owned(), &b"a\r\n\r\nb"[..])).ok();
        assert_eq!(response("HTTP/1.0 503 Unavailable\r\n"), Some((503, "a\r\n\r\nb".to_owned())));
        assert_eq!(response(""), None);
    }
}
