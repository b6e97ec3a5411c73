//! The turns of an event loop: a thread that has an input for the loop does its work at once,
//! unless another thread is at it.
//!
//! With a thread that waits for every input, each message, write and answer would wake one. A turn
//! takes a few microseconds, and on a busy machine the wait for a processor takes hundreds: so the
//! threads that come with an input take a turn at once, and the loop's own thread only sees to
//! what becomes due, and to what others leave to it.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_raft::Ticks;
use tokio::runtime::Handle;

use super::inbox::{Inbox, Refused};
use super::input::Input;
use crate::bell::together;
use crate::clock::{Clock, TICK};

/// Longest wait of the loop's own thread, so that the liveness check sees recent activity.
const TURN_INTERVAL: Duration = Duration::from_millis(500);

/// Turns in a row on a thread that has other work. What is left is for the loop's own thread.
const VISITS_MAX: u32 = 4;

/// What is done in turns.
pub(super) trait Work: Send {
    /// Takes all inputs and does all that is due; breaks when it is to stop.
    fn turn(&mut self, now: Ticks, inputs: &mut Vec<Input>) -> ControlFlow<()>;

    /// When there is something to do without an input.
    fn due(&self) -> Option<Ticks>;

    /// Whether proposals wait for those before them, and so need no turn of their own.
    fn lets_proposals_wait(&self) -> bool;
}

struct Worker {
    work: Box<dyn Work>,
    /// Empty between turns: the queue and this swap their memory, so that a turn allocates none.
    inputs: Vec<Input>,
}

/// The requests that are queued while this lives are seen to when it is dropped.
struct Gathering(Arc<Turns>);

impl Gathering {
    /// While reads come several at a time, lets threads run that wait for this processor: they may
    /// bring more for the same round. A single reader would only wait.
    fn give_way(&self) {
        let Turns { reads, reads_before, .. } = &*self.0;
        if reads_before.load(Ordering::Relaxed).max(reads.load(Ordering::Relaxed)) > 1 {
            std::thread::yield_now();
        }
        reads_before.store(reads.swap(0, Ordering::Relaxed), Ordering::Relaxed);
    }
}

impl Drop for Gathering {
    fn drop(&mut self) {
        // Before the queue is looked into: a request that the turn misses begins another gathering.
        self.0.gathers.swap(false, Ordering::AcqRel);
        self.0.visit();
    }
}

/// An event loop with its queue.
pub(super) struct Turns {
    inbox: Inbox<Input>,
    /// `None` once it was stopped.
    worker: Mutex<Option<Worker>>,
    clock: Clock,
    /// The tick at which the loop has work without an input.
    due: AtomicU64,
    /// The tick of the last turn.
    last: AtomicU64,
    /// What the last turn said of proposals.
    proposals_wait: AtomicBool,
    /// Whether there is a [`Gathering`].
    gathers: AtomicBool,
    /// The reads of that gathering, and of the one before.
    reads: AtomicU64,
    reads_before: AtomicU64,
}

impl Turns {
    /// A loop whose queue refuses offers beyond `bound` bytes.
    pub(super) fn new(bound: usize, clock: Clock, work: impl Work + 'static) -> Turns {
        let worker = Mutex::new(Some(Worker { work: Box::new(work), inputs: Vec::new() }));
        Self::of(Inbox::without_receiver(bound), worker, clock)
    }

    fn of(inbox: Inbox<Input>, worker: Mutex<Option<Worker>>, clock: Clock) -> Turns {
        let (due, last, reads, reads_before) = Default::default();
        let (proposals_wait, gathers) = (AtomicBool::new(false), AtomicBool::new(false));
        Turns { inbox, worker, clock, due, last, proposals_wait, gathers, reads, reads_before }
    }

    /// A queue whose loop has ended.
    #[cfg(test)]
    pub(super) fn of_none() -> Turns {
        Self::of(Inbox::without_receiver(usize::MAX), Mutex::new(None), Clock)
    }

