//! Gives the leases of an etcd keyspace their whole TTL after an outage, as etcd's new leader does.
//! Its clients rely on that, and may take much longer than the grace period to renew.

use std::sync::Arc;

use quorate_proto::raft::v1::LeaseChange;
use quorate_proto::v1::Failure;
use quorate_router::context::RequestContext;
use quorate_state_machine::leases::{self, Lease};

use super::STALL_MIN;
use super::tracked::Tracked;
use crate::lease::change::{ENTRY_LEASES_MAX, commit};

/// Extends the leases that the current grace period has not extended yet.
pub(super) async fn pass(shard: Arc<Tracked>) -> Result<(), Failure> {
    let mut grace = *shard.grace.lock();
    let led = &shard.led;
    let clock_ms = led.clocks()?.set_ms;
    // The rows then show every grant and renewal from before `clock_ms`. Apply skips later ones.
    commit(led, &RequestContext::internal(), LeaseChange::default(), 0).await?;
    while let Some(after) = grace.extend_after {
        let context = &RequestContext::internal();
        let read = move |pin: &_, keyspace| leases::list(pin, keyspace, after, ENTRY_LEASES_MAX);
        let page = led.read(context, read).await?;
        let extend = to_extend(&page, clock_ms);
        if !extend.is_empty() {
            let change = LeaseChange { extend, ..LeaseChange::default() };
            commit(led, context, change, clock_ms).await?;
        }
        let mut current = shard.grace.lock();
        if *current != grace {
            // There was another outage, so the next pass starts again.
            break;
        }
        grace.extend_after = page.get(ENTRY_LEASES_MAX - 1).map(|last| last.id);
        *current = grace;
    }
    Ok(())
}

/// Leaves out the leases that were granted or renewed so recently that they have seen no outage.
/// The leader serves both before its first pass, which would waste one of their two extensions.
fn to_extend(leases: &[Lease], clock_ms: u64) -> Vec<u64> {
    let before_ms = clock_ms.saturating_sub(STALL_MIN.as_millis() as u64);
    leases.iter().filter(|it| it.is_extensible(before_ms)).map(|it| it.id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_from_after_the_election_keeps_both_extensions() {
        let (now_ms, ttl_ms) = (1_000_000, 600_000);
        let ages_ms = [1, 100, 1_000, 1_001, 900_000];
        let leases = ages_ms.map(|age_ms| Lease {
            id: age_ms,
            ttl_ms,
            deadline_ms: now_ms - age_ms + ttl_ms,
            owner: "".into(),
            extensions: 0,
            is_indexed: false,
        });
        assert_eq!(to_extend(&leases, now_ms), [1_001, 900_000]);
    }
}
