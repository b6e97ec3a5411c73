//! The most recent pages of a shard, within the node's memory budget.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use crate::page::{Page, Position};

/// The memory of all rings. Half is divided evenly, and any ring may borrow the other half.
pub(crate) struct RingBudget {
    limit: usize,
    used: AtomicUsize,
    rings: AtomicUsize,
}

impl RingBudget {
    pub fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self { limit, used: 0.into(), rings: 0.into() })
    }

    pub fn used(&self) -> usize {
        self.used.load(Relaxed)
    }

    fn allows(&self, ring_bytes: usize) -> bool {
        let (used, half) = (self.used(), self.limit / 2);
        used <= half || (used <= self.limit && ring_bytes <= half / self.rings.load(Relaxed))
    }
}

/// The part of a budget that one ring uses, released on drop.
pub(crate) struct Charge {
    bytes: usize,
    budget: Arc<RingBudget>,
}

impl Charge {
    pub fn new(budget: Arc<RingBudget>) -> Self {
        budget.rings.fetch_add(1, Relaxed);
        Self { bytes: 0, budget }
    }

    pub fn add(&mut self, bytes: usize) {
        self.bytes += bytes;
        self.budget.used.fetch_add(bytes, Relaxed);
    }

    pub fn remove(&mut self, bytes: usize) {
        self.bytes -= bytes;
        self.budget.used.fetch_sub(bytes, Relaxed);
    }

    /// Whether the ring must free something.
    pub fn is_excessive(&self) -> bool {
        self.bytes > 0 && !self.budget.allows(self.bytes)
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.remove(self.bytes);
        self.budget.rings.fetch_sub(1, Relaxed);
    }
}

/// All changes of a shard in `tail..head`.
pub(crate) struct Ring {
    pub tail: Position,
    pub head: Position,
    /// The pages that have events, and their sizes.
    pages: VecDeque<(Arc<Page>, usize)>,
    charge: Charge,
}

impl Ring {
    pub fn new(head: Position, budget: Arc<RingBudget>) -> Self {
        Self { tail: head.clone(), head, pages: VecDeque::new(), charge: Charge::new(budget) }
    }

    /// Appends the page that starts at `head`.
    pub fn push(&mut self, mut page: Page) {
        self.head = page.next.clone();
        if !page.events.is_empty() {
            page.events.shrink_to_fit();
            let bytes = size_of::<Page>() + page.size();
            self.charge.add(bytes);
            self.pages.push_back((Arc::new(page), bytes));
        }
        while self.charge.is_excessive() {
            self.pop();
        }
    }

    /// Frees the pages before `position`.
    pub fn trim(&mut self, position: &Position) {
        while self.pages.front().is_some_and(|(page, _)| page.next <= *position) {
            self.pop();
        }
        self.pages.shrink_to(2 * self.pages.len());
    }

    fn pop(&mut self) {
        let Some((page, bytes)) = self.pages.pop_front() else { return };
        self.tail = page.next.clone();
        self.charge.remove(bytes);
    }

    /// Returns pages of about `bytes_max` that cover `from`, and the position after them.
    pub fn pages(&self, from: &Position, bytes_max: usize) -> (Vec<Arc<Page>>, Position) {
        let first = self.pages.partition_point(|(page, _)| page.next <= *from);
        let (mut pages, mut bytes) = (Vec::new(), 0);
        for (page, size) in self.pages.range(first..) {
            pages.push(page.clone());
            bytes += size;
            if bytes >= bytes_max {
                return (pages, page.next.clone());
            }
        }
        (pages, from.max(&self.head).clone())
    }
}
