//! Checks that a lease lasts as promised and ends for good, and that its keys last as long as it.

use std::collections::BTreeMap;
use std::ops::Range;

use super::audit::{Audit, Op};
use crate::coordination::{Call, NO_LEASE, Reply, WRONG_CLOCKS, Write};
use crate::event::{Fault, FaultState};
use crate::operation::NEVER;

/// The allowance for the error with which nodes estimate each other's clocks.
const CLOCK_ERROR_NS: u64 = 500_000_000;

/// How long nodes may use the report of a clock that has since been corrected.
const CLOCK_MEMORY_NS: u64 = 12_000_000_000;

/// What the history shows of one lease.
pub(super) struct Lease<'h> {
    grant: &'h Op<'h>,
    /// The other requests that name it.
    uses: Vec<&'h Op<'h>>,
    /// Whether most clocks were right throughout. Otherwise it may expire at any time, or never.
    is_timed: bool,
    /// The moment before which it cannot have ended.
    pub alive_until: u64,
}

impl<'h> Lease<'h> {
    fn new(grant: &'h Op<'h>, ttl: u64, uses: Vec<&'h Op<'h>>, skews: &[Range<u64>]) -> Lease<'h> {
        // A request of unknown outcome may take effect at any later time.
        let last = uses.iter().map(|op| if op.is_unknown() { NEVER } else { op.ended }).max();
        let last = last.unwrap_or(grant.ended).saturating_add(ttl);
        let is_timed = skews.iter().all(|skew| skew.end < grant.begun || last < skew.start);
        let renewal =
            uses.iter().rfind(|op| matches!(op.call, Call::Renew(_)) && op.reply.is_some());
        let promised = if is_timed { ttl.saturating_sub(CLOCK_ERROR_NS) } else { 0 };
        let deadline = renewal.unwrap_or(&grant).begun.saturating_add(promised);
        let revoked = uses.iter().find(|op| is_revoke(op)).map_or(NEVER, |op| op.begun);
        Lease { grant, uses, is_timed, alive_until: deadline.min(revoked) }
    }

    /// Returns the first revocation that succeeded.
    pub(super) fn revocation(&self) -> Option<&'h Op<'h>> {
        self.uses.iter().copied().find(|op| is_revoke(op) && op.reply.is_some())
    }

    fn check_end(&self, audit: &mut Audit) {
        let refusals = self.uses.iter().copied().filter(|op| op.error == Some(NO_LEASE));
        let Some(end) = refusals.chain(self.revocation()).min_by_key(|op| op.ended) else { return };
        let succeeds = |op: &Op| match op.call {
            Call::Revoke(_) => false,
            Call::Acquire { .. } => op.reply.is_some_and(|reply| reply.id > 0),
            _ => op.reply.is_some(),
        };
        if let Some(later) = self.uses.iter().find(|op| op.begun > end.ended && succeeds(op)) {
            audit.report("lease revived", "a lease was used after its end", &[end, later]);
        } else if end.ended < self.alive_until {
            audit.report("lease ended early", "its TTL had not elapsed", &[self.grant, end]);
        }
    }

    /// Checks a key against the scans that began after its put. Returns whether one of them had to
    /// find it, and whether it was seen to expire.
    fn check_key(
        &self,
        key: &str,
        put: &Op,
        scans: &[(&Op, &Reply)],
        audit: &mut Audit,
    ) -> (bool, bool) {
        let gone = scans.iter().find(|(_, reply)| reply.row(key).is_none()).map(|(op, _)| *op);
        if let Some(scan) = gone.filter(|scan| scan.ended < self.alive_until) {
            audit.report("leased key lost", "its lease had not ended", &[put, scan]);
        }
        if let Some(revoke) = self.revocation().filter(|it| it.begun > put.ended)
            && let Some((scan, reply)) = scans.iter().find(|(it, _)| it.begun > revoke.ended)
            && reply.row(key).is_some()
        {
            audit.report("leased key remains", "its lease was revoked", &[put, revoke, scan]);
        }
        let is_required = scans.first().is_some_and(|(scan, _)| scan.ended < self.alive_until);
        (is_required, gone.is_some() && !self.uses.iter().any(|op| is_revoke(op)))
    }
}

pub(super) fn check<'h>(
    ops: &'h [Op<'h>],
    faults: &[Fault],
    audit: &mut Audit,
) -> BTreeMap<u64, Lease<'h>> {
    let leases = leases(ops, &skews(faults));
    let scans = ops.iter().filter(|op| matches!(op.call, Call::Scan | Call::LastScan));
    let scans: Vec<(&Op, &Reply)> = scans.filter_map(|op| Some((op, op.reply?))).collect();
    let last = scans.last().filter(|(op, _)| *op.call == Call::LastScan);
    let (mut kept, mut expired) = (0, 0);
    for lease in leases.values() {
        lease.check_end(audit);
        for (put, step) in
            lease.uses.iter().filter_map(|op| Some((*op, op.write()?.steps.first()?)))
        {
            if let Some((scan, _)) =
                last.filter(|(_, it)| lease.is_timed && it.row(&step.key).is_some())
            {
                audit.report("leased key remains", "its lease is overdue", &[put, scan]);
            }
            if put.reply.is_some() {
                let later = &scans[scans.partition_point(|(scan, _)| scan.begun <= put.ended)..];
                let (is_required, has_expired) = lease.check_key(&step.key, put, later, audit);
                kept += usize::from(is_required);
                expired += usize::from(has_expired);
            }
        }
    }
    if last.is_none() {
        audit.undecided.push("the keys were not read at the end".to_owned());
    }
    audit.require("leases", leases.len());
    audit.require("keys seen alive", kept);
    audit.require("keys expired", expired);
    leases
}

fn is_revoke(op: &Op) -> bool {
    matches!(op.call, Call::Revoke(_))
}

fn leases<'h>(ops: &'h [Op<'h>], skews: &[Range<u64>]) -> BTreeMap<u64, Lease<'h>> {
    let mut uses: BTreeMap<u64, Vec<&Op>> = BTreeMap::new();
    for op in ops {
        if let Call::Renew(lease)
        | Call::Revoke(lease)
        | Call::Acquire { lease, .. }
        | Call::Write(Write { lease: Some(lease), .. }) = op.call
        {
            uses.entry(*lease).or_default().push(op);
        }
    }
    let leases = ops.iter().filter_map(|op| {
        let Call::Grant(ttl_ms) = op.call else { return None };
        let (id, ttl) = (op.reply?.id, ttl_ms.saturating_mul(1_000_000));
        Some((id, Lease::new(op, ttl, uses.remove(&id).unwrap_or_default(), skews)))
    });
    leases.collect()
}

/// Returns the periods in which the median clock may be wrong.
fn skews(faults: &[Fault]) -> Vec<Range<u64>> {
    let mut skews: Vec<Range<u64>> = Vec::new();
    for fault in faults.iter().filter(|fault| fault.kind == WRONG_CLOCKS) {
        match (fault.state, skews.last_mut()) {
            (FaultState::Undone, Some(last)) => last.end = fault.at.saturating_add(CLOCK_MEMORY_NS),
            _ => skews.push(fault.at..NEVER),
        }
    }
    skews
}
