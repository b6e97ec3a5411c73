//! Accounts for the admitted requests of one class, by user, keyspace and key.
//!
//! A request is *active*, *queued* until it may become so, or *parked* while it waits for something
//! other than the node's capacity. Each state has its own limits. One user may use all of a limit,
//! since most nodes serve one application. A quarter as much then remains for each of these:
//!
//! - the other users;
//! - that user's other keyspaces;
//! - the other keys, if one key takes the limit;
//! - forwarded requests. Otherwise two nodes could be full of writes that wait for each other.

mod large_limit;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_raft::{QuotaUsage, SMALL_BYTES, limit_for};
use tokio::sync::oneshot;
use tokio::time::Instant;

use self::large_limit::{BACKLOG_BYTES, LargeLimit};
use crate::budget::User;

/// The maximum number of parked requests. Further ones stay active while they wait.
pub(crate) const PARKED_MAX: usize = 4_096;
/// The maximum number of queued requests from clients, and of those from other nodes. It is small,
/// so that overload is rejected at once.
pub(crate) const QUEUED_MAX: usize = 512;
/// The maximum number of queues, which bounds the work of choosing the next request.
const QUEUES_MAX: usize = 64;

/// The properties of a request that decide which reserves it may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Flow {
    pub user: User,
    /// A hash of the keyspace's name.
    pub keyspace: u64,
    /// A hash of the keyspace's name and the request's first key.
    pub key: u64,
    pub is_forwarded: bool,
    /// Whether [`LargeLimit`] exempts it.
    pub is_exempt: bool,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    pub count: usize,
    pub bytes: QuotaUsage,
}

impl Usage {
    fn add(&mut self, bytes: u64) {
        *self = Self { count: self.count + 1, bytes: self.bytes.with(bytes) };
    }

    fn remove(&mut self, bytes: u64) {
        *self = Self { count: self.count - 1, bytes: self.bytes.without(bytes) };
    }

    fn except(self, part: Self) -> Self {
        let (all, large) = (self.bytes.all - part.bytes.all, self.bytes.large - part.bytes.large);
        Self { count: self.count - part.count, bytes: QuotaUsage { all, large } }
    }
}

/// The requests in one state.
#[derive(Debug, Default)]
pub(crate) struct Pool {
    pub total: Usage,
    forwarded: Usage,
    by_user: BTreeMap<User, Usage>,
    by_keyspace: BTreeMap<(User, u64), Usage>,
    by_key: BTreeMap<u64, Usage>,
    /// The key with the most requests when one was last added. There are too many keys to search.
    hottest: u64,
    /// The number of requests that have left since the limiter last reset this.
    pub released: usize,
}

impl Pool {
    /// The number of requests for the key that has the most.
    pub(crate) fn of_hottest_key(&self) -> usize {
        self.by_key.get(&self.hottest).map_or(0, |it| it.count)
    }

    /// The bytes of the large requests that came from clients.
    fn large_from_clients(&self) -> u64 {
        self.total.except(self.forwarded).bytes.large
    }

    fn check(&self, flow: Flow, bytes: u64, places: usize, bytes_max: u64) -> Result<(), Full> {
        let has_place = self.total.count < places
            || self.reserves(flow, |it| it.count as u64).any(|it| it.count < places / 4);
        if !has_place {
            return Err(Full::Places(places));
        }
        let has_reserve = |it: Usage| it.bytes.has_room(bytes, bytes_max / 4);
        let has_bytes = self.total.bytes.has_room(bytes, bytes_max)
            || self.reserves(flow, |it| it.bytes.all).any(has_reserve);
        if has_bytes { Ok(()) } else { Err(Full::Bytes(bytes_max)) }
    }

    /// The usage of each reserve that is open to `flow`.
    fn reserves(&self, flow: Flow, weight: fn(&Usage) -> u64) -> impl Iterator<Item = Usage> {
        let heaviest = self.by_user.iter().max_by_key(|(_, usage)| weight(usage));
        let others = heaviest.and_then(|(&user, &of_user)| {
            if user != flow.user {
                return Some(self.total.except(of_user));
            }
            let keyspaces = self.by_keyspace.range((user, 0)..=(user, u64::MAX));
            let (&(_, keyspace), &usage) = keyspaces.max_by_key(|(_, usage)| weight(usage))?;
            (keyspace != flow.keyspace).then(|| of_user.except(usage))
        });
        let hot = self.by_key.get(&self.hottest).filter(|_| flow.key != self.hottest);
        let other_keys = hot.map(|usage| self.total.except(*usage));
        others.into_iter().chain(other_keys).chain(flow.is_forwarded.then_some(self.forwarded))
    }

