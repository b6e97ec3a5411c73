//! The leases that a client keeps alive, and when each is due. This module does no I/O.

mod validity;

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_proto::v1::KeepAliveResponse;
use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;

pub(crate) use self::validity::{Validity, ended_error, unconfirmed_error};
use crate::error::Error;

/// The number of renewals per TTL.
pub(crate) const RENEWALS_PER_TTL: u32 = 3;

/// The longest wait for a response before a renewal is also sent to another node.
const PATIENCE_MAX: Duration = Duration::from_secs(1);

/// The cause of a failure for the ids in `KeepAliveResponse::unavailable`.
pub(crate) const SHARD_UNAVAILABLE: &str = "its shard is slow or unavailable";

/// The keeper of each keyspace that has leases.
#[derive(Debug, Default)]
pub(crate) struct Keepers(Mutex<HashMap<String, Weak<Keeper>>>);

/// A schedule and the task that follows it.
#[derive(Debug)]
struct Keeper {
    schedule: Arc<Schedule>,
    task: AbortOnDropHandle<()>,
}

/// Keeps a lease in the schedule, and the keeper running, until it is dropped.
#[derive(Debug)]
pub(crate) struct Registration {
    pub validity: Arc<Validity>,
    /// The task that checks whether the lease's lock is still held.
    pub lock_check: Mutex<Option<AbortOnDropHandle<()>>>,
    _keeper: Arc<Keeper>,
}

impl Keepers {
    /// Schedules a lease that was renewed at `sent`. Calls `spawn` if the keyspace has no keeper.
    pub fn register(
        &self,
        keyspace: &str,
        validity: Validity,
        sent: Instant,
        spawn: impl FnOnce(Arc<Schedule>) -> AbortOnDropHandle<()>,
    ) -> Arc<Registration> {
        let mut keepers = self.0.lock();
        let running = keepers.get(keyspace).and_then(Weak::upgrade);
        let keeper = running.filter(|keeper| !keeper.task.is_finished()).unwrap_or_else(|| {
            let schedule = Arc::<Schedule>::default();
            let keeper = Arc::new(Keeper { task: spawn(Arc::clone(&schedule)), schedule });
            keepers.retain(|_, other| other.strong_count() > 0);
            keepers.insert(keyspace.to_owned(), Arc::downgrade(&keeper));
            keeper
        });
        let mut entries = keeper.schedule.entries.lock();
        if let Some(known) = entries.get(&validity.id).and_then(|entry| entry.owner.upgrade()) {
            known.validity.confirm(sent);
            if !known.validity.remaining().is_zero() {
                return known;
            }
        }
        let (id, due) = (validity.id, sent + validity.ttl / RENEWALS_PER_TTL);
        let validity = Arc::new(validity);
        let owner = Registration {
            validity: Arc::clone(&validity),
            lock_check: Mutex::default(),
            _keeper: Arc::clone(&keeper),
        };
        let owner = Arc::new(owner);
        entries.insert(id, Entry { validity, owner: Arc::downgrade(&owner), due, round: None });
        keeper.schedule.changed.notify_one();
        owner
    }

    /// Returns the validity of a lease, if this client keeps it alive.
    pub fn validity(&self, keyspace: &str, id: u64) -> Option<Arc<Validity>> {
        Some(Arc::clone(&self.registration(keyspace, id)?.validity))
    }

    /// Stops all renewals, and reports each lease as lost.
    pub fn abandon(&self, cause: &Error) {
        let keepers: Vec<_> = self.0.lock().values().filter_map(Weak::upgrade).collect();
        for keeper in keepers {
            let entries = keeper.schedule.entries.lock();
            entries.values().for_each(|entry| entry.validity.end_with(cause.clone()));
        }
    }

    pub fn registration(&self, keyspace: &str, id: u64) -> Option<Arc<Registration>> {
        let keeper = self.0.lock().get(keyspace)?.upgrade()?;
        keeper.schedule.entries.lock().get(&id)?.owner.upgrade()
    }
}

/// The renewal times of one keyspace's leases.
#[derive(Debug, Default)]
pub(crate) struct Schedule {
    entries: Mutex<HashMap<u64, Entry>>,
    /// Signals that a lease may be due earlier than before.
    pub changed: Notify,
}

#[derive(Debug)]
struct Entry {
    validity: Arc<Validity>,
    owner: Weak<Registration>,
    due: Instant,
    /// The round in which an unconfirmed renewal was sent.
    round: Option<u64>,
}

impl Entry {
    fn is_active(&self) -> bool {
        self.owner.strong_count() > 0 && self.validity.needs_renewal()
    }

    fn patience(&self) -> Duration {
        (self.validity.ttl / 6).min(PATIENCE_MAX)
    }

