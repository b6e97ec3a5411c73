//! Gives the leases of an etcd keyspace their whole TTL after an outage, as etcd's new leader does.
//! Its clients rely on that, and may take much longer than the grace period to renew.

use std::sync::Arc;

use quorate_proto::raft::v1::LeaseChange;
use quorate_proto::v1::Failure;
use quorate_router::context::RequestContext;
use quorate_state_machine::leases;

use super::tracked::Tracked;
use crate::lease::change::{ENTRY_LEASES_MAX, commit};

/// Extends the leases that the current grace period has not extended yet.
pub(super) async fn pass(shard: Arc<Tracked>) -> Result<(), Failure> {
    let mut grace = *shard.grace.lock();
    while let Some(after) = grace.extend_after {
        let (led, context) = (&shard.led, &RequestContext::internal());
        let read = move |pin: &_, keyspace| leases::list(pin, keyspace, after, ENTRY_LEASES_MAX);
        let page = led.read(context, read).await?;
        let clock_ms = led.clocks()?.set_ms;
        let extend: Vec<u64> =
            page.iter().filter(|it| it.is_extensible(clock_ms)).map(|it| it.id).collect();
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