    /// Takes turns until the loop is stopped: what its own thread does.
    pub(super) fn run(&self) {
        loop {
            self.inbox.wait(|| self.patience());
            let mut worker = self.worker.lock();
            if worker.is_none() {
                return;
            }
            self.turn(&mut worker);
        }
    }

    /// Queues a proposal, and [gathers](Self::gather) others. While proposals wait for those before
    /// them it needs no turn.
    ///
    /// # Errors
    /// As [`Inbox::offer`].
    pub(super) fn offer_proposal(self: &Arc<Self>, input: Input) -> Result<(), Refused<Input>> {
        self.inbox.offer(input)?;
        // Who takes a turn looks into the queue after it has written this.
        if !self.proposals_wait.load(Ordering::Acquire) {
            self.gather();
        }
        Ok(())
    }

    /// Queues a read, and [gathers](Self::gather) others.
    ///
    /// # Errors
    /// As [`Inbox::offer`].
    pub(super) fn offer_read(self: &Arc<Self>, input: Input) -> Result<(), Refused<Input>> {
        self.inbox.offer(input)?;
        self.reads.fetch_add(1, Ordering::Relaxed);
        self.gather();
        Ok(())
    }

    /// Sees to the queue after the tasks that are ready, so that their requests share a turn, its
    /// messages and its barrier. Outside a runtime that is at once.
    fn gather(self: &Arc<Self>) {
        if self.gathers.swap(true, Ordering::AcqRel) {
            return;
        }
        let gathering = Gathering(self.clone());
        if let Ok(runtime) = Handle::try_current() {
            // Not in the task of this request, which a client that stands still may hold up.
            runtime.spawn(async move {
                tokio::task::yield_now().await;
                gathering.give_way();
                drop(gathering);
            });
        }
    }

    /// Queues messages of a peer, and sees to them.
    ///
    /// # Errors
    /// As [`Inbox::offer_urgent`].
    pub(super) fn offer_urgent(&self, input: Input) -> Result<(), Refused<Input>> {
        self.inbox.offer_urgent(input)?;
        self.visit();
        Ok(())
    }

    /// Queues a completion, and sees to it. Not for callers that hold a lock which a turn may take,
    /// nor inside a [guarded](crate::quarantine::guarded) section: a panic here ends the process.
    pub(super) fn finish(&self, input: Input) {
        self.inbox.complete(input);
        self.visit();
    }

    /// Queues a completion for the loop's own thread.
    pub(super) fn complete(&self, input: Input) {
        self.inbox.complete(input);
        self.inbox.wake();
    }

    /// Takes turns while there are inputs, unless another thread does.
    fn visit(&self) {
        for _ in 0..VISITS_MAX {
            // Who has it looks into the queue once more when it is free again.
            let Some(mut worker) = self.worker.try_lock() else { return };
            self.turn(&mut worker);
            drop(worker);
            if self.inbox.is_empty() {
                return;
            }
        }
        self.inbox.wake();
    }

    fn turn(&self, worker: &mut Option<Worker>) {
        let Some(Worker { work, inputs }) = worker else { return };
        self.inbox.drain(inputs, Duration::ZERO);
        // Read the clock after the inputs were dequeued: a loop that was suspended must not take
        // old inputs for fresh ones.
        let now = self.clock.now();
        self.last.store(now.0, Ordering::Relaxed);
        if together(|| work.turn(now, inputs)).is_break() {
            *worker = None;
            self.inbox.close();
            return;
        }
        self.proposals_wait.store(work.lets_proposals_wait(), Ordering::Release);
        let due = work.due().map_or(u64::MAX, |due| due.0);
        if due < self.due.swap(due, Ordering::AcqRel) {
            // The loop's own thread may sleep for longer.
            self.inbox.wake();
        }
    }

    /// How long the loop has nothing to do but for its inputs.
    fn patience(&self) -> Duration {
        let ticks = self.due.load(Ordering::Acquire).saturating_sub(self.clock.now().0);
        (TICK * ticks.min(100) as u32).min(TURN_INTERVAL)
    }

