//! The requests on a node that wait for intents, and the Prepares that are not applied yet.
//!
//! The queues provide fairness and avoid rejected log entries. Safety does not depend on them,
//! because apply checks every conflict again. Each entry belongs to a request in progress, which
//! bounds their length.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_proto::raft::v1::{LockSet, PrepareConflict, TxnAttempt};
use quorate_raft::GroupId;
use quorate_state_machine::Conflict;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::locks::contended_key;
use crate::turns::Turns;

/// What waits for an intent. Younger Prepares give way to all kinds but `Read`, which ignores later
/// intents and so cannot starve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitKind {
    /// A Get, MultiGet or Scan.
    Read,
    /// A plain write.
    Write,
    /// A Prepare, or a transaction on one shard.
    Transaction,
    /// The deletion of expired keys.
    Expiry,
}

impl WaitKind {
    /// Returns the name that `Txn.ListTransactions` reports.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write | Self::Expiry => "write",
            Self::Transaction => "transaction",
        }
    }
}

/// A waiting request.
#[derive(Clone, Debug)]
pub struct Waiter {
    /// What waits.
    pub kind: WaitKind,
    /// The keys and ranges that it needs.
    pub locks: Arc<LockSet>,
    /// How long it has waited.
    pub waited: Duration,
}

/// The wait queues of all shards on a node.
#[derive(Debug, Default)]
pub struct WaitQueues {
    entries: Mutex<Entries>,
    entered: Notify,
    pub(crate) turns: Turns,
}

/// A shard, and a number that grows in order of entry.
type Position = (GroupId, u64);

#[derive(Debug, Default)]
struct Entries {
    by_position: BTreeMap<Position, Entry>,
    last_number: u64,
}

impl Entries {
    fn of(&self, shard: GroupId) -> impl Iterator<Item = (&Position, &Entry)> {
        self.by_position.range((shard, 0)..=(shard, u64::MAX))
    }

    fn prepares(&self, shard: GroupId) -> impl Iterator<Item = &QueuedPrepare> {
        self.of(shard).filter_map(|(_, entry)| entry.prepare.as_ref())
    }
}

#[derive(Debug)]
struct Entry {
    kind: WaitKind,
    locks: Arc<LockSet>,
    since: Instant,
    prepare: Option<QueuedPrepare>,
}

impl Entry {
    fn is_proposed(&self) -> bool {
        self.prepare.as_ref().is_some_and(|prepare| prepare.state == PrepareState::Proposed)
    }

    fn priority(&self, now: Instant, now_us: u64) -> Priority<'_> {
        match &self.prepare {
            Some(prepare) => priority(&prepare.attempt),
            None => (now_us.saturating_sub((now - self.since).as_micros() as u64), &[]),
        }
    }
}

#[derive(Debug)]
struct QueuedPrepare {
    attempt: TxnAttempt,
    state: PrepareState,
    wake: Arc<Notify>,
}

#[derive(Debug, PartialEq, Eq)]
enum PrepareState {
    New,
    BehindEntry(Position),
    BehindHolder(Bytes),
    /// It is on its way through the log, or has reserved its keys for a later entry.
    Proposed,
}

/// The lower priority belongs to the older request.
type Priority<'a> = (u64, &'a [u8]);

fn priority(attempt: &TxnAttempt) -> Priority<'_> {
    (attempt.arrived_us, &attempt.first_id)
}

impl WaitQueues {
    /// Registers a request that an intent blocks. Keep the ticket until the request is served.
    #[must_use]
    pub fn enter(self: &Arc<Self>, shard: GroupId, kind: WaitKind, locks: LockSet) -> WaitTicket {
        let entry = Entry { kind, locks: Arc::new(locks), since: Instant::now(), prepare: None };
        let ticket = self.insert(shard, entry);
        self.entered.notify_waiters();
        ticket
    }

    /// Returns the requests that wait in a shard, longest wait first.
    #[must_use]
    pub fn waiters(&self, shard: GroupId) -> Vec<Waiter> {
        let queued = |(locks, waited)| Waiter { kind: WaitKind::Transaction, locks, waited };
        let mut waiters: Vec<_> = self.turns.queued(shard).into_iter().map(queued).collect();
        let (entries, now) = (self.entries.lock(), Instant::now());
        let waiting = entries.of(shard).filter(|(_, entry)| !entry.is_proposed());
        waiters.extend(waiting.map(|(_, entry)| Waiter {
            kind: entry.kind,
            locks: entry.locks.clone(),
            waited: now - entry.since,
        }));
        drop(entries);
        waiters.sort_by_key(|waiter| Reverse(waiter.waited));
        waiters
    }

    /// Returns the attempts that a shard coordinates and has yet to log, with the keys that they
    /// keep from other transactions.
    #[must_use]
    pub fn reservations(&self, shard: GroupId) -> Vec<(TxnAttempt, Arc<LockSet>)> {
        let entries = self.entries.lock();
        let proposed = entries.of(shard).filter(|(_, entry)| entry.is_proposed());
        let attempts =
            proposed.filter_map(|(_, entry)| Some((&entry.prepare.as_ref()?.attempt, entry)));
        attempts
            .filter(|(attempt, _)| attempt.coordinator_shard == shard.0)
            .map(|(attempt, entry)| (attempt.clone(), entry.locks.clone()))
            .collect()
    }

