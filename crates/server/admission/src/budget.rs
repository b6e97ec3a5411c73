//! A fixed number of places or bytes.
//!
//! - An item above [`SMALL_BYTES`](quorate_raft::SMALL_BYTES) may use only three quarters of a
//!   budget, so large items cannot starve small ones.
//! - A user may hold three quarters of what the other users leave, and always one item. Requests
//!   without a user have no such share: those of the node itself, and all while authentication is
//!   off.
//! - The waiters of one user are served in order, and users alternate. A waiter that does not fit
//!   delays no other, because they may hold what it waits for.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use quorate_raft::limit_for;
use quorate_state_machine::command::PrincipalTag;
use quorate_storage::ReadInterest;
use tokio::sync::oneshot;

/// The principal of a request, if it has one.
pub type User = Option<PrincipalTag>;

/// A limit on places or bytes. Its clones share it.
#[derive(Clone, Debug)]
pub struct Budget(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    usage: Usage,
    /// The user that is served next is first. No queue is empty.
    queues: VecDeque<Queue>,
    last_ticket: u64,
}

#[derive(Debug, Default)]
struct Usage {
    limit: u64,
    /// What users may hold beyond `limit`.
    extra: u64,
    total: u64,
    of_users: u64,
    by_user: BTreeMap<PrincipalTag, u64>,
    gauge: Option<Gauge>,
}

#[derive(Debug)]
struct Queue {
    user: User,
    waiters: VecDeque<Waiter>,
    /// No waiter asks for less, so most releases need not look at them.
    smallest: u64,
}

#[derive(Debug)]
struct Waiter {
    ticket: u64,
    amount: u64,
    granted: oneshot::Sender<()>,
}

impl Budget {
    /// Creates a budget of `limit` places or bytes.
    #[must_use]
    pub fn new(limit: u64) -> Self {
        let usage = Usage { limit, ..Usage::default() };
        Self(Arc::new(Mutex::new(State { usage, queues: VecDeque::new(), last_ticket: 0 })))
    }

    /// Creates a budget in which one user's share is all of `limit`, as a setting promises. The
    /// quarter for other users comes on top.
    #[must_use]
    pub fn with_share(limit: u64) -> Self {
        let budget = Self::new(limit);
        budget.0.lock().usage.extra = limit.div_ceil(3);
        budget
    }

    /// Adds whatever is taken from now on to `gauge`.
    #[must_use]
    pub fn with_gauge(self, gauge: Gauge) -> Self {
        self.0.lock().usage.gauge = Some(gauge);
        self
    }

    /// Returns the limit.
    #[must_use]
    pub fn limit(&self) -> u64 {
        self.0.lock().usage.limit
    }

    /// Returns the amount that is taken.
    #[must_use]
    pub fn used(&self) -> u64 {
        self.0.lock().usage.total
    }

    /// Returns a permit that holds nothing yet.
    #[must_use]
    pub fn permit(&self, user: User) -> Permit {
        Permit { budget: self.clone(), user, amount: 0, ticket: None }
    }

    /// Takes `amount`, or returns `None` if it does not fit now.
    #[must_use]
    pub fn try_take(&self, user: User, amount: u64) -> Option<Permit> {
        let mut permit = self.permit(user);
        permit.try_grow(amount, amount).then_some(permit)
    }

    /// Waits until `amount` fits, and takes it.
    pub async fn take(&self, user: User, amount: u64) -> Permit {
        let mut permit = self.permit(user);
        if let Some(granted) = permit.take_or_enqueue(amount) {
            // The sender stays in the queue until it is used, or the permit is dropped.
            let _ = granted.await;
            permit.ticket = None;
        }
        permit
    }
}

impl Usage {
    /// Returns whether `amount` fits, as a part of an item of `size`.
    fn fits(&self, user: User, amount: u64, size: u64) -> bool {
        let limit = self.limit.saturating_add(user.map_or(0, |_| self.extra));
        let within_share = |own: &u64| {
            let left = limit.saturating_sub(self.of_users - own);
            own + amount <= left - left.div_ceil(4)
        };
        self.total.checked_add(amount).is_some_and(|total| total <= limit_for(size, limit))
            && user.and_then(|user| self.by_user.get(&user)).is_none_or(within_share)
    }

