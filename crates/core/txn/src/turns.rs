//! Lets the conflicting transactions that a node coordinates take turns, and sheds their excess.
//!
//! Attempts that compete for keys abort each other, and each abort costs log entries and time under
//! intents. The more of them compete, the fewer commit. A transaction therefore waits here, holding
//! nothing, while an older conflicting one runs. It ignores younger ones, so it cannot starve.
//! Safety does not depend on any of this.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_proto::raft::v1::LockSet;
use quorate_raft::GroupId;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::locks::contended_key;

/// A queue up to this length is limited only by deadlines. It is one connection's default
/// concurrency, so that a closed loop over it is not refused.
const SHORT_QUEUE: usize = 256;

/// The longest expected wait in a longer queue, which bounds the time to recover from overload.
const LONG_QUEUE_WAIT: Duration = Duration::from_secs(1);

/// How long a short queue refuses transactions in advance, after one has waited in vain. Estimates
/// are rough, so without that evidence they would refuse some that have enough time.
const OVERLOAD_MEMORY: Duration = Duration::from_secs(5);

/// The turns from which the pace of a queue is estimated, so that one slow commit refuses nothing.
const PACE_SAMPLES: u32 = 4;

/// The keys that a transaction needs.
#[derive(Debug)]
pub(crate) struct Demand {
    /// The shard that coordinates it.
    pub shard: GroupId,
    pub keyspace: u32,
    pub locks: Arc<LockSet>,
}

impl Demand {
    fn conflicts_with(&self, other: &Self) -> bool {
        self.keyspace == other.keyspace && contended_key(&self.locks, &other.locks).is_some()
    }
}

/// The transactions that a node coordinates. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct Turns(Arc<Mutex<State>>);

/// Transactions are numbered in order of arrival.
#[derive(Debug, Default)]
struct State {
    running: BTreeMap<u64, Running>,
    queued: BTreeMap<u64, Queued>,
    last_number: u64,
    /// When a transaction last left the queue without its turn.
    last_given_up: Option<Instant>,
}

#[derive(Debug)]
struct Running {
    demand: Demand,
    /// The queued transactions that wait for this one.
    followers: BTreeSet<u64>,
}

#[derive(Debug)]
struct Queued {
    demand: Demand,
    since: Instant,
    /// The running transaction that it waits for.
    blocker: u64,
    /// How many it has waited for.
    blockers: u32,
    start: oneshot::Sender<()>,
}

/// Why a transaction was not queued.
#[derive(Debug)]
pub(crate) struct QueueTooLong {
    pub ahead: usize,
    pub expected: Duration,
    pub allowed: Duration,
}

impl Turns {
    /// Starts or queues a transaction, unless it would have to wait longer than `allowed`.
    pub fn enter(&self, demand: Demand, allowed: Duration) -> Result<Turn, QueueTooLong> {
        let mut state = self.0.lock();
        state.last_number += 1;
        let number = state.last_number;
        let Some(blocker) = state.blocker(&demand, number) else {
            state.run(number, demand);
            return Ok(Turn { turns: self.clone(), number, started: None });
        };
        state.check_wait(&demand, allowed)?;
        let ((start, started), since) = (oneshot::channel(), Instant::now());
        state.queue(number, Queued { demand, since, blocker, blockers: 1, start });
        Ok(Turn { turns: self.clone(), number, started: Some(started) })
    }

    /// Returns the locks and the waits so far of the transactions that are queued for a shard.
    pub fn queued(&self, shard: GroupId) -> Vec<(Arc<LockSet>, Duration)> {
        let state = self.0.lock();
        let queued = state.queued.values().filter(|it| it.demand.shard == shard);
        queued.map(|it| (it.demand.locks.clone(), it.since.elapsed())).collect()
    }
}

impl State {
    /// Returns the oldest conflicting transaction that runs and has a number below `below`.
    fn blocker(&self, demand: &Demand, below: u64) -> Option<u64> {
        let mut running = self.running.range(..below);
        running.find(|(_, it)| it.demand.conflicts_with(demand)).map(|(number, _)| *number)
    }