    pub(crate) fn enter_prepare(
        self: &Arc<Self>,
        shard: GroupId,
        attempt: &TxnAttempt,
        locks: &Arc<LockSet>,
    ) -> PrepareTicket {
        let wake = Arc::new(Notify::new());
        let prepare = QueuedPrepare {
            attempt: attempt.clone(),
            state: PrepareState::New,
            wake: wake.clone(),
        };
        let entry = Entry {
            kind: WaitKind::Transaction,
            locks: locks.clone(),
            since: Instant::now(),
            prepare: Some(prepare),
        };
        PrepareTicket { ticket: self.insert(shard, entry), wake }
    }

    fn insert(self: &Arc<Self>, shard: GroupId, entry: Entry) -> WaitTicket {
        let mut entries = self.entries.lock();
        entries.last_number += 1;
        let position = (shard, entries.last_number);
        entries.by_position.insert(position, entry);
        WaitTicket { queues: self.clone(), position }
    }

    /// Waits until a request other than a Prepare waits in the shard.
    pub(crate) async fn until_plain_waiter(&self, shard: GroupId) {
        loop {
            let entered = self.entered.notified();
            if self.entries.lock().of(shard).any(|(_, entry)| entry.prepare.is_none()) {
                return;
            }
            entered.await;
        }
    }

    /// Returns whether a Prepare of the attempt is on its way through the log.
    pub(crate) fn is_proposed(&self, shard: GroupId, id: &Bytes) -> bool {
        let entries = self.entries.lock();
        entries.prepares(shard).any(|it| it.state == PrepareState::Proposed && it.attempt.id == id)
    }

    /// Wakes the Prepares that belong to a finished attempt or wait for it.
    pub(crate) fn wake_for(&self, shard: GroupId, id: &Bytes) {
        let entries = self.entries.lock();
        let is_its = |at| {
            let entry: Option<&Entry> = entries.by_position.get(at);
            entry.and_then(|it| it.prepare.as_ref()).is_some_and(|it| it.attempt.id == id)
        };
        for prepare in entries.prepares(shard) {
            let waits_for_it = match &prepare.state {
                PrepareState::BehindHolder(holder) => holder == id,
                PrepareState::BehindEntry(at) => is_its(at),
                PrepareState::New | PrepareState::Proposed => false,
            };
            if waits_for_it || prepare.attempt.id == id {
                prepare.wake.notify_one();
            }
        }
    }
}

/// A place in a wait queue, which is given up on drop.
#[derive(Debug)]
pub struct WaitTicket {
    queues: Arc<WaitQueues>,
    position: Position,
}

impl Drop for WaitTicket {
    fn drop(&mut self) {
        let mut entries = self.queues.entries.lock();
        entries.by_position.remove(&self.position);
        for prepare in entries.prepares(self.position.0) {
            if prepare.state == PrepareState::BehindEntry(self.position) {
                prepare.wake.notify_one();
            }
        }
    }
}

/// The place of a Prepare.
pub(crate) struct PrepareTicket {
    ticket: WaitTicket,
    wake: Arc<Notify>,
}

/// Why a Prepare cannot be proposed yet.
pub(crate) struct Blocked {
    pub conflict: PrepareConflict,
    /// Whether any request in its way is older.
    pub by_older: bool,
}

impl PrepareTicket {
    /// Marks the Prepare as proposed, unless it conflicts with a holder of intents, a proposed
    /// Prepare or an older waiter. Attempts for which `is_released` holds do not count.
    ///
    /// Both functions run under the queue's lock, so that a Prepare that is being applied is seen
    /// either as proposed or as a holder.
    pub fn take_turn(
        &self,
        attempt: &TxnAttempt,
        now_us: u64,
        holders: impl FnOnce() -> Vec<Conflict>,
        is_released: impl Fn(&Bytes) -> bool,
    ) -> Result<(), Blocked> {
        let WaitTicket { queues, position } = &self.ticket;
        let mut entries = queues.entries.lock();
        let (own, now) = (priority(attempt), Instant::now());
        let locks = &entries.by_position[position].locks;
        let holders = holders();

        let mut blockers = Vec::new();
        for Conflict { key, holder } in &holders {
            let id = &holder.attempt.id;
            if !is_released(id) {
                let state = PrepareState::BehindHolder(id.clone());
                blockers.push((priority(&holder.attempt), key, Some(id), state));
            }
        }
        for (at, entry) in entries.of(position.0) {
            let id = entry.prepare.as_ref().map(|prepare| &prepare.attempt.id);
            let priority = entry.priority(now, now_us);
            let precedes = entry.is_proposed() || (entry.kind != WaitKind::Read && priority < own);
            if precedes
                && let Some(key) = contended_key(locks, &entry.locks)
                && !id.is_some_and(|id| *id == attempt.id || is_released(id))
            {
                let holder = id.filter(|_| entry.is_proposed());
                blockers.push((priority, key, holder, PrepareState::BehindEntry(*at)));
            }
        }

        // Waiting for the next older request forms a chain, in which a release wakes one Prepare.
        let nearest =
            blockers.into_iter().max_by_key(|(priority, ..)| (*priority < own, *priority));
        let (state, turn) = match nearest {
            None => (PrepareState::Proposed, Ok(())),
            Some((priority, key, holder, state)) => {
                let holder = holder.cloned().unwrap_or_default();
                let conflict = PrepareConflict { key: key.clone(), holder };
                (state, Err(Blocked { conflict, by_older: priority < own }))
            }
        };
        if let Some(Entry { prepare: Some(prepare), .. }) = entries.by_position.get_mut(position) {
            prepare.state = state;
        }
        turn
    }

    /// Waits until the blocker has left, or the Prepare's own attempt has finished.
    pub async fn woken(&self) {
        self.wake.notified().await;
    }
}
