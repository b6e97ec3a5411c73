//! The memory budget for responses that clients have not yet read.

use std::sync::Arc;

use futures::future::BoxFuture;

use crate::shares::{Share, User};

/// The node-wide memory budget for responses that clients have not yet read.
pub trait ResponseBudget: Send + Sync {
    /// Reserves `bytes`, and returns whether they fit.
    fn try_reserve(&self, bytes: u64) -> bool;

    /// Charges `bytes` to a user. Returns `None` if they exceed its share.
    fn share(&self, _user: User, _bytes: u64) -> Option<Share> {
        Some(Share::default())
    }

    /// Releases a reservation.
    fn release(&self, bytes: u64);

    /// Resolves at the latest when a release after this call leaves room for `bytes`.
    fn released(&self, bytes: u64) -> BoxFuture<'_, ()>;

    /// Counts a response that was rejected or stripped of its values because it did not fit.
    fn record_rejection(&self);
}

/// A reservation in the response budget, released on drop.
pub struct ResponseReservation {
    budget: Arc<dyn ResponseBudget>,
    bytes: u64,
    share: Share,
}

impl ResponseReservation {
    /// Reserves `bytes`, or returns `None` if they do not fit.
    #[must_use]
    pub fn take(budget: &Arc<dyn ResponseBudget>, bytes: u64) -> Option<Self> {
        Self::take_for(budget, None, bytes)
    }

    /// Like [`Self::take`], within a user's share. For reservations that the user can prolong.
    #[must_use]
    pub fn take_for(budget: &Arc<dyn ResponseBudget>, user: User, bytes: u64) -> Option<Self> {
        let share = budget.share(user, bytes)?;
        budget.try_reserve(bytes).then(|| Self { budget: budget.clone(), bytes, share })
    }

    /// Releases `bytes` of the reservation.
    pub fn shrink(&mut self, bytes: u64) {
        self.bytes -= bytes;
        // The share goes first, because the release wakes those that wait for either.
        self.share.shrink(bytes);
        self.budget.release(bytes);
    }
}

impl Drop for ResponseReservation {
    fn drop(&mut self) {
        self.shrink(self.bytes);
    }
}
