//! LeaseChange: grants, renews, extends and ends leases, and deletes the keys of ended ones.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_proto::limits::TXN_VISITED_BYTES_MAX;
use quorate_proto::raft::v1::{LeaseChange, LeaseClaim, LeaseGrant};
use quorate_proto::v1::ChangeCause;
use quorate_proto::version::{LEASE_ROW_LEVEL, LEASE_TIMER_LEVEL};
use quorate_storage::RowKind;

use super::{CommandResult, ShardCommand, validate};
use crate::codec::split_number;
use crate::conflict;
use crate::error::{ApplyError, DecodeError};
use crate::leases::{Lease, LeaseResponse, LeaseResult, attachment_bounds, home_key, lease_key};
use crate::response::CommandResponse;
use crate::rows::RowTransaction;

/// The most attached keys that one entry visits.
const DETACHED_KEYS_MAX: usize = 8_192;

/// The deadline that marks a lease as ending.
const ENDING: u64 = 0;

impl<R: RowTransaction> ShardCommand<'_, R> {
    pub fn lease(&mut self, change: &LeaseChange) -> CommandResult {
        let clock_ms = self.position.clock_ms;
        validate::lease(change, clock_ms)?;
        self.check_epoch()?;
        let LeaseChange { grant, renew, revoke, expire, detach, unrenewed, extend } = change;
        let expire: &Vec<u64> = &expire.iter().chain(unrenewed.keys()).copied().collect();
        let claimed = renew.iter().chain(revoke).map(|claim| &claim.id).chain(extend);
        let mut ids = grant.iter().map(|grant| &grant.id).chain(claimed).chain(expire);
        if let Some(id) = ids.find(|id| !self.is_home_of(**id)) {
            return Err(self.ownership.wrong_shard(&format!("lease {id} has another home")).into());
        }
        // Renewals continue in every mode, so that holders still have their leases afterwards.
        if !(grant.is_empty() && revoke.is_empty() && expire.is_empty() && detach.is_empty()) {
            self.check_mode(|| true)?;
        }

        let mut response = LeaseResponse::default();
        for grant in grant {
            response.granted.push(self.grant(grant)?);
        }
        // An unchanged deadline proves that there was no renewal.
        let step = u64::from(self.position.level >= LEASE_TIMER_LEVEL);
        for claim in renew {
            // A leader with a slower clock must not take back what its predecessor promised.
            let deadline = |it: &Lease| {
                it.deadline_ms.saturating_add(step).max(clock_ms.saturating_add(it.ttl_ms))
            };
            response.renewed.push(self.claim(claim, deadline)?);
        }
        for claim in revoke {
            response.revoked.push(self.claim(claim, |_| ENDING)?);
        }
        for &id in expire {
            // It may have been renewed since the expiry was proposed.
            let is_due = |it: &Lease| {
                it.deadline_ms <= clock_ms || unrenewed.get(&id) == Some(&it.deadline_ms)
            };
            if let Some(due) = self.live_lease(id)?.filter(is_due) {
                self.set_deadline(due, ENDING, 0)?;
                response.expired += 1;
            }
        }
        for &id in extend {
            if let Some(lease) = self.stored_lease(id)?.filter(|it| it.is_extensible(clock_ms)) {
                let (deadline_ms, count) =
                    (clock_ms.saturating_add(lease.ttl_ms), lease.extensions);
                self.set_deadline(lease, deadline_ms, count + 1)?;
            }
        }
        let ended = revoke.iter().map(|claim| &claim.id).chain(expire).chain(detach);
        self.clean_up(ended.copied().collect(), &mut response)?;
        Ok(CommandResponse::Leases(Box::new(response)))
    }

    /// Returns the leases among `ids` whose home is this shard, and that are not alive.
    pub(super) fn ended_here(&mut self, ids: BTreeSet<u64>) -> Result<Vec<u64>, ApplyError> {
        let mut ended = Vec::new();
        for id in ids {
            if self.is_home_of(id) && self.live_lease(id)?.is_none() {
                ended.push(id);
            }
        }
        Ok(ended)
    }

    fn grant(&mut self, grant: &LeaseGrant) -> Result<LeaseResult, ApplyError> {
        let LeaseGrant { id, ttl_ms, owner } = grant.clone();
        if self.stored_lease(id)?.is_some() {
            return Ok(LeaseResult::Denied);
        }
        let deadline_ms = self.position.clock_ms.saturating_add(ttl_ms);
        let is_indexed = self.position.level < LEASE_ROW_LEVEL;
        Lease { id, ttl_ms, deadline_ms, owner, extensions: 0, is_indexed }
            .store(self.ownership.span.keyspace(), self.rows)?;
        self.state.derived.lease_hints.note_deadline(deadline_ms, id);
        Ok(LeaseResult::Done { ttl_ms })
    }

    /// Gives a lease a new deadline, if it is alive and the caller may use it.
    fn claim(
        &mut self,
        claim: &LeaseClaim,
        deadline: impl FnOnce(&Lease) -> u64,
    ) -> Result<LeaseResult, ApplyError> {
        let Some(lease) = self.live_lease(claim.id)? else { return Ok(LeaseResult::Ended) };
        if !lease.permits(&claim.caller) {
            return Ok(LeaseResult::Denied);
        }
        let (ttl_ms, deadline_ms) = (lease.ttl_ms, deadline(&lease));
        self.set_deadline(lease, deadline_ms, 0)?;
        Ok(LeaseResult::Done { ttl_ms })
    }

    fn set_deadline(
        &mut self,
        lease: Lease,
        deadline_ms: u64,
        extensions: u8,
    ) -> Result<(), ApplyError> {
        let keyspace = self.ownership.span.keyspace();
        lease.remove_deadline_row(keyspace, self.rows);
        let is_indexed = self.position.level < LEASE_ROW_LEVEL;
        Lease { deadline_ms, extensions, is_indexed, ..lease }.store(keyspace, self.rows)
    }

    /// Deletes the keys of the leases that are not alive here, and then the leases themselves.
    fn clean_up(
        &mut self,
        ids: BTreeSet<u64>,
        response: &mut LeaseResponse,
    ) -> Result<(), ApplyError> {
        let mut deleted_bytes = 0;
        for id in ids {
            let lease = self.stored_lease(id)?;
            if lease.as_ref().is_some_and(Lease::is_alive) {
                continue;
            }
            let is_finished = self.detach(id, &mut deleted_bytes, response)?;
            match lease {
                Some(it) if is_finished => it.remove(self.ownership.span.keyspace(), self.rows)?,
                Some(_) => self.state.derived.lease_hints.note_deadline(ENDING, id),
                None => {}
            }
            if !is_finished {
                response.unfinished.push(id);
            }
        }
        Ok(())
    }

    /// Deletes keys of a lease within the limits of the entry. Returns whether none is left.
    fn detach(
        &mut self,
        id: u64,
        deleted_bytes: &mut usize,
        response: &mut LeaseResponse,
    ) -> Result<bool, ApplyError> {
        let (keyspace, (start, end)) = (self.ownership.span.keyspace(), attachment_bounds(id));
        let visited = response.deleted_keys + response.locked.len();
        let has_room = *deleted_bytes < TXN_VISITED_BYTES_MAX;
        let limit = if has_room { DETACHED_KEYS_MAX - visited } else { 0 };
        let mut attached = Vec::new();
        self.rows.scan(RowKind::Attachment, keyspace, &start, &end, false, &mut |key, _| {
            attached.push(key.clone());
            if attached.len() > limit { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        let mut deleted = 0;
        for row_key in attached.iter().take(limit) {
            let (_, key) = split_number(row_key)?;
            if conflict::is_locked(&self.state.intents, key) {
                response.locked.push(Bytes::copy_from_slice(key));
            } else if *deleted_bytes < TXN_VISITED_BYTES_MAX {
                let bytes = self.delete_if(key, ChangeCause::Lease, |it| it.lease == Some(id))?;
                let damaged = || DecodeError::new("an attachment row", "its key lacks the lease");
                *deleted_bytes += bytes.ok_or_else(damaged)?;
                deleted += 1;
            }
        }
        response.deleted_keys += deleted;
        Ok(deleted == attached.len())
    }

    pub(super) fn is_home_of(&self, id: u64) -> bool {
        self.ownership.span.contains(&home_key(id))
    }

    fn live_lease(&mut self, id: u64) -> Result<Option<Lease>, ApplyError> {
        Ok(self.stored_lease(id)?.filter(Lease::is_alive))
    }

    pub(super) fn stored_lease(&mut self, id: u64) -> Result<Option<Lease>, ApplyError> {
        let row = self.rows.get(&lease_key(self.ownership.span.keyspace(), id))?;
        Ok(row.map(|row| Lease::decode(id, row)).transpose()?)
    }
}
