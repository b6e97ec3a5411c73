//! The linearization search for one key.
//!
//! This is the algorithm of Wing and Gong ("Testing and Verifying Concurrent Objects", 1993) with
//! Lowe's memoization ("Testing for Linearizability", 2017). Invocations and completions form a
//! list in time order. An operation is a candidate if its invocation precedes the first completion
//! in the list. If the model accepts it, both of its entries are unlinked and the search restarts
//! at the head. If no candidate is accepted, the search backtracks.
//!
//! The set of linearized operations and the resulting state determine the rest of the search, so a
//! pair that failed is never retried. A search that does not backtrack caches nothing.
//!
//! Writes with known revisions are tried only in revision order, which prunes most of the search.
//!
//! Indeterminate operations have no completion. They are candidates like any other, but the search
//! succeeds once all completed operations are linearized.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use crate::access::{Access, Effect};

use super::state::Model;

/// The result of a search.
pub(super) enum SearchResult {
    /// A linearization exists.
    Exists,
    /// No linearization exists.
    None(LongestPrefix),
    /// The search ran out of time or memory.
    Undecided,
}

/// The longest linearizable prefix found.
pub(super) struct LongestPrefix {
    /// Its operations, as indexes into the input.
    pub(super) order: Vec<usize>,
    /// The candidates to follow it, all of which were rejected.
    pub(super) stuck: Vec<usize>,
}

/// The approximate size limit of the cache.
const MEMORY_BYTES: usize = 1 << 30;

/// The number of steps between budget checks.
const STEPS_PER_CHECK: u64 = 1 << 12;

/// An invocation or completion. The first and last entries of the list are sentinels.
struct Entry {
    operation: usize,
    is_end: bool,
    previous: usize,
    next: usize,
}

/// A doubly linked list. Unlinked entries keep their links and are relinked in reverse order.
struct Entries {
    all: Vec<Entry>,
    /// The index of each operation's completion, or 0 if it has none.
    ends: Vec<usize>,
}

impl Entries {
    fn new(accesses: &[Access]) -> Entries {
        let mut events: Vec<(u64, bool, usize)> = Vec::with_capacity(2 * accesses.len());
        for (operation, access) in accesses.iter().enumerate() {
            events.push((access.begun, false, operation));
            if access.effect != Effect::MayWrite {
                events.push((access.ended, true, operation));
            }
        }
        // On equal timestamps, invocations sort first, so the operations count as concurrent.
        events.sort_unstable();
        let mut entries = Entries { all: Vec::new(), ends: vec![0; accesses.len()] };
        let front = (0, true, usize::MAX);
        for (at, (_, is_end, operation)) in std::iter::once(front).chain(events).enumerate() {
            let (previous, next) = (at.wrapping_sub(1), at + 1);
            entries.all.push(Entry { operation, is_end, previous, next });
            if is_end && at > 0 {
                entries.ends[operation] = at;
            }
        }
        let back = entries.all.len();
        let (previous, next) = (back - 1, back);
        entries.all.push(Entry { operation: usize::MAX, is_end: true, previous, next });
        entries
    }

    fn first(&self) -> usize {
        self.all[0].next
    }

    fn unlink(&mut self, at: usize) {
        let Entry { previous, next, .. } = self.all[at];
        self.all[previous].next = next;
        self.all[next].previous = previous;
    }

    fn relink(&mut self, at: usize) {
        let Entry { previous, next, .. } = self.all[at];
        self.all[previous].next = at;
        self.all[next].previous = at;
    }

    fn take(&mut self, begin: usize) {
        self.unlink(begin);
        match self.ends[self.all[begin].operation] {
            0 => {}
            end => self.unlink(end),
        }
    }

    fn put_back(&mut self, begin: usize) {
        match self.ends[self.all[begin].operation] {
            0 => {}
            end => self.relink(end),
        }
        self.relink(begin);
    }

    /// Returns the operations invoked before the first completion, with the completing one last.
    fn candidates(&self) -> Vec<usize> {
        let mut found = Vec::new();
        let mut at = self.first();
        while !self.all[at].is_end {
            found.push(self.all[at].operation);
            at = self.all[at].next;
        }
        let ending = self.all[at].operation;
        found.retain(|operation| *operation != ending);
        found.push(ending);
        found
    }
}

/// A bit set of the linearized operations.
struct LinearizedSet(Vec<u64>);

/// A compressed bit set: the number of leading all-one words, then the rest without trailing zeros.
type CompactSet = (usize, Box<[u64]>);

impl LinearizedSet {
    fn flip(&mut self, operation: usize) {
        self.0[operation / 64] ^= 1 << (operation % 64);
    }

    fn key(&self) -> CompactSet {
        let ones = self.0.iter().take_while(|word| **word == u64::MAX).count();
        let zeros = self.0[ones..].iter().rev().take_while(|word| **word == 0).count();
        (ones, self.0[ones..self.0.len() - zeros].into())
    }
}