    fn add(&mut self, flow: Flow, bytes: u64) {
        self.total.add(bytes);
        self.by_user.entry(flow.user).or_default().add(bytes);
        self.by_keyspace.entry((flow.user, flow.keyspace)).or_default().add(bytes);
        let most = self.of_hottest_key();
        let of_key = self.by_key.entry(flow.key).or_default();
        of_key.add(bytes);
        if of_key.count > most {
            self.hottest = flow.key;
        }
        if flow.is_forwarded {
            self.forwarded.add(bytes);
        }
    }

    fn remove(&mut self, flow: Flow, bytes: u64) {
        self.total.remove(bytes);
        self.released = self.released.saturating_add(1);
        remove_from(&mut self.by_user, flow.user, bytes);
        remove_from(&mut self.by_keyspace, (flow.user, flow.keyspace), bytes);
        remove_from(&mut self.by_key, flow.key, bytes);
        if flow.is_forwarded {
            self.forwarded.remove(bytes);
        }
    }
}

fn remove_from<K: Ord>(usages: &mut BTreeMap<K, Usage>, key: K, bytes: u64) {
    let Entry::Occupied(mut usage) = usages.entry(key) else { unreachable!("it was added") };
    usage.get_mut().remove(bytes);
    if usage.get().count == 0 {
        usage.remove();
    }
}

/// Requests share a FIFO queue if they differ only in their keys, and are all large or all small.
type QueueKey = (Flow, bool);

fn queue_key(flow: Flow, bytes: u64) -> QueueKey {
    (Flow { key: 0, ..flow }, bytes > SMALL_BYTES)
}

#[derive(Debug)]
struct Waiter {
    ticket: u64,
    flow: Flow,
    bytes: u64,
    since: Instant,
    activated: oneshot::Sender<()>,
}

#[derive(Debug, Default)]
pub(crate) struct Pools {
    pub active: Pool,
    pub parked: Pool,
    pub queued: Pool,
    /// None of them is empty.
    queues: BTreeMap<QueueKey, VecDeque<Waiter>>,
    last_ticket: u64,
    /// The limit on active requests when the last one arrived.
    places: usize,
    /// The limit on the bytes of active requests, and on those of parked ones.
    bytes_max: u64,
    /// The limit on the bytes of queued requests; 0 if they never queue.
    queued_bytes_max: u64,
    large_limit: LargeLimit,
}

impl Pools {
    pub(crate) fn new(bytes_max: u64, queued_bytes_max: u64) -> Self {
        Self { bytes_max, queued_bytes_max, ..Self::default() }
    }

    fn check_active(&self, flow: Flow, bytes: u64) -> Result<(), Full> {
        let places = limit_for(bytes, self.places as u64) as usize;
        self.active.check(flow, bytes, places, self.bytes_max)?;
        if !self.is_large_write(flow, bytes) || flow.is_exempt {
            return Ok(());
        }
        let own = self.active.by_keyspace.get(&(flow.user, flow.keyspace));
        // Each user and keyspace may have one, so that none waits behind the flood of another.
        let has_room = self.active.large_from_clients() < self.large_limit.bytes_max()
            || own.is_none_or(|it| it.bytes.large == 0);
        if has_room { Ok(()) } else { Err(Full::Late) }
    }

    /// Whether [`LargeLimit`] applies. A forwarded write has passed that of its first node.
    fn is_large_write(&self, flow: Flow, bytes: u64) -> bool {
        bytes > SMALL_BYTES && !flow.is_forwarded && self.queued_bytes_max > 0
    }

    fn has_no_large_writes(&self) -> bool {
        self.active.large_from_clients() == 0 && self.queued.large_from_clients() == 0
    }

    fn has_large_backlog(&self) -> bool {
        self.queued.total.bytes.large > 0 || self.active.large_from_clients() > BACKLOG_BYTES
    }

