//! Health checks and metrics of the servers.

use std::io;
use std::time::Duration;

use quorate_testkit::http;

/// Enough for a local server under any load.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Fetches `path` from `address` and returns the body.
///
/// # Errors
/// The server is unreachable, returns a status other than 200, or is silent for 10 s.
pub(super) async fn get(address: &str, path: &str) -> io::Result<String> {
    let (address, path) = (address.to_owned(), path.to_owned());
    match tokio::task::spawn_blocking(move || http::get(&address, &path, TIMEOUT)).await?? {
        (200, body) => Ok(body),
        (code, _) => Err(io::Error::other(format!("unexpected HTTP status {code}"))),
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
}