    /// Estimates the wait from the pace at which the first in the queue has advanced.
    fn check_wait(&self, demand: &Demand, allowed: Duration) -> Result<(), QueueTooLong> {
        let is_short = self.queued.len() < SHORT_QUEUE;
        if is_short && self.last_given_up.is_none_or(|at| at.elapsed() > OVERLOAD_MEMORY) {
            return Ok(());
        }
        let allowed = if is_short { allowed } else { allowed.min(LONG_QUEUE_WAIT) };
        let mut rivals = self.queued.values().filter(|it| it.demand.conflicts_with(demand));
        let shows_pace =
            |it: &&Queued| it.blockers >= PACE_SAMPLES || it.since.elapsed() > allowed / 2;
        let Some(first) = rivals.next().filter(shows_pace) else { return Ok(()) };
        let ahead = 1 + rivals.count();
        let expected = first.since.elapsed() * ahead as u32 / first.blockers;
        if expected > allowed { Err(QueueTooLong { ahead, expected, allowed }) } else { Ok(()) }
    }

    fn run(&mut self, number: u64, demand: Demand) {
        self.running.insert(number, Running { demand, followers: BTreeSet::new() });
    }

    fn queue(&mut self, number: u64, queued: Queued) {
        if let Some(blocker) = self.running.get_mut(&queued.blocker) {
            blocker.followers.insert(number);
        }
        self.queued.insert(number, queued);
    }

    /// Starts those of `followers` that nothing blocks any more, oldest first.
    fn advance(&mut self, followers: BTreeSet<u64>) {
        for number in followers {
            let Some(mut queued) = self.queued.remove(&number) else { continue };
            let Some(blocker) = self.blocker(&queued.demand, number) else {
                self.run(number, queued.demand);
                // One that has just given up ends its turn when that is dropped.
                let _ = queued.start.send(());
                continue;
            };
            if blocker != queued.blocker {
                queued.blocker = blocker;
                queued.blockers += 1;
            }
            self.queue(number, queued);
        }
    }
}

/// A transaction's place in the queue and then its turn, which end on drop.
#[derive(Debug)]
pub(crate) struct Turn {
    turns: Turns,
    number: u64,
    /// If the transaction was queued, resolves when it may run.
    pub started: Option<oneshot::Receiver<()>>,
}

impl Turn {
    /// Changes the keys for which others wait.
    pub fn set_locks(&self, locks: Arc<LockSet>) {
        let mut state = self.turns.0.lock();
        let Some(running) = state.running.get_mut(&self.number) else { return };
        running.demand.locks = locks;
        let followers = take(&mut running.followers);
        state.advance(followers);
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut state = self.turns.0.lock();
        if let Some(running) = state.running.remove(&self.number) {
            state.advance(running.followers);
        } else if let Some(queued) = state.queued.remove(&self.number) {
            state.last_given_up = Some(Instant::now());
            if let Some(blocker) = state.running.get_mut(&queued.blocker) {
                blocker.followers.remove(&self.number);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key_locks;

    const ALLOWED: Duration = Duration::from_secs(10);

    /// Each letter is a key that is written.
    fn demand(keys: &str) -> Demand {
        let locks = Arc::new(key_locks(keys.bytes().map(|key| (vec![key].into(), true))));
        Demand { shard: GroupId(1), keyspace: 0, locks }
    }

    fn runs(turn: &mut Turn) -> bool {
        turn.started.take_if(|started| started.try_recv().is_ok());
        turn.started.is_none()
    }

    #[test]
    fn a_transaction_waits_only_for_older_ones_that_run_on_its_keys() {
        let turns = Turns::default();
        let mut all = ["a", "ab", "b", "a"].map(|it| turns.enter(demand(it), ALLOWED).unwrap());
        assert_eq!(all.each_mut().map(runs), [true, false, true, false]);
        assert!(runs(&mut turns.enter(Demand { keyspace: 1, ..demand("a") }, ALLOWED).unwrap()));
        let [first, mut rest @ ..] = all;
        drop(first);
        assert_eq!(rest.each_mut().map(runs), [true, true, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_long_queue_that_advances_slowly_refuses_patient_transactions() {
        let turns = Turns::default();
        let enter = |keys| turns.enter(demand(keys), ALLOWED);
        let _first = ["a", "a", "b"].map(|keys| enter(keys).unwrap());
        tokio::time::advance(ALLOWED).await;
        let _queued: Vec<_> = (1..SHORT_QUEUE).map(|_| enter("a").unwrap()).collect();
        assert_eq!(enter("a").unwrap_err().ahead, SHORT_QUEUE);
        assert!(enter("b").is_ok());
    }
}