    /// Queues a request, unless the queue is full or its wait has become longer than `patience`.
    fn enqueue(
        &mut self,
        flow: Flow,
        bytes: u64,
        patience: Duration,
    ) -> Option<(u64, oneshot::Receiver<()>)> {
        let (key, since) = (queue_key(flow, bytes), Instant::now());
        let own = self.queued.by_keyspace.get(&(flow.user, flow.keyspace));
        let ahead = own.map_or(0, |it| it.bytes.large);
        let is_limited = self.is_large_write(flow, bytes) && !flow.is_exempt;
        if is_limited && self.large_limit.refuses(ahead, patience) {
            return None;
        }
        let is_open = match self.queues.get(&key).and_then(VecDeque::front) {
            Some(first) => since - first.since < patience,
            None => self.queued_bytes_max > 0 && self.queues.len() < QUEUES_MAX,
        };
        // Forwarded requests have places of their own. Rejecting one wastes the work of two nodes.
        let Pool { total, forwarded, .. } = &self.queued;
        let apart = if flow.is_forwarded { total.count - forwarded.count } else { forwarded.count };
        let places = limit_for(bytes, QUEUED_MAX as u64) as usize + apart;
        if !is_open || self.queued.check(flow, bytes, places, self.queued_bytes_max).is_err() {
            return None;
        }
        self.queued.add(flow, bytes);
        self.last_ticket += 1;
        let (ticket, (activated, receiver)) = (self.last_ticket, oneshot::channel());
        self.queues.entry(key).or_default().push_back(Waiter {
            ticket,
            flow,
            bytes,
            since,
            activated,
        });
        Some((ticket, receiver))
    }

    /// Removes a request from its queue, if it is still there.
    fn dequeue(&mut self, key: QueueKey, ticket: u64) -> Option<Waiter> {
        let queue = self.queues.get_mut(&key)?;
        let at = queue.binary_search_by_key(&ticket, |it| it.ticket).ok()?;
        let waiter = queue.remove(at)?;
        if queue.is_empty() {
            self.queues.remove(&key);
        }
        self.queued.remove(waiter.flow, waiter.bytes);
        Some(waiter)
    }

    /// Activates the queued requests that fit, oldest first.
    fn activate_queued(&mut self) {
        loop {
            let heads = self.queues.iter().filter_map(|(key, queue)| Some((*key, queue.front()?)));
            let fitting = heads.filter(|(_, it)| self.check_active(it.flow, it.bytes).is_ok());
            let Some((ticket, key)) = fitting.map(|(key, it)| (it.ticket, key)).min() else {
                return;
            };
            let Some(Waiter { flow, bytes, activated, .. }) = self.dequeue(key, ticket) else {
                return;
            };
            self.active.add(flow, bytes);
            // A request that has just given up releases its place when its permit is dropped.
            let _ = activated.send(());
        }
    }
}

/// The limit that a request has met.
pub(crate) enum Full {
    Places(usize),
    Bytes(u64),
    /// That of [`LargeLimit`].
    Late,
}

/// The permit of one request in flight, released on drop.
#[derive(Debug)]
pub struct AdmissionPermit {
    admitted: Arc<Admitted>,
    /// Resolves when a queued request becomes active.
    pub(crate) activated: Option<oneshot::Receiver<()>>,
}

#[derive(Debug)]
struct Admitted {
    pools: Arc<Mutex<Pools>>,
    flow: Flow,
    bytes: u64,
    /// Set if the request was queued at first.
    ticket: Option<u64>,
    /// When a large write arrived, and how long it could wait.
    large: Option<(Instant, Duration)>,
    has_failed: AtomicBool,
    /// Whether it became active at once, although all places were taken.
    uses_reserve: bool,
    /// The number of its [`Parked`] guards. Locked before `pools`.
    waits: Mutex<usize>,
}

