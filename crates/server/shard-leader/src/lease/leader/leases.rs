//! The calls of leases on one shard.

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::raft::v1::{CallShardResponse, LeaseChange, LeaseClaim, LeaseGrant, LiveLease};
use quorate_proto::v1::{Failure, MapKeyspace, Reason};
use quorate_router::context::RequestContext;
use quorate_router::keyspace::{check_mode_applied, over_quota};
use quorate_router::leases::foreign_lease;
use quorate_router::led::{LedShard, clock_ms};
use quorate_state_machine::leases::{self, Lease, LeaseResult, home_key};
use quorate_state_machine::{Watermark, wrong_mode};
use tokio::time::timeout;

use crate::lease::change;
use crate::lease::metrics::Counts;

/// The most leases or keys in a listing.
pub(crate) const PAGE_ITEMS: usize = 1_024;
const PAGE_BYTES: usize = 1 << 20;

/// How long a listing or purge of keys waits for transactions that may be attaching more. Intents
/// do not name leases, so these may be unrelated and stuck.
const RESOLVE_WAIT_MAX: Duration = Duration::from_millis(500);

pub(super) struct LeaseCall<'a> {
    pub context: &'a RequestContext,
    pub led: &'a LedShard,
    pub counts: &'a Counts,
    /// The principal to whose leases the call is confined; empty = none.
    pub caller: Bytes,
}

impl LeaseCall<'_> {
    pub async fn grant(&self, lease: LiveLease) -> Result<Vec<LiveLease>, Failure> {
        let Self { context, led, .. } = *self;
        self.check_mode_applied()?;
        let map = led.node_ctx.map()?;
        if let Some(keyspace) = map.proto().keyspace(led.keyspace()) {
            self.check_quota(keyspace)?;
        }
        led.node_ctx.check_disks(led.shard.group, false)?;
        let _room =
            led.node_ctx.wait_for_room(led.shard.group, 0, context.queue_deadline()).await?;
        let LiveLease { id, ttl_ms, principal: owner, .. } = lease;
        let grant = vec![LeaseGrant { id, ttl_ms, owner }];
        let change = LeaseChange { grant, ..LeaseChange::default() };
        let granted =
            done(&[id], &change::commit(led, context, change, led.clocks()?.set_ms).await?.granted);
        self.counts.leases_granted.inc_by(granted.len() as u64);
        Ok(granted)
    }

    fn check_mode_applied(&self) -> Result<(), Failure> {
        let map = self.led.node_ctx.map()?;
        let keyspace = map.proto().keyspace(self.led.keyspace());
        keyspace.map_or(Ok(()), |keyspace| check_mode_applied(keyspace, &self.led.shard))
    }

    /// A keyspace's usage omits leases, so each shard limits them to the quota separately.
    fn check_quota(&self, keyspace: &MapKeyspace) -> Result<(), Failure> {
        if keyspace.over_quota {
            return Err(over_quota(keyspace));
        }
        let (name, limit) = (&keyspace.name, keyspace.settings().max_bytes);
        let counts = self.led.shard.reader.status().counts;
        if limit == 0 || counts.other_bytes.saturating_sub(counts.history_bytes) < limit {
            return Ok(());
        }
        let message = format!(
            "the leases and indexes of a shard have used up the quota of {limit} bytes; revoke \
             leases, or raise the quota with `kvctl keyspace alter {name} --max-bytes SIZE`"
        );
        Err(Failure { message, ..over_quota(keyspace) })
    }

    pub async fn renew(&self, ids: Vec<u64>) -> Result<Vec<LiveLease>, Failure> {
        let Self { context, led, .. } = *self;
        let renew = ids.iter().map(|id| self.claim(*id)).collect();
        let change = LeaseChange { renew, ..LeaseChange::default() };
        let renewed =
            done(&ids, &change::commit(led, context, change, led.clocks()?.set_ms).await?.renewed);
        // After a switchover, the lease expires in the other cluster whatever this one promises.
        // Checked last, because a new leader may not have applied the mode before.
        if led.shard.mode().accepts_imports() {
            return Err(wrong_mode(led.shard.mode()));
        }
        self.counts.lease_renewals.inc_by(renewed.len() as u64);
        Ok(renewed)
    }

    pub async fn revoke(&self, id: u64) -> Result<Vec<LiveLease>, Failure> {
        self.check_mode_applied()?;
        let change = LeaseChange { revoke: vec![self.claim(id)], ..LeaseChange::default() };
        let results = change::commit(self.led, self.context, change, 0).await?.revoked;
        if matches!(results[..], [LeaseResult::Denied]) {
            return Err(foreign_lease(id));
        }
        let revoked = done(&[id], &results);
        self.counts.leases_revoked.inc_by(revoked.len() as u64);
        Ok(revoked)
    }

    fn claim(&self, id: u64) -> LeaseClaim {
        LeaseClaim { id, caller: self.caller.clone() }
    }

    pub async fn read(&self, ids: Vec<u64>) -> Result<Vec<LiveLease>, Failure> {
        let Self { context, led, .. } = *self;
        // The caller deletes the keys of a lease that is missing from the response.
        if !ids.iter().all(|id| led.shard.span.contains(&home_key(*id))) {
            return Err(Failure::of(Reason::WrongShard, "the lease has another home shard"));
        }
        led.confirm(context).await?;
        let rows = led.read(context, move |pin, keyspace| {
            ids.iter().filter_map(|id| leases::get(pin, keyspace, *id).transpose()).collect()
        });
        Ok(self.alive(rows.await?))
    }

    /// Returns at least one lease more than a page, if there are that many.
    pub async fn list(&self, mut after: u64) -> Result<CallShardResponse, Failure> {
        let Self { context, led, .. } = *self;
        led.confirm(context).await?;
        let mut page = CallShardResponse::default();
        while !page.more {
            let read = move |pin: &_, keyspace| leases::list(pin, keyspace, after, PAGE_ITEMS + 1);
            let mut rows = led.read(context, read).await?;
            let Some(last) = rows.last() else { break };
            after = last.id;
            rows.retain(|lease| lease.permits(&self.caller));
            page.leases.extend(self.alive(rows));
            page.more = page.leases.len() > PAGE_ITEMS;
        }
        Ok(page)
    }

    fn alive(&self, rows: Vec<Lease>) -> Vec<LiveLease> {
        let now_ms = clock_ms(&self.led.node_ctx);
        let live = |Lease { id, ttl_ms, deadline_ms, owner: principal, .. }| {
            let remaining_ms = deadline_ms.saturating_sub(now_ms).min(ttl_ms);
            LiveLease { id, ttl_ms, remaining_ms, principal }
        };
        rows.into_iter().filter(Lease::is_alive).map(live).collect()
    }

    pub async fn keys(&self, id: u64) -> Result<CallShardResponse, Failure> {
        let mut keys = self.attached_keys(id, PAGE_ITEMS + 1).await?;
        let more = trim_keys(&mut keys);
        Ok(CallShardResponse { keys, more, ..Default::default() })
    }

    pub async fn purge(&self, id: u64) -> Result<(), Failure> {
        if self.attached_keys(id, 1).await?.is_empty() {
            return Ok(());
        }
        change::purge(self.led, self.context, vec![id]).await.map_err(|failure| {
            match failure.reason() {
                // The lease has ended already, so its revocation must not count as refused.
                Reason::WrongMode => Failure::of(Reason::OutcomeUnknown, failure.message),
                _ => failure,
            }
        })
    }

    async fn attached_keys(&self, id: u64, limit: usize) -> Result<Vec<Bytes>, Failure> {
        let Self { context, led, .. } = *self;
        led.confirm(context).await?;
        // A transaction is acknowledged before its participants have applied its writes.
        let writers = led.shard.watermark().scan_conflicts(b"", b"");
        let are_resolved =
            |now: &Watermark| !writers.iter().any(|it| now.intents.contains(&it.holder.attempt.id));
        timeout(RESOLVE_WAIT_MAX, change::wait_for_intents(led, context, are_resolved))
            .await
            .unwrap_or(Ok(()))?;
        led.read(context, move |pin, keyspace| leases::attached_keys(pin, keyspace, id, limit))
            .await
    }
}

