//! Flat combining for event loops: the thread that enqueues an input also runs the loop, unless
//! another thread is already running it.
//!
//! An iteration takes a few microseconds, while waking a dedicated thread takes hundreds on a busy
//! machine. The loop's own thread therefore handles only timers and the inputs left to it.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_raft::Ticks;
use tokio::runtime::Handle;

use crate::clock::{Clock, TICK};
use crate::mailbox::inbox::{Inbox, OfferError};
use crate::mailbox::input::Input;

/// The maximum sleep of the loop's own thread, so that the liveness check sees recent activity.
const MAX_IDLE: Duration = Duration::from_millis(500);

/// The most iterations that an enqueuing thread runs before handing over to the loop's own thread.
const MAX_INLINE_ITERATIONS: u32 = 4;

/// Peer messages wait for others only while the queue is smaller than this, which keeps it far from
/// the limit at which they are dropped.
const GATHERED_BYTES_MAX: usize = 256 << 10;

/// The body of an event loop.
pub(crate) trait LoopBody: Send {
    /// Handles all inputs and expired timers. Returns `Break` to stop the loop.
    fn iterate(&mut self, now: Ticks, inputs: &mut Vec<Input>) -> ControlFlow<()>;

    /// Returns the next timer deadline.
    fn due(&self) -> Option<Ticks>;

    /// Whether new proposals would only wait for a batch in flight, and so need no iteration.
    fn defers_proposals(&self) -> bool;
}

struct Worker {
    work: Box<dyn LoopBody>,
    /// Swapped with the queue's buffer to avoid allocating. Empty between iterations.
    inputs: Vec<Input>,
}

/// Runs the loop when dropped, so that the requests queued in the meantime form one batch.
struct BatchGuard(Arc<Combiner>);

impl BatchGuard {
    /// Yields the CPU if reads are arriving concurrently, so that other threads can add more to
    /// this round. A single reader would only be delayed.
    fn yield_now(&self) {
        let Combiner { reads, reads_before, .. } = &*self.0;
        if reads_before.load(Ordering::Relaxed).max(reads.load(Ordering::Relaxed)) > 1 {
            std::thread::yield_now();
        }
        reads_before.store(reads.swap(0, Ordering::Relaxed), Ordering::Relaxed);
    }
}

impl Drop for BatchGuard {
    fn drop(&mut self) {
        // Clear the flag before draining, so that a request which misses this batch schedules
        // another.
        self.0.batch_scheduled.swap(false, Ordering::AcqRel);
        self.0.run_inline();
    }
}

/// Like [`BatchGuard`], for peer messages. They have their own, because that of the requests may be
/// waiting on an overloaded runtime.
struct GatherGuard(Arc<Combiner>);

impl Drop for GatherGuard {
    fn drop(&mut self) {
        self.0.is_gathering.swap(false, Ordering::AcqRel);
        self.0.flush();
    }
}

/// An event loop and its queue, run by whichever thread holds the lock.
pub(crate) struct Combiner {
    inbox: Inbox<Input>,
    /// `None` once the loop has stopped.
    worker: Mutex<Option<Worker>>,
    clock: Clock,
    /// The next timer deadline, in ticks.
    due: AtomicU64,
    /// The tick of the last iteration.
    last: AtomicU64,
    /// [`LoopBody::defers_proposals`] as of the last iteration.
    defers_proposals: AtomicBool,
    /// Whether a [`BatchGuard`] exists.
    batch_scheduled: AtomicBool,
    /// Whether a [`GatherGuard`] exists.
    is_gathering: AtomicBool,
    /// The number of reads in the current and the previous batch.
    reads: AtomicU64,
    reads_before: AtomicU64,
}

impl Combiner {
    /// Creates a loop whose queue is limited to `bound` bytes.
    pub(crate) fn new(bound: usize, clock: Clock, work: impl LoopBody + 'static) -> Combiner {
        let worker = Mutex::new(Some(Worker { work: Box::new(work), inputs: Vec::new() }));
        Self::of(Inbox::with_manual_wake(bound), worker, clock)
    }

