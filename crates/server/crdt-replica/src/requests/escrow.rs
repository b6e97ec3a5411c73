//! Acquires the rights that a subtraction from a bounded counter lacks.
//!
//! BELOW_BOUND is a statement about the whole counter, so it needs an exact read. Any other
//! shortage is NO_RIGHTS.

use std::time::Duration;

use bytes::Bytes;
use quorate_crdt::{Cell, Command};
use quorate_proto::v1::crdt_change::Action;
use quorate_proto::v1::{Failure, Reason, UpdateRequest};
use quorate_raft::NodeId;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::local::Local;
use super::target::node_names;
use crate::peers;

/// The delay that each attempt adds at most, so that writers stop taking rights from each other.
const BACKOFF_STEP: Duration = Duration::from_millis(5);

/// The amount that an update subtracts.
pub(super) fn subtracted(request: &UpdateRequest) -> u64 {
    match request.changes.first().and_then(|change| change.action.as_ref()) {
        Some(Action::Increment(amount @ ..0)) => amount.unsigned_abs(),
        _ => 0,
    }
}

/// The rights of the writers that this node can reach, and those that it can claim.
pub(super) fn obtainable(local: &Local<'_>, counter: &Cell) -> i128 {
    let (target, ledger) = (local.target, local.writer.replica.ledger());
    let reachable = ledger.writers.iter().filter(|(_, writer)| target.can_reach(writer.node));
    let held = counter.rights_of(reachable.map(|(id, _)| *id));
    let claimable = if target.reaches_majority() { ledger.claimable(counter, false) } else { 0 };
    held.saturating_add_unsigned(claimable)
}

/// The attempts of one subtraction.
pub(super) struct Subtraction<'a> {
    local: &'a Local<'a>,
    key: &'a Bytes,
    amount: i128,
    attempts: u32,
}

impl<'a> Subtraction<'a> {
    pub fn new(local: &'a Local<'a>, key: &'a Bytes, amount: u64) -> Self {
        Self { local, key, amount: amount.into(), attempts: 0 }
    }

    /// Tries to get `missing` more rights. On success, the subtraction is worth another attempt.
    pub async fn acquire(&mut self, missing: u64) -> Result<(), Failure> {
        let (local, _parked) = (self.local, self.local.park());
        let resume = Instant::now() + (BACKOFF_STEP * self.attempts).mul_f64(rand::random());
        if resume >= local.target.deadline() {
            return Err(self.no_rights("the other writers did not transfer enough in time"));
        }
        sleep_until(resume).await;
        self.attempts += 1;

        let mut counter = local.counter(self.key).await?;
        if obtainable(local, &counter) < self.amount {
            counter = self.confirm_shortage().await?;
        }
        let is_claimable = local.writer.replica.ledger().claimable(&counter, false) > 0;
        if is_claimable && local.target.reaches_majority() {
            let claim = Command::Claim { key: self.key.clone(), to: local.writer.id, lost: false };
            if let Ok(Ok(_)) = timeout_at(local.target.halfway(), local.commit(&claim)).await {
                return Ok(());
            }
        }
        self.request_transfer(&counter, missing).await;
        Ok(())
    }

    /// Catches up with the other writers. Returns the counter if they have enough rights after all.
    async fn confirm_shortage(&self) -> Result<Cell, Failure> {
        let (local, target) = (self.local, self.local.target);
        let (reachable, unreachable): (Vec<u64>, Vec<u64>) =
            local.writer_nodes().into_iter().partition(|node| target.can_reach(*node));
        let inexact = if unreachable.is_empty() {
            local.consult_all(target.halfway()).await.err().map(|failure| failure.message)
        } else {
            // A failure only leaves the view as it is.
            let _ = local.consult(reachable.len(), target.halfway()).await;
            Some(format!("this node cannot reach {}", node_names(unreachable)))
        };
        let counter = local.counter(self.key).await?;
        let (value, amount) = (counter.value(), self.amount);
        match inexact {
            _ if obtainable(local, &counter) >= amount => Ok(counter),
            Some(cause) => Err(self.no_rights(&cause)),
            None if value < amount => {
                let message = format!(
                    "the bounded counter is {value}, so subtracting {amount} would take it below 0"
                );
                Err(target.failure(Reason::BelowBound, message))
            }
            None => Err(self.no_rights("a lost writer holds the rest; see `kvctl reclaim`")),
        }
    }

    /// Asks the reachable writers, the richest first and slow ones last, until a transfer arrives.
    async fn request_transfer(&self, counter: &Cell, missing: u64) {
        let Local { target, writer, .. } = self.local;
        let mut donors: Vec<(i128, u64)> = (writer.replica.ledger().writers.iter())
            .filter(|(id, donor)| **id != writer.id && target.can_reach(donor.node))
            .map(|(id, donor)| (counter.rights(*id), donor.node))
            .filter(|(rights, _)| *rights > 0)
            .collect();
        let is_fast = |node| !target.node_ctx().members.is_slow(NodeId(node));
        donors.sort_by_cached_key(|&(rights, node)| (is_fast(node), rights, node));
        while let Some((_, node)) = donors.pop() {
            let transfer = async {
                let key = self.key.clone();
                let dot = peers::request_rights(target.ctx, writer, node, key, missing).await;
                let dot = dot.ok().flatten()?;
                writer.wait_until(|replica| replica.contains(&[dot])).await;
                Some(())
            };
            if let Ok(Some(())) = timeout_at(target.halfway(), transfer).await {
                return;
            }
        }
    }

    fn no_rights(&self, cause: &str) -> Failure {
        let message = format!("too few escrow rights to subtract {}: {cause}", self.amount);
        self.local.target.failure(Reason::NoRights, message)
    }
}