    fn add(&mut self, user: User, amount: u64) {
        self.total += amount;
        if let Some(user) = user.filter(|_| amount > 0) {
            self.of_users += amount;
            *self.by_user.entry(user).or_default() += amount;
        }
        if let Some(gauge) = &self.gauge {
            gauge.inc_by(amount.cast_signed());
        }
    }

    fn remove(&mut self, user: User, amount: u64) {
        self.total -= amount;
        if let Some(user) = user
            && let Some(own) = self.by_user.get_mut(&user)
        {
            self.of_users -= amount;
            *own -= amount;
            if *own == 0 {
                self.by_user.remove(&user);
            }
        }
        if let Some(gauge) = &self.gauge {
            gauge.dec_by(amount.cast_signed());
        }
    }
}

impl State {
    fn release(&mut self, user: User, amount: u64) {
        self.usage.remove(user, amount);
        self.serve_last(user);
        while let Some((user, ticket)) = self.next_waiter()
            && let Some(waiter) = self.dequeue(user, ticket)
        {
            self.usage.add(user, waiter.amount);
            self.serve_last(user);
            // A waiter that has just given up releases the amount when its permit is dropped.
            let _ = waiter.granted.send(());
        }
    }

    fn next_waiter(&self) -> Option<(User, u64)> {
        self.queues.iter().find_map(|Queue { user, waiters, smallest }| {
            let fits = |amount| self.usage.fits(*user, amount, amount);
            let waiter = fits(*smallest).then(|| waiters.iter().find(|it| fits(it.amount)))??;
            Some((*user, waiter.ticket))
        })
    }

    fn queue_of(&self, user: User) -> Option<usize> {
        self.queues.iter().position(|queue| queue.user == user)
    }

    fn serve_last(&mut self, user: User) {
        let queue = self.queue_of(user).and_then(|at| self.queues.remove(at));
        self.queues.extend(queue);
    }

    /// Removes a waiter, unless it has been served.
    fn dequeue(&mut self, user: User, ticket: u64) -> Option<Waiter> {
        let at = self.queue_of(user)?;
        let waiters = &mut self.queues[at].waiters;
        let waiter = waiters.remove(waiters.binary_search_by_key(&ticket, |it| it.ticket).ok()?);
        if waiters.is_empty() {
            self.queues.remove(at);
        }
        waiter
    }
}

/// A part of a [`Budget`], released on drop.
#[derive(Debug)]
pub struct Permit {
    budget: Budget,
    user: User,
    amount: u64,
    /// Set while the permit waits for `amount`.
    ticket: Option<u64>,
}

impl Permit {
    /// Returns the user that holds the permit.
    #[must_use]
    pub fn user(&self) -> User {
        self.user
    }

    /// Returns the amount that the permit holds.
    #[must_use]
    pub fn amount(&self) -> u64 {
        self.amount
    }

    /// Adds `amount` for an item whose whole size is `size`. Returns whether that fits.
    pub fn try_grow(&mut self, amount: u64, size: u64) -> bool {
        let usage = &mut self.budget.0.lock().usage;
        let fits = usage.fits(self.user, amount, size);
        if fits {
            usage.add(self.user, amount);
            self.amount += amount;
        }
        fits
    }

    /// Adds `amount`, even beyond the limit.
    pub fn force_grow(&mut self, amount: u64) {
        self.budget.0.lock().usage.add(self.user, amount);
        self.amount += amount;
    }

    /// Releases `amount`, which the permit must hold.
    pub fn shrink(&mut self, amount: u64) {
        if amount > 0 {
            self.amount -= amount;
            self.budget.0.lock().release(self.user, amount);
        }
    }