    fn of(inbox: Inbox<Input>, worker: Mutex<Option<Worker>>, clock: Clock) -> Combiner {
        let (due, last, reads, reads_before) = Default::default();
        let (defers_proposals, batch_scheduled) = (AtomicBool::new(false), AtomicBool::new(false));
        Combiner {
            inbox,
            worker,
            clock,
            due,
            last,
            defers_proposals,
            batch_scheduled,
            is_gathering: AtomicBool::new(false),
            reads,
            reads_before,
        }
    }

    /// Creates a queue with no loop behind it.
    #[cfg(test)]
    pub(crate) fn stopped() -> Combiner {
        Self::of(Inbox::with_manual_wake(usize::MAX), Mutex::new(None), Clock)
    }

    /// Runs the loop's own thread until the loop stops.
    pub(crate) fn run(&self) {
        loop {
            self.inbox.wait(|| self.timeout());
            let mut worker = self.worker.lock();
            if worker.is_none() {
                return;
            }
            self.iterate(&mut worker);
        }
    }

    /// Queues a proposal and schedules a batch, unless proposals are being deferred.
    ///
    /// # Errors
    /// See [`Inbox::offer`].
    pub(crate) fn offer_proposal(self: &Arc<Self>, input: Input) -> Result<(), OfferError<Input>> {
        let is_early = matches!(&input, Input::Propose(proposal) if proposal.is_early());
        self.inbox.offer(input)?;
        // No wake-up is lost: the running thread rechecks the queue after storing this flag.
        if is_early || !self.defers_proposals.load(Ordering::Acquire) {
            self.schedule_batch();
        }
        Ok(())
    }

    /// Queues a read and schedules a batch.
    ///
    /// # Errors
    /// See [`Inbox::offer`].
    pub(crate) fn offer_read(self: &Arc<Self>, input: Input) -> Result<(), OfferError<Input>> {
        self.inbox.offer(input)?;
        self.reads.fetch_add(1, Ordering::Relaxed);
        self.schedule_batch();
        Ok(())
    }

    /// Runs the loop after the currently runnable tasks, so that their requests share messages and
    /// a disk sync. Outside a runtime, runs it immediately.
    fn schedule_batch(self: &Arc<Self>) {
        if self.batch_scheduled.swap(true, Ordering::AcqRel) {
            return;
        }
        let guard = BatchGuard(self.clone());
        if let Ok(runtime) = Handle::try_current() {
            // Use a separate task, because a stalled client can block the request's own.
            runtime.spawn(async move {
                tokio::task::yield_now().await;
                guard.yield_now();
                drop(guard);
            });
        }
    }

    /// Queues peer messages, or drops them if the queue is full, and runs the loop. With `gather`,
    /// the connections that are ready are read first, so that all their messages share an
    /// iteration, a disk sync, and a frame to each peer.
    pub(crate) fn deliver(self: &Arc<Self>, input: Input, gather: bool) {
        if self.inbox.offer_urgent(input).is_err() {
            return;
        }
        if gather
            && self.inbox.bytes() < GATHERED_BYTES_MAX
            && let Ok(runtime) = Handle::try_current()
        {
            if !self.is_gathering.swap(true, Ordering::AcqRel) {
                let guard = GatherGuard(self.clone());
                runtime.spawn(async move {
                    tokio::task::yield_now().await;
                    drop(guard);
                });
            }
        } else {
            self.run_inline();
        }
    }

    /// Queues a completion and runs the loop inline. The caller must not hold a lock that the loop
    /// may take, or be in a [guarded](crate::panic_guard::guarded) section, since a panic in the
    /// loop must exit the process.
    pub(crate) fn complete_inline(&self, input: Input) {
        self.inbox.complete(input);
        self.run_inline();
    }

    /// Queues a completion without running the loop. The caller must [`Self::flush`] it.
    pub(crate) fn complete_later(&self, input: Input) {
        self.inbox.complete(input);
    }