impl AdmissionPermit {
    /// Makes a request active, or queues it if it can wait for `patience`. Also returns the number
    /// of active requests.
    pub(crate) fn take(
        pools: &Arc<Mutex<Pools>>,
        mut flow: Flow,
        bytes: u64,
        places: usize,
        patience: impl Fn() -> Duration,
    ) -> Result<(Self, usize), Full> {
        let mut locked = pools.lock();
        let large = locked.is_large_write(flow, bytes).then(|| {
            let (now, patience) = (Instant::now(), patience());
            locked.large_limit.advance(now);
            if locked.has_no_large_writes() {
                locked.large_limit.record_idle(now);
            }
            flow.is_exempt = locked.large_limit.exempts(patience);
            (now, patience)
        });
        if std::mem::replace(&mut locked.places, places) < places || large.is_some() {
            locked.activate_queued();
        }
        // Whatever fits is activated at once, so a request that fits overtakes none of its queue.
        let (ticket, activated) = match locked.check_active(flow, bytes) {
            Ok(()) => {
                locked.active.add(flow, bytes);
                (None, None)
            }
            Err(full) => Some(locked.enqueue(flow, bytes, patience()).ok_or(full)?).unzip(),
        };
        let count = locked.active.total.count;
        drop(locked);
        let (pools, waits) = (pools.clone(), Mutex::new(0));
        let admitted = Admitted {
            pools,
            flow,
            bytes,
            ticket,
            large,
            has_failed: AtomicBool::new(false),
            uses_reserve: ticket.is_none() && count > places,
            waits,
        };
        Ok((Self { admitted: Arc::new(admitted), activated }, count))
    }

    /// If the request was queued, returns a future that resolves when it becomes active.
    pub fn activation(&mut self) -> Option<impl Future<Output = ()> + use<>> {
        // The sender stays in the queue until it is used, or the permit is dropped.
        self.activated.take().map(|activated| async { _ = activated.await })
    }

    /// Returns a handle, unless the request has yet to wait for its [`Self::activation`].
    #[must_use]
    pub fn handle(&self) -> Option<PermitHandle> {
        self.activated.is_none().then(|| PermitHandle(Arc::downgrade(&self.admitted)))
    }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        let (flow, bytes, pools) = (self.flow, self.bytes, &mut *self.pools.lock());
        let waiter = self.ticket.and_then(|ticket| pools.dequeue(queue_key(flow, bytes), ticket));
        if let Some((since, patience)) = self.large {
            let has_completed = waiter.is_none() && !*self.has_failed.get_mut();
            pools.large_limit.record(if has_completed { bytes } else { 0 }, since, patience);
            if pools.has_large_backlog() {
                pools.large_limit.record_backlog(since, patience);
            }
        }
        if waiter.is_some() {
            return;
        }
        let pool = if *self.waits.get_mut() == 0 { &mut pools.active } else { &mut pools.parked };
        pool.remove(flow, bytes);
        pools.activate_queued();
    }
}

/// Refers to the permit of a request that is not queued, without keeping it.
#[derive(Clone, Debug, Default)]
pub struct PermitHandle(Weak<Admitted>);

impl PermitHandle {
    /// Notes that the request has failed, and so says nothing about the node's capacity.
    pub fn mark_failed(&self) {
        if let Some(admitted) = self.0.upgrade() {
            admitted.has_failed.store(true, Ordering::Relaxed);
        }
    }

    /// Whether the request was admitted ahead of a flood, with a place from a reserve.
    #[must_use]
    pub fn uses_reserve(&self) -> bool {
        self.0.upgrade().is_some_and(|admitted| admitted.uses_reserve)
    }

    /// Moves the request to the parked ones. Returns `None` if there are too many.
    #[must_use]
    pub fn park(self) -> Option<Parked> {
        if let Some(admitted) = self.0.upgrade() {
            let (flow, bytes, mut waits) = (admitted.flow, admitted.bytes, admitted.waits.lock());
            if *waits == 0 {
                let pools = &mut *admitted.pools.lock();
                pools.parked.check(flow, bytes, PARKED_MAX, pools.bytes_max).ok()?;
                pools.active.remove(flow, bytes);
                pools.parked.add(flow, bytes);
                pools.activate_queued();
            }
            *waits += 1;
        }
        Some(Parked(self.0))
    }
}

/// Keeps a request parked. When its last guard is dropped, it is active again whatever the limits.
#[derive(Debug)]
pub struct Parked(Weak<Admitted>);

impl Drop for Parked {
    fn drop(&mut self) {
        let Some(admitted) = self.0.upgrade() else { return };
        let mut waits = admitted.waits.lock();
        *waits -= 1;
        if *waits == 0 {
            let mut pools = admitted.pools.lock();
            pools.parked.remove(admitted.flow, admitted.bytes);
            pools.active.add(admitted.flow, admitted.bytes);
        }
    }
}