/// Returns the leases that a change succeeded on.
fn done(ids: &[u64], results: &[LeaseResult]) -> Vec<LiveLease> {
    let live = |(&id, result): (&u64, &LeaseResult)| match *result {
        LeaseResult::Done { ttl_ms } => {
            Some(LiveLease { id, ttl_ms, remaining_ms: ttl_ms, principal: Bytes::new() })
        }
        LeaseResult::Ended | LeaseResult::Denied => None,
    };
    ids.iter().zip(results).filter_map(live).collect()
}

/// Cuts sorted keys to one page, and returns whether any were removed. The key that reaches the
/// byte limit is kept, so a page of merged pages never extends past a key that one of them omitted.
pub(crate) fn trim_keys(keys: &mut Vec<Bytes>) -> bool {
    let (before, mut bytes) = (keys.len(), 0);
    keys.truncate(PAGE_ITEMS);
    keys.retain(|key| {
        let has_room = bytes < PAGE_BYTES;
        bytes += key.len();
        has_room
    });
    keys.len() < before
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_merged_page_skips_no_key() {
        for key_bytes in [1, 4_000] {
            let mut first = vec![Bytes::from(vec![b'a'; key_bytes]); PAGE_ITEMS + 1];
            assert!(trim_keys(&mut first) && !trim_keys(&mut first));
            let mut merged = [first.clone(), vec![Bytes::from("b")]].concat();
            assert!(trim_keys(&mut merged));
            assert_eq!(merged, first);
        }
    }
}