    /// Runs the loop inline if inputs are queued, under the rules of [`Self::complete_inline`].
    pub(crate) fn flush(&self) {
        if !self.inbox.is_empty() {
            self.run_inline();
        }
    }

    /// Queues a completion for the loop's own thread.
    pub(crate) fn complete(&self, input: Input) {
        self.inbox.complete(input);
        self.inbox.wake();
    }

    /// Runs the loop on this thread while there are inputs, unless another thread is running it.
    fn run_inline(&self) {
        for _ in 0..MAX_INLINE_ITERATIONS {
            // The lock holder rechecks the queue after unlocking.
            let Some(mut worker) = self.worker.try_lock() else { return };
            self.iterate(&mut worker);
            drop(worker);
            if self.inbox.is_empty() {
                return;
            }
        }
        self.inbox.wake();
    }

    fn iterate(&self, worker: &mut Option<Worker>) {
        let Some(Worker { work, inputs }) = worker else { return };
        self.inbox.drain(inputs, Duration::ZERO);
        // Read the clock after the inputs were dequeued: a loop that was suspended must not take
        // old inputs for fresh ones.
        let now = self.clock.now();
        self.last.store(now.0, Ordering::Relaxed);
        if work.iterate(now, inputs).is_break() {
            *worker = None;
            self.inbox.close();
            return;
        }
        self.defers_proposals.store(work.defers_proposals(), Ordering::Release);
        let due = work.due().map_or(u64::MAX, |due| due.0);
        if due < self.due.swap(due, Ordering::AcqRel) {
            // The loop's own thread may be sleeping past the new deadline.
            self.inbox.wake();
        }
    }

    /// How long the loop's own thread may sleep.
    fn timeout(&self) -> Duration {
        let ticks = self.due.load(Ordering::Acquire).saturating_sub(self.clock.now().0);
        (TICK * ticks.min(100) as u32).min(MAX_IDLE)
    }

    /// The tick of the last iteration, or 0 if there was none.
    pub(crate) fn last(&self) -> u64 {
        self.last.load(Ordering::Relaxed)
    }

    /// See [`Inbox::has_room`].
    pub(crate) fn has_room(&self) -> bool {
        self.inbox.has_room()
    }

    /// See [`Inbox::bytes`].
    pub(crate) fn queued_bytes(&self) -> usize {
        self.inbox.bytes()
    }

    /// See [`Inbox::drained`].
    pub(crate) fn drained(&self) -> impl Future<Output = ()> {
        self.inbox.drained()
    }