    /// The tick of the last turn; 0 = there was none.
    pub(super) fn last(&self) -> u64 {
        self.last.load(Ordering::Relaxed)
    }

    /// See [`Inbox::has_room`].
    pub(super) fn has_room(&self) -> bool {
        self.inbox.has_room()
    }

    /// See [`Inbox::bytes`].
    pub(super) fn queued_bytes(&self) -> usize {
        self.inbox.bytes()
    }

    /// Waits until the queue [has room](Self::has_room).
    pub(super) async fn room(&self) {
        self.inbox.room().await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::OnceLock;

    use quorate_raft::{GroupId, Status};
    use tokio::sync::oneshot;

    use super::*;

    /// Answers questions, and has an input during a turn, as another thread may.
    #[derive(Default)]
    struct Answers {
        turns: Arc<OnceLock<Arc<Turns>>>,
        during: Option<Input>,
        proposals_wait: bool,
        /// How many inputs each turn had.
        sizes: Arc<Mutex<Vec<usize>>>,
    }

    impl Work for Answers {
        fn turn(&mut self, _: Ticks, inputs: &mut Vec<Input>) -> ControlFlow<()> {
            self.sizes.lock().push(inputs.len());
            for input in inputs.drain(..) {
                let Input::Status(reply) = input else { return ControlFlow::Break(()) };
                reply.send(Vec::new()).expect("it is waited for");
            }
            if let (Some(turns), Some(input)) = (self.turns.get(), self.during.take()) {
                turns.finish(input);
            }
            ControlFlow::Continue(())
        }

        fn due(&self) -> Option<Ticks> {
            None
        }

        fn lets_proposals_wait(&self) -> bool {
            self.proposals_wait
        }
    }

    fn ask() -> (Input, oneshot::Receiver<Vec<(GroupId, Status)>>) {
        let (reply, status) = oneshot::channel();
        (Input::Status(reply), status)
    }

    #[test]
    fn who_comes_with_an_input_sees_to_it() {
        let turns = Turns::new(usize::MAX, Clock, Answers::default());
        let (question, mut status) = ask();
        turns.finish(question);
        assert!(status.try_recv().is_ok(), "no other thread is there");
        let (question, mut status) = ask();
        turns.complete(question);
        assert!(status.try_recv().is_err(), "it is left to the loop's own thread");
        turns.finish(Input::Stop);
        // Its own thread ends.
        turns.run();
    }

    #[tokio::test]
    async fn requests_of_tasks_that_are_ready_share_a_turn() {
        let answers = Answers::default();
        let sizes = answers.sizes.clone();
        let turns = Arc::new(Turns::new(usize::MAX, Clock, answers));
        for _ in 0..2 {
            let mut tasks = tokio::task::JoinSet::new();
            for offer in [Turns::offer_read, Turns::offer_proposal].repeat(3) {
                let (turns, (question, status)) = (turns.clone(), ask());
                tasks.spawn(async move {
                    assert!(offer(&turns, question).is_ok());
                    status.await.expect("it is answered without the loop's own thread");
                });
            }
            let answered = tokio::time::timeout(Duration::from_secs(10), tasks.join_all());
            answered.await.expect("no request is overlooked");
        }
        assert_eq!(*sizes.lock(), [6, 6]);
    }

    #[test]
    fn what_comes_during_a_turn_is_seen_to_by_who_takes_it() {
        let ((question, mut status), (later, mut status_later)) = (ask(), ask());
        let itself = Arc::<OnceLock<_>>::default();
        let answers = Answers { turns: itself.clone(), during: Some(later), ..Answers::default() };
        let turns = itself.get_or_init(|| Arc::new(Turns::new(usize::MAX, Clock, answers)));
        turns.finish(question);
        assert!(status.try_recv().is_ok());
        assert!(status_later.try_recv().is_ok(), "it was overlooked");
    }
}
