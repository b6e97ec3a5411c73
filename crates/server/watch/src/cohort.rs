//! Merges and encodes a change once for all watches that see the same events.
//!
//! Such watches form a *cohort*, which has a log of *steps*. A step is a run of encoded events and
//! the positions after it. A watch *follows* the log if it has sent exactly the events before some
//! step. It then copies the steps and moves its cursors. At the end of the log, it merges whatever
//! is new, and appends that as the next step.
//!
//! The log is only a cache. Every watch keeps its own cursors and subscriptions, so it waits for no
//! other, and merges for itself whenever the log does not have its next events.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use quorate_proto::span::KeyRange;
use quorate_proto::v1::{WatchEvent, WatchResponse};
use quorate_raft::GroupId;
use quorate_state_machine::LogTime;

use crate::batch::{Batch, Summary};
use crate::merge::{Cursor, Merge};
use crate::page::Position;
use crate::ring::{Charge, RingBudget};

/// How far a log may trail a watch before that watch starts it anew. Its followers are then stalled
/// or reading the past, and must not keep the others from sharing.
const STALE_AFTER_MS: u64 = 1_000;

/// All that determines the events of a watch, apart from its position.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct CohortKey {
    /// In the order of the cursors.
    pub shards: Vec<GroupId>,
    pub keys: KeyRange,
    pub previous: bool,
    pub ordered: bool,
    pub until: u64,
}

/// The cohorts of a node.
pub(crate) struct Cohorts {
    logs: Mutex<HashMap<CohortKey, Weak<Mutex<Log>>>>,
    pub budget: Arc<RingBudget>,
}

impl Cohorts {
    pub fn new(budget: Arc<RingBudget>) -> Self {
        Self { logs: Mutex::default(), budget }
    }

    pub fn join(&self, key: CohortKey) -> Member {
        let (mut logs, previous) = (self.logs.lock(), key.previous);
        let known = logs.entry(key).or_default();
        let log = known
            .upgrade()
            .unwrap_or_else(|| Arc::new(Mutex::new(Log::new(Charge::new(self.budget.clone())))));
        *known = Arc::downgrade(&log);
        Member { log, next: None, previous }
    }

    /// Frees the steps from before the previous sweep.
    pub fn sweep(&self) {
        self.logs.lock().retain(|_, log| log.strong_count() > 0);
        let logs: Vec<_> = self.logs.lock().values().filter_map(Weak::upgrade).collect();
        logs.iter().for_each(|log| log.lock().sweep());
    }
}

struct Step {
    encoded: Bytes,
    summary: Summary,
    /// The cursors that it moves, and where to.
    moves: Vec<(usize, Position)>,
}

impl Step {
    fn bytes(&self) -> usize {
        let moves = self.moves.iter().map(|it| size_of_val(it) + it.1.key.len());
        size_of::<Self>() + self.encoded.len() + moves.sum::<usize>()
    }
}

struct Log {
    steps: VecDeque<Step>,
    /// The number of the first step.
    first: u64,
    /// Each cursor's position after the last step; `None` until a watch has started the log.
    end: Option<Vec<Position>>,
    /// The time of the newest event before `end`, as far as it is known.
    newest: u64,
    /// The number of the next step at the previous sweep.
    swept: u64,
    charge: Charge,
}

impl Log {
    fn new(charge: Charge) -> Self {
        Self { steps: VecDeque::new(), first: 0, end: None, newest: 0, swept: 0, charge }
    }

    /// The number of the next step.
    fn next(&self) -> u64 {
        self.first + self.steps.len() as u64
    }

    /// Starts anew at the positions of a watch, if it has one for each shard. Returns that watch's
    /// next step.
    fn restart(&mut self, merge: &Merge, newest: u64) -> Option<u64> {
        self.end = Some(merge.boundary()?);
        self.trim(self.next());
        // Skipping a number detaches all followers.
        self.first += 1;
        self.newest = newest;
        Some(self.first)
    }

