//! A minimal HTTP client for health checks and metrics.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Enough for a local server under any load.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Longer responses are truncated, to bound memory use.
const RESPONSE_BYTES_MAX: u64 = 8 << 20;

/// Fetches `path` from `address` and returns the body.
///
/// Uses HTTP/1.0, so the response is not chunked and ends when the connection closes.
///
/// # Errors
/// The server is unreachable, returns a status other than 200, or takes longer than 10 s.
pub(super) async fn get(address: &str, path: &str) -> io::Result<String> {
    let fetch = async {
        let mut stream = TcpStream::connect(address).await?;
        let request = format!("GET {path} HTTP/1.0\r\nHost: {address}\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        let mut response = Vec::new();
        stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut response).await?;
        body(&String::from_utf8_lossy(&response))
    };
    let late = || io::Error::new(io::ErrorKind::TimedOut, format!("no response in {TIMEOUT:?}"));
    timeout(TIMEOUT, fetch).await.unwrap_or_else(|_| Err(late()))
}

/// Extracts the body of a response, which must have status 200.
fn body(response: &str) -> io::Result<String> {
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or((response, ""));
    match head.split_whitespace().nth(1) {
        Some("200") => Ok(body.to_owned()),
        _ => {
            let line = head.lines().next().unwrap_or_default();
            Err(io::Error::other(format!("unexpected response `{line}`")))
        }
    }
}

/// Sums all series of a metric in the Prometheus text format. Returns `None` if there are none.
pub(super) fn metric(page: &str, name: &str) -> Option<f64> {
    let mut sum = None;
    for line in page.lines() {
        let Some(rest) = line.strip_prefix(name) else { continue };
        let value = match rest.strip_prefix('{') {
            // Label values may contain braces, so split at the last one.
            Some(labels) => labels.rsplit_once('}').map(|(_, value)| value),
            None => rest.strip_prefix(' '),
        };
        // A timestamp may follow the value.
        let number = value.and_then(|value| value.split_whitespace().next()?.parse::<f64>().ok());
        if let Some(number) = number {
            *sum.get_or_insert(0.0) += number;
        }
    }
    sum
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: &str = "# HELP etcd_syncs_count etcd_syncs_count 9\n\
        # TYPE etcd_syncs_count histogram\n\
        etcd_syncs_count 12\n\
        etcd_syncs_count_total 100\n\
        etcd_syncs_counter{a=\"b\"} 100\n\
        etcd_syncs_count2 100\n\
        other{le=\"0.1\",path=\"/x{y} z\"} 3 1700000000000\n\
        other{le=\"+Inf\"} 4e1\n\
        odd many\n";

    #[test]
    fn a_metric_is_found_by_its_whole_name_and_summed() {
        assert_eq!(metric(PAGE, "etcd_syncs_count"), Some(12.0));
        assert_eq!(metric(PAGE, "other"), Some(43.0));
        for absent in ["etcd_syncs", "syncs_count", "odd", "none"] {
            assert_eq!(metric(PAGE, absent), None, "{absent}");
        }
    }

    #[test]
    fn only_a_status_of_200_has_a_body() {
        assert_eq!(
            body("HTTP/1.0 200 OK\r\nA: b\r\n\r\nall\r\n\r\nof it").unwrap(),
            "all\r\n\r\nof it"
        );
        let error = body("HTTP/1.0 503 Service Unavailable\r\n\r\nno").unwrap_err();
        assert_eq!(error.to_string(), "unexpected response `HTTP/1.0 503 Service Unavailable`");
        assert!(body("").is_err());
    }
}
