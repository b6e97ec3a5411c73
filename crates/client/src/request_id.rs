//! Request ids, which identify a call in the logs of the nodes.

use std::fmt::Write as _;
use std::sync::atomic::{AtomicU64, Ordering};

/// Generator of request ids: a random part per client and a count, so that ids are short and do not
/// collide.
#[derive(Debug)]
pub(crate) struct RequestIds {
    /// What all ids begin with.
    client: String,
    count: AtomicU64,
}

impl RequestIds {
    /// The ids of a new client.
    pub fn new() -> RequestIds {
        let client = format!("{:012x}-", rand::random::<u64>() >> 16);
        RequestIds { client, count: AtomicU64::new(1) }
    }

    /// The next id.
    pub fn next(&self) -> String {
        let mut id = String::with_capacity(32);
        id.push_str(&self.client);
        // A string takes all that is written.
        let _ = write!(id, "{}", self.count.fetch_add(1, Ordering::Relaxed));
        id
    }
}