/// A search in progress.
struct Search<'a, 'h> {
    accesses: &'a [Access<'h>],
    /// Each write's rank in revision order, if known.
    ranks: Vec<Option<usize>>,
    /// The number of ranked writes linearized so far.
    placed: usize,
    entries: Entries,
    taken: LinearizedSet,
    /// The invocation entries of the linearized operations, each with the preceding state.
    order: Vec<(usize, Model)>,
    state: Model,
    /// The number of completed operations still to linearize.
    left: usize,
    /// Configurations known to be dead ends.
    failed: HashSet<(CompactSet, Model)>,
    failed_bytes: usize,
}

impl<'a, 'h> Search<'a, 'h> {
    fn new(accesses: &'a [Access<'h>]) -> Self {
        let wrote = |number: &usize| accesses[*number].effect == Effect::Wrote;
        let writes = (0..accesses.len()).filter(wrote);
        let mut writes: Vec<(u64, usize)> =
            writes.filter_map(|number| Some((accesses[number].revision?, number))).collect();
        writes.sort_unstable();
        let mut ranks = vec![None; accesses.len()];
        for (rank, (_, number)) in writes.into_iter().enumerate() {
            ranks[number] = Some(rank);
        }
        Search {
            accesses,
            ranks,
            placed: 0,
            entries: Entries::new(accesses),
            taken: LinearizedSet(vec![0; accesses.len().div_ceil(64)]),
            order: Vec::new(),
            state: Model::ABSENT,
            left: accesses.iter().filter(|access| has_end(access)).count(),
            failed: HashSet::new(),
            failed_bytes: 0,
        }
    }

    /// Linearizes the operation invoked at this entry, unless that is illegal or a known dead end.
    fn take(&mut self, begin: usize) -> bool {
        let operation = self.entries.all[begin].operation;
        let access = &self.accesses[operation];
        let rank = self.ranks[operation];
        if rank.is_some_and(|rank| rank != self.placed) {
            return false;
        }
        let Some(mut after) = self.state.after(access) else { return false };
        self.taken.flip(operation);
        if !self.failed.is_empty() {
            let found = (self.taken.key(), after);
            if self.failed.contains(&found) {
                self.taken.flip(operation);
                return false;
            }
            after = found.1;
        }
        self.entries.take(begin);
        self.left -= usize::from(has_end(access));
        self.placed += usize::from(rank.is_some());
        self.order.push((begin, std::mem::replace(&mut self.state, after)));
        true
    }

    /// Backtracks by one operation and returns its invocation entry.
    fn put_back(&mut self) -> Option<usize> {
        let (begin, before) = self.order.pop()?;
        let failed = (self.taken.key(), std::mem::replace(&mut self.state, before));
        self.failed_bytes += size_of::<(CompactSet, Model)>()
            + size_of_val(&*failed.0.1)
            + size_of_val(failed.1.content.elements());
        self.failed.insert(failed);
        let operation = self.entries.all[begin].operation;
        self.entries.put_back(begin);
        self.taken.flip(operation);
        self.left += usize::from(has_end(&self.accesses[operation]));
        self.placed -= usize::from(self.ranks[operation].is_some());
        Some(begin)
    }

    /// Runs the search, stopping early at a dead end of depth `stop_after`. The error holds the
    /// greatest depth reached, or `None` if the budget ran out.
    fn run(&mut self, stop_after: usize, deadline: Instant) -> Result<(), Option<usize>> {
        let mut most = 0;
        let mut at = self.entries.first();
        for step in 1_u64.. {
            if self.left == 0 {
                return Ok(());
            }
            let is_check_due = step % STEPS_PER_CHECK == 0;
            if is_check_due && (self.failed_bytes > MEMORY_BYTES || Instant::now() > deadline) {
                break;
            }
            if !self.entries.all[at].is_end {
                let taken = self.take(at);
                at = if taken { self.entries.first() } else { self.entries.all[at].next };
                continue;
            }
            most = most.max(self.order.len());
            if most >= stop_after {
                return Err(Some(most));
            }
            let Some(begin) = self.put_back() else { return Err(Some(most)) };
            at = self.entries.all[begin].next;
        }
        Err(None)
    }
}

fn has_end(access: &Access) -> bool {
    access.effect != Effect::MayWrite
}

/// Searches for a linearization of operations sorted by invocation time.
pub(super) fn search(accesses: &[Access], deadline: Instant) -> SearchResult {
    let most = match Search::new(accesses).run(usize::MAX, deadline) {
        Ok(()) => return SearchResult::Exists,
        Err(None) => return SearchResult::Undecided,
        Err(Some(most)) => most,
    };
    // Repeat the search to recover the longest prefix, so that a successful one need not track it.
    let mut again = Search::new(accesses);
    // This takes no longer than the first search, so it needs no real deadline.
    let _ = again.run(most, Instant::now() + Duration::from_secs(3600));
    let order = again.order.iter().map(|(begin, _)| again.entries.all[*begin].operation);
    SearchResult::None(LongestPrefix { order: order.collect(), stuck: again.entries.candidates() })
}
