//! Writes and verifies numbered keys whose values derive from their names.

use quorate_client::Client;

/// Returns a version of a key's value. Its size depends only on the key: from a few bytes to
/// 300 KB, and on both sides of the limit for values that stay in their records.
#[must_use]
pub fn mixed_value(key: u32, version: u32) -> String {
    let bytes =
        if key % 100 == 9 { 300_000 } else { [12, 512, 513, 4_096, 70_000][key as usize % 5] };
    let mut value = format!("{version}/{key} ");
    value = value.repeat(bytes / value.len() + 1);
    value.truncate(bytes);
    value
}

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
