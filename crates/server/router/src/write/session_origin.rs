//! Tells the sessions of clusters with the same secret apart.
//!
//! A restore or mirror copies a write but not its cached response, so a retry would apply it again.

use quorate_proto::v1::{Failure, MapKeyspace, Reason};

fn mark(cluster_id: &[u8]) -> [u8; 4] {
    cluster_id.first_chunk().copied().unwrap_or_default()
}

/// Returns the last eight bytes of a new session id.
#[must_use]
pub fn session_suffix(random: u32, cluster_id: &[u8]) -> u64 {
    u64::from(random) << 32 | u64::from(u32::from_be_bytes(mark(cluster_id)))
}

/// Older nodes issue ids without the mark, but none runs once a keyspace has a minimum revision.
pub(super) fn check(id: &[u8], keyspace: &MapKeyspace, cluster_id: &[u8]) -> Result<(), Failure> {
    if keyspace.min_revision == 0 || id.ends_with(&mark(cluster_id)) {
        return Ok(());
    }
    let message = "the session was opened in another cluster; open a new one";
    Err(Failure::of(Reason::SessionForeign, message))
}