    /// Copies steps from number `next` on while they fit. Returns the number of the step after
    /// them, or `None` if the log no longer has the first.
    fn copy(
        &self,
        next: u64,
        merge: &mut Merge,
        batch: &mut Batch,
        size_max: usize,
    ) -> Option<u64> {
        let start = next.checked_sub(self.first)? as usize;
        let mut count = 0;
        for step in self.steps.range(start..) {
            if batch.summary.count > 0 && batch.summary.size + step.summary.size > size_max {
                break;
            }
            batch.add_shared(step.encoded.clone(), step.summary);
            count += 1;
        }
        // Backwards, so that each cursor moves once.
        for step in self.steps.range(start..start + count).rev() {
            step.moves.iter().for_each(|(i, position)| merge.skip_to(*i, position));
        }
        Some(next + count as u64)
    }

    /// Appends the events that a follower has taken at the end of the log.
    fn append(&mut self, events: Vec<WatchEvent>, cursors: &[Cursor], batch: &mut Batch) {
        let mut moves = Vec::new();
        for (i, (end, cursor)) in self.end.iter_mut().flatten().zip(cursors).enumerate() {
            if cursor.sent > *end {
                end.clone_from(&cursor.sent);
                moves.extend((!events.is_empty()).then(|| (i, end.clone())));
            }
        }
        if events.is_empty() {
            return;
        }
        let summary = Summary::of(&events);
        let encoded = Bytes::from(WatchResponse { events, ..Default::default() }.encode_to_vec());
        batch.add_shared(encoded.clone(), summary);
        moves.shrink_to_fit();
        let step = Step { encoded, summary, moves };
        self.newest = self.newest.max(summary.newest);
        self.charge.add(step.bytes());
        self.steps.push_back(step);
        while self.charge.is_excessive() {
            self.trim(self.first + 1);
        }
    }

    /// Frees the steps before number `first`.
    fn trim(&mut self, first: u64) {
        while self.first < first
            && let Some(step) = self.steps.pop_front()
        {
            self.first += 1;
            self.charge.remove(step.bytes());
        }
    }

    fn sweep(&mut self) {
        self.trim(self.swept);
        self.swept = self.next();
        self.steps.shrink_to(2 * self.steps.len());
    }
}

/// One watch's use of its cohort. All calls must pass the same merge.
pub(crate) struct Member {
    log: Arc<Mutex<Log>>,
    /// The number of its next step, while it follows the log.
    next: Option<u64>,
    previous: bool,
}

impl Member {
    /// Adds the steps that the watch has not sent, up to about `size_max`. Calling this before the
    /// feeds are read saves reading those events.
    pub fn follow(&mut self, merge: &mut Merge, batch: &mut Batch, size_max: usize) {
        self.next = self.next.and_then(|next| self.log.lock().copy(next, merge, batch, size_max));
    }

    /// Completes the batch with the next events, from the log or from the cursors.
    pub fn take(&mut self, merge: &mut Merge, batch: &mut Batch, size_max: usize) {
        let previous = self.previous;
        let take_events = |merge: &mut Merge, batch: &Batch, before: Option<&[Position]>| {
            let mut events = merge.take_events(batch.summary.size, before);
            if !previous {
                events.iter_mut().for_each(|event| event.previous = None);
            }
            events
        };
        if Arc::strong_count(&self.log) == 1 {
            self.next = None;
            return batch.end_with(take_events(merge, batch, None));
        }
        let mut log = self.log.lock();
        self.next = match log.end {
            Some(_) => self.next.and_then(|next| log.copy(next, merge, batch, size_max)),
            None => log.restart(merge, 0),
        };
        if self.next.is_none() {
            let Some(end) = log.end.as_deref().filter(|end| merge.can_stop_at(end)) else {
                // Followers need not wait for this.
                drop(log);
                batch.end_with(take_events(merge, batch, None));
                let (mut log, newest) = (self.log.lock(), batch.summary.newest);
                if LogTime(newest).millis() > LogTime(log.newest).millis() + STALE_AFTER_MS {
                    self.next = log.restart(merge, newest);
                }
                return;
            };
            let events = take_events(merge, batch, Some(end));
            self.next = merge.has_reached(end).then(|| log.next());
            if !events.is_empty() {
                return batch.end_with(events);
            }
        }
        if self.next == Some(log.next()) {
            let events = take_events(merge, batch, None);
            log.append(events, merge.cursors(), batch);
            self.next = Some(log.next());
        }
    }
}