    /// Runs `read` on a blocking thread. Dropping the future interrupts its pinned reads. Returns
    /// `None` if the runtime shuts down first.
    pub async fn run<T: Send + 'static>(
        self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let interest = ReadInterest::default();
        let read = interest.bind(move || {
            // A call to the disk can outlive the request, so the thread owns the permit.
            let _permit = self;
            read()
        });
        tokio::task::spawn_blocking(read).await.ok()
    }

    /// Takes `amount`, or else returns a receiver that resolves once the permit has it.
    fn take_or_enqueue(&mut self, amount: u64) -> Option<oneshot::Receiver<()>> {
        let (user, state) = (self.user, &mut *self.budget.0.lock());
        self.amount = amount;
        // Waiters are served as soon as they fit, so this overtakes none that could be.
        if state.usage.fits(user, amount, amount) {
            state.usage.add(user, amount);
            return None;
        }
        let at = state.queue_of(user).unwrap_or_else(|| {
            state.queues.push_back(Queue { user, waiters: VecDeque::new(), smallest: amount });
            state.queues.len() - 1
        });
        state.last_ticket += 1;
        let (queue, ticket) = (&mut state.queues[at], state.last_ticket);
        let (granted, receiver) = oneshot::channel();
        queue.smallest = queue.smallest.min(amount);
        queue.waiters.push_back(Waiter { ticket, amount, granted });
        self.ticket = Some(ticket);
        Some(receiver)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let waiter = self.ticket.and_then(|ticket| self.budget.0.lock().dequeue(self.user, ticket));
        if waiter.is_none() {
            self.shrink(self.amount);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::iter::from_fn;

    use futures::FutureExt;
    use futures::future::BoxFuture;

    use super::*;

    const ADA: User = Some([1; 16]);
    const BOB: User = Some([2; 16]);

    fn fill(budget: &Budget, user: User, amount: u64) -> Vec<Permit> {
        from_fn(|| budget.try_take(user, amount)).collect()
    }

    fn waiting(budget: &Budget, user: User, amount: u64) -> BoxFuture<'_, Permit> {
        let mut waiter = budget.take(user, amount).boxed();
        assert!((&mut waiter).now_or_never().is_none());
        waiter
    }

    #[test]
    fn each_user_leaves_a_quarter_of_what_it_finds() {
        let gauge = Gauge::default();
        let budget = Budget::new(64).with_gauge(gauge.clone());
        let held = [ADA, BOB, Some([3; 16]), Some([4; 16]), None].map(|it| fill(&budget, it, 1));
        assert_eq!((held.each_ref().map(Vec::len), gauge.get()), ([48, 12, 3, 1, 0], 64));
        drop(held);
        assert!(budget.0.lock().usage.by_user.is_empty() && gauge.get() == 0);
        assert_eq!([None, BOB].map(|user| fill(&budget, user, 1).len()), [64, 48]);
    }

    #[test]
    fn a_share_can_be_the_whole_limit() {
        for limit in 1..20 {
            let budget = Budget::with_share(limit);
            assert_eq!(fill(&budget, None, 1).len() as u64, limit);
            let held = fill(&budget, ADA, 1);
            assert!(held.len() as u64 == limit && budget.try_take(BOB, 1).is_some());
        }
    }

    #[test]
    fn large_items_leave_a_quarter_to_small_ones() {
        let budget = Budget::new(16 << 20);
        let held = [1 << 20, 1 << 10].map(|bytes| fill(&budget, None, bytes));
        assert_eq!(held.each_ref().map(Vec::len), [12, 4 << 10]);
    }

    #[test]
    fn users_alternate_and_each_keeps_its_order() {
        let budget = Budget::new(1);
        let held = budget.try_take(ADA, 1);
        let [mut ada, last, bob] = [ADA, ADA, BOB].map(|user| waiting(&budget, user, 1));
        drop(held);
        assert!((&mut ada).now_or_never().is_none());
        for waiter in [bob, ada, last] {
            assert!(waiter.now_or_never().is_some());
        }
    }

    #[test]
    fn a_waiter_that_does_not_fit_delays_no_other() {
        let budget = Budget::new(1_000);
        let mut held = budget.try_take(None, 1_000).unwrap();
        let [large, mut small] = [900, 100].map(|bytes| waiting(&budget, None, bytes));
        held.shrink(99);
        assert!((&mut small).now_or_never().is_none());
        held.shrink(1);
        assert!(small.now_or_never().is_some());
        drop(held);
        assert!(large.now_or_never().is_some());
    }

    #[test]
    fn a_waiter_that_gives_up_keeps_nothing() {
        let budget = Budget::new(1);
        let held = budget.try_take(None, 1);
        let [queued, served, last] = [(); 3].map(|()| waiting(&budget, None, 1));
        drop((queued, held, served));
        assert!(last.now_or_never().is_some());
        assert_eq!(budget.used(), 0);
    }
}
