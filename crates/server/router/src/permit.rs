//! Accounts for the admitted requests of one class, by user.
//!
//! A request is *active*, or *parked* while it waits for something other than the node's capacity.
//! Each state has its own limits. One user may use all of a limit, since most nodes serve one
//! application. The other users then still have a quarter as much.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use quorate_raft::{QuotaUsage, limit_for};

use crate::shares::User;

/// The maximum number of parked requests. Further ones stay active while they wait.
pub(crate) const PARKED_MAX: usize = 4_096;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    pub count: usize,
    pub bytes: QuotaUsage,
}

/// The requests in one state.
#[derive(Debug, Default)]
pub(crate) struct Pool {
    pub total: Usage,
    by_user: BTreeMap<User, Usage>,
}

impl Pool {
    fn has_place(&self, user: User, limit: usize) -> bool {
        self.total.count < limit
            || self
                .heaviest_other(user, |it| it.count as u64)
                .is_some_and(|it| self.total.count - it.count < limit / 4)
    }

    fn has_bytes(&self, user: User, bytes: u64, limit: u64) -> bool {
        let QuotaUsage { all, large } = self.total.bytes;
        self.total.bytes.has_room(bytes, limit)
            || self.heaviest_other(user, |it| it.bytes.all).is_some_and(|it| {
                let rest = QuotaUsage { all: all - it.bytes.all, large: large - it.bytes.large };
                rest.has_room(bytes, limit / 4)
            })
    }

    /// The usage of the heaviest user, unless that is `user`.
    fn heaviest_other(&self, user: User, weight: fn(&Usage) -> u64) -> Option<&Usage> {
        let (heaviest, usage) = self.by_user.iter().max_by_key(|(_, usage)| weight(usage))?;
        (*heaviest != user).then_some(usage)
    }

    fn add(&mut self, user: User, bytes: u64) {
        for usage in [&mut self.total, self.by_user.entry(user).or_default()] {
            *usage = Usage { count: usage.count + 1, bytes: usage.bytes.with(bytes) };
        }
    }

    fn remove(&mut self, user: User, bytes: u64) {
        let own = self.by_user.entry(user).or_default();
        for usage in [&mut self.total, &mut *own] {
            *usage = Usage { count: usage.count - 1, bytes: usage.bytes.without(bytes) };
        }
        if own.count == 0 {
            self.by_user.remove(&user);
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Pools {
    pub active: Pool,
    pub parked: Pool,
    /// The limit on the request bytes of each pool.
    pub bytes_max: u64,
}

/// The limit that a request has met.
pub(crate) enum Full {
    Places(usize),
    Bytes(u64),
}

/// The permit of one request in flight, released on drop.
#[derive(Debug)]
pub struct AdmissionPermit(Arc<Admitted>);

#[derive(Debug)]
struct Admitted {
    pools: Arc<Mutex<Pools>>,
    user: User,
    bytes: u64,
    /// The number of its [`Parked`] guards. Locked before `pools`.
    waits: Mutex<usize>,
}

impl AdmissionPermit {
    /// Also returns the number of active requests.
    pub(crate) fn take(
        pools: &Arc<Mutex<Pools>>,
        user: User,
        bytes: u64,
        limit: usize,
    ) -> Result<(Self, usize), Full> {
        let limit = limit_for(bytes, limit as u64) as usize;
        let count = {
            let Pools { active, bytes_max, .. } = &mut *pools.lock();
            if !active.has_place(user, limit) {
                return Err(Full::Places(limit));
            }
            if !active.has_bytes(user, bytes, *bytes_max) {
                return Err(Full::Bytes(*bytes_max));
            }
            active.add(user, bytes);
            active.total.count
        };
        let admitted = Admitted { pools: pools.clone(), user, bytes, waits: Mutex::new(0) };
        Ok((Self(Arc::new(admitted)), count))
    }

    pub(crate) fn handle(&self) -> PermitHandle {
        PermitHandle(Arc::downgrade(&self.0))
    }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        let Pools { active, parked, .. } = &mut *self.pools.lock();
        let pool = if *self.waits.get_mut() == 0 { active } else { parked };
        pool.remove(self.user, self.bytes);
    }
}

/// Refers to a permit without keeping it.
#[derive(Clone, Debug, Default)]
pub struct PermitHandle(Weak<Admitted>);

impl PermitHandle {
    pub(crate) fn park(self) -> Option<Parked> {
        if let Some(admitted) = self.0.upgrade() {
            let (user, bytes, mut waits) = (admitted.user, admitted.bytes, admitted.waits.lock());
            if *waits == 0 {
                let Pools { active, parked, bytes_max } = &mut *admitted.pools.lock();
                if !(parked.has_place(user, PARKED_MAX)
                    && parked.has_bytes(user, bytes, *bytes_max))
                {
                    return None;
                }
                active.remove(user, bytes);
                parked.add(user, bytes);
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
            pools.parked.remove(admitted.user, admitted.bytes);
            pools.active.add(admitted.user, admitted.bytes);
        }
    }
}
