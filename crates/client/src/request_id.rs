//! Request ids, which identify a call in node logs.

use std::fmt::Write as _;
use std::sync::atomic::{AtomicU64, Ordering};

/// Generates short, unique request ids from a random per-client prefix and a counter.
#[derive(Debug)]
pub(crate) struct RequestIds {
    /// The random prefix.
    client: String,
    count: AtomicU64,
}

impl RequestIds {
    pub fn new() -> RequestIds {
        let client = format!("{:012x}-", rand::random::<u64>() >> 16);
        RequestIds { client, count: AtomicU64::new(1) }
    }

    /// Returns the next id.
    pub fn next(&self) -> String {
        let mut id = String::with_capacity(32);
        id.push_str(&self.client);
        // Writing to a `String` cannot fail.
        let _ = write!(id, "{}", self.count.fetch_add(1, Ordering::Relaxed));
        id
    }
}
