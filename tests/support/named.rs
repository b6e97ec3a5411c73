//! Writes and verifies numbered keys whose values derive from their names.

use quorate_client::Client;

/// Writes the first `count` keys of this name.
///
/// # Panics
/// If a write is not acknowledged.
pub async fn fill(client: &Client, name: &str, count: u32) {
    for number in 0..count {
        let put = client.put(format!("{name}-{number}"), format!("{name} {number}")).await;
        put.unwrap_or_else(|error| panic!("{name}-{number} is acknowledged: {error}"));
    }
}

/// Verifies the first `count` keys of this name with linearizable reads.
///
/// # Panics
/// If a read fails or returns a value other than the one that [`fill`] writes.
pub async fn check(client: &Client, name: &str, count: u32) {
    for number in 0..count {
        let got = client.get(format!("{name}-{number}")).await.expect("a linearizable read");
        assert_eq!(got.value, format!("{name} {number}"), "{name}-{number}");
    }
}