    /// Waits until [`Self::has_room`].
    pub(crate) async fn wait_for_capacity(&self) {
        self.inbox.wait_for_capacity().await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::OnceLock;

    use quorate_raft::{Envelope, GroupId, Message, Status, Term};
    use tokio::sync::oneshot;

    use super::*;
    use crate::mailbox::input::envelope_bytes;
    use crate::testing::replica;

    /// Responds to status requests, and can enqueue an input mid-iteration like another thread.
    #[derive(Default)]
    struct Answers {
        combiner: Arc<OnceLock<Arc<Combiner>>>,
        during: Option<Input>,
        defers_proposals: bool,
        /// How many inputs each turn had.
        sizes: Arc<Mutex<Vec<usize>>>,
    }

    impl LoopBody for Answers {
        fn iterate(&mut self, _: Ticks, inputs: &mut Vec<Input>) -> ControlFlow<()> {
            self.sizes.lock().push(inputs.len());
            for input in inputs.drain(..) {
                let Input::Status(reply) = input else { return ControlFlow::Break(()) };
                reply.send(Vec::new()).expect("it is waited for");
            }
            if let (Some(combiner), Some(input)) = (self.combiner.get(), self.during.take()) {
                combiner.complete_inline(input);
            }
            ControlFlow::Continue(())
        }

        fn due(&self) -> Option<Ticks> {
            None
        }

        fn defers_proposals(&self) -> bool {
            self.defers_proposals
        }
    }

    fn ask() -> (Input, oneshot::Receiver<Vec<(GroupId, Status)>>) {
        let (reply, status) = oneshot::channel();
        (Input::Status(reply), status)
    }

    #[test]
    fn who_comes_with_an_input_sees_to_it() {
        let combiner = Combiner::new(usize::MAX, Clock, Answers::default());
        let (question, mut status) = ask();
        combiner.complete_inline(question);
        assert!(status.try_recv().is_ok(), "no other thread is there");
        let (question, mut status) = ask();
        combiner.complete(question);
        assert!(status.try_recv().is_err(), "it is left to the loop's own thread");
        combiner.complete_inline(Input::Stop);
        // Its own thread ends.
        combiner.run();
    }

    #[tokio::test]
    async fn requests_of_tasks_that_are_ready_share_a_turn() {
        let answers = Answers::default();
        let sizes = answers.sizes.clone();
        let combiner = Arc::new(Combiner::new(usize::MAX, Clock, answers));
        for _ in 0..2 {
            let mut tasks = tokio::task::JoinSet::new();
            for offer in [Combiner::offer_read, Combiner::offer_proposal].repeat(3) {
                let (combiner, (question, status)) = (combiner.clone(), ask());
                tasks.spawn(async move {
                    assert!(offer(&combiner, question).is_ok());
                    status.await.expect("it is answered without the loop's own thread");
                });
            }
            let answered = tokio::time::timeout(Duration::from_secs(10), tasks.join_all());
            answered.await.expect("no request is overlooked");
        }
        assert_eq!(*sizes.lock(), [6, 6]);
    }

    #[tokio::test]
    async fn messages_share_a_turn_only_if_they_are_gathered() {
        for (gather, expected) in [(false, vec![1; 4]), (true, vec![2; 2])] {
            let answers = Answers::default();
            let sizes = answers.sizes.clone();
            let combiner = Arc::new(Combiner::new(usize::MAX, Clock, answers));
            for _ in 0..2 {
                let (questions, statuses): (Vec<_>, Vec<_>) = (0..2).map(|_| ask()).unzip();
                questions.into_iter().for_each(|question| combiner.deliver(question, gather));
                let answered = futures::future::join_all(statuses);
                let answered = tokio::time::timeout(Duration::from_secs(10), answered);
                answered.await.expect("no message is overlooked");
            }
            assert_eq!(*sizes.lock(), expected);
        }
    }

    #[tokio::test]
    async fn large_messages_are_not_gathered() {
        let answers = Answers::default();
        let sizes = answers.sizes.clone();
        let combiner = Arc::new(Combiner::new(usize::MAX, Clock, answers));
        let (group, from, to) = (GroupId(1), replica(2), replica(1));
        let envelope = Envelope { group, from, to, term: Term(1), message: Message::ReplicaGone };
        let count = GATHERED_BYTES_MAX / envelope_bytes(&envelope);
        combiner.deliver(Input::Messages(vec![envelope; count]), true);
        assert_eq!(*sizes.lock(), [1]);
    }

    #[test]
    fn completions_share_the_turn_of_their_flush() {
        let answers = Answers::default();
        let sizes = answers.sizes.clone();
        let combiner = Combiner::new(usize::MAX, Clock, answers);
        let (questions, _statuses): (Vec<_>, Vec<_>) = (0..3).map(|_| ask()).unzip();
        questions.into_iter().for_each(|question| combiner.complete_later(question));
        combiner.flush();
        combiner.flush();
        assert_eq!(*sizes.lock(), [3]);
    }

    #[test]
    fn what_comes_during_a_turn_is_seen_to_by_who_takes_it() {
        let ((question, mut status), (later, mut status_later)) = (ask(), ask());
        let itself = Arc::<OnceLock<_>>::default();
        let answers =
            Answers { combiner: itself.clone(), during: Some(later), ..Answers::default() };
        let combiner = itself.get_or_init(|| Arc::new(Combiner::new(usize::MAX, Clock, answers)));
        combiner.complete_inline(question);
        assert!(status.try_recv().is_ok());
        assert!(status_later.try_recv().is_ok(), "it was overlooked");
    }
}