    /// Returns how early a renewal may be sent in order to share a request.
    fn slack(&self) -> Duration {
        if self.round.is_some() { Duration::ZERO } else { self.validity.ttl / 12 }
    }
}

impl Schedule {
    pub fn next_due(&self) -> Option<Instant> {
        let mut entries = self.entries.lock();
        entries.retain(|_, entry| entry.owner.strong_count() > 0);
        entries.values().filter(|entry| entry.is_active()).map(|entry| entry.due).min()
    }

    /// Returns the TTLs and ids of the leases to renew now, and schedules their retries.
    ///
    /// First attempts and retries are returned separately, and must not share a request: once one
    /// shard has answered, a node waits only briefly for slower ones.
    ///
    /// A *round* is the period in which one node is used. This advances `round` if that node has
    /// left a renewal unconfirmed.
    pub fn take_due(&self, now: Instant, round: &mut u64) -> [Vec<(Duration, u64)>; 2] {
        let mut entries = self.entries.lock();
        let due = entries.values_mut().filter(|it| it.due <= now + it.slack() && it.is_active());
        let due: Vec<_> = due.collect();
        *round += u64::from(due.iter().any(|entry| entry.round == Some(*round)));
        let (mut fresh, mut retries) = (Vec::new(), Vec::new());
        for entry in due {
            let group = if entry.round.is_some() { &mut retries } else { &mut fresh };
            group.push((entry.validity.ttl, entry.validity.id));
            (entry.due, entry.round) = (now + entry.patience(), Some(*round));
        }
        [fresh, retries]
    }

    pub fn record_response(&self, sent: Instant, response: &KeepAliveResponse) {
        self.update(response.renewed.iter().map(|lease| &lease.id), |entry| {
            entry.validity.confirm(sent);
            (entry.due, entry.round) = (sent + entry.validity.ttl / RENEWALS_PER_TTL, None);
        });
        self.update(&response.ended, |entry| entry.validity.end());
        self.record_failure(&response.unavailable, SHARD_UNAVAILABLE);
    }

    /// Brings forward the retries of these leases, unless another node has renewed them.
    pub fn record_failure(&self, ids: &[u64], message: &str) {
        let now = Instant::now();
        self.update(ids, |entry| {
            if entry.round.is_some() {
                entry.validity.record_failure(message);
                entry.due = entry.due.min(now + entry.patience() / 4);
            }
        });
    }

    fn update<'a>(&self, ids: impl IntoIterator<Item = &'a u64>, change: impl Fn(&mut Entry)) {
        let mut entries = self.entries.lock();
        for id in ids {
            if let Some(entry) = entries.get_mut(id) {
                change(entry);
            }
        }
        self.changed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(3);

    fn register(keepers: &Keepers, id: u64, sent: Instant) -> (Arc<Registration>, Arc<Schedule>) {
        let spawn =
            |_: Arc<Schedule>| AbortOnDropHandle::new(tokio::spawn(std::future::pending::<()>()));
        let lease = keepers.register("", Validity::new(id, TTL, sent), sent, spawn);
        let keeper = keepers.0.lock()[""].upgrade().unwrap();
        (lease, Arc::clone(&keeper.schedule))
    }

    #[tokio::test]
    async fn retries_are_separate_from_first_attempts() {
        let (keepers, now, mut round) = (Keepers::default(), Instant::now(), 0);
        let (_slow, schedule) = register(&keepers, 1, now);
        assert_eq!(schedule.take_due(now + TTL / 3, &mut round), [vec![(TTL, 1)], vec![]]);
        let _fresh = register(&keepers, 2, now);
        assert_eq!(schedule.take_due(now + TTL, &mut round), [vec![(TTL, 2)], vec![(TTL, 1)]]);
    }

    #[tokio::test]
    async fn the_lost_lease_of_a_lock_is_not_renewed() {
        let (keepers, sent) = (Keepers::default(), Instant::now() - TTL);
        let (_other, schedule) = register(&keepers, 1, sent);
        let validity = Validity::new(2, TTL, sent).for_lock(true);
        let _lost = keepers.register("", validity, sent, |_| unreachable!("a keeper runs"));
        assert_eq!(schedule.take_due(Instant::now(), &mut 0), [vec![(TTL, 1)], vec![]]);
    }

    #[tokio::test]
    async fn a_lost_lease_is_renewed_until_it_ends() {
        let (keepers, now) = (Keepers::default(), Instant::now());
        let (lease, schedule) = register(&keepers, 1, now - TTL);
        assert!(lease.validity.remaining().is_zero() && schedule.next_due().is_some());
        schedule.record_response(now, &KeepAliveResponse { ended: vec![1], ..Default::default() });
        assert_eq!(schedule.next_due(), None);
    }
}
