//! Coalesces task wake-ups for a batch of responses.
//!
//! A woken thread often preempts its waker, so a task awaiting many responses would run once for
//! each. Such a task uses a [`BatchWaker`] instead, and the producer wraps the batch in
//! [`defer_wakeups`].

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures::task::AtomicWaker;

thread_local! {
    /// The wakers notified inside [`defer_wakeups`]; `None` outside it.
    static DEFERRED: RefCell<Option<Vec<Arc<BatchWaker>>>> = const { RefCell::new(None) };
}

/// Delivers the deferred wake-ups on drop, including during a panic.
struct WakeOnDrop;

impl Drop for WakeOnDrop {
    fn drop(&mut self) {
        DEFERRED.take().into_iter().flatten().for_each(|batch_waker| batch_waker.task.wake());
    }
}

/// Runs `work`, deferring the wake-ups that it causes until it returns. `work` must not block,
/// because no other thread can wake those tasks in the meantime.
pub fn defer_wakeups<T>(work: impl FnOnce() -> T) -> T {
    if DEFERRED.with_borrow(Option::is_some) {
        return work();
    }
    DEFERRED.set(Some(Vec::new()));
    let _release = WakeOnDrop;
    work()
}

/// Runs a future with coalesced wake-ups.
pub async fn with_batch_waker<F: Future>(future: F) -> F::Output {
    let (mut future, batch_waker) = (pin!(future), Arc::<BatchWaker>::default());
    let waker = Waker::from(batch_waker.clone());
    loop {
        batch_waker.reset();
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return output;
        }
        batch_waker.notified().await;
    }
}

/// A waker that forwards only the first wake-up after each reset.
#[derive(Debug, Default)]
pub struct BatchWaker {
    is_notified: AtomicBool,
    task: AtomicWaker,
}

impl BatchWaker {
    /// Clears the notification. Poll every future that uses this waker afterwards.
    pub fn reset(&self) {
        self.is_notified.swap(false, Ordering::AcqRel);
    }

    /// Waits for a notification. If one is already pending, yields to other tasks first.
    pub async fn notified(&self) {
        let is_notified = || self.is_notified.load(Ordering::Acquire);
        if is_notified() {
            return tokio::task::yield_now().await;
        }
        poll_fn(|context| {
            if !is_notified() {
                self.task.register(context.waker());
            }
            if is_notified() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
}

impl Wake for BatchWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.is_notified.swap(true, Ordering::AcqRel) {
            return;
        }
        // The thread-local is unavailable during thread exit.
        let deferred = DEFERRED
            .try_with(|deferred| deferred.borrow_mut().as_mut().map(|it| it.push(self.clone())));
        if deferred != Ok(Some(())) {
            self.task.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU32;

    use futures::channel::oneshot;
    use futures::future::join_all;

    use super::*;

    /// A task that counts its wake-ups.
    #[derive(Default)]
    struct Task(AtomicU32);

    impl Wake for Task {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn a_task_is_woken_once_and_after_the_last_answer_even_if_a_panic_follows() {
        let (answers, waits): (Vec<_>, Vec<_>) = (0..3).map(|_| oneshot::channel()).unzip();
        let (task, mut waiting) = (Arc::<Task>::default(), pin!(with_batch_waker(join_all(waits))));
        let waker = Waker::from(task.clone());
        let mut poll = || waiting.as_mut().poll(&mut Context::from_waker(&waker));
        assert!(poll().is_pending());
        let mut early = None;
        let give = || {
            answers.into_iter().for_each(|answer| defer_wakeups(|| answer.send(7).unwrap()));
            early = Some(task.0.load(Ordering::Relaxed));
            panic!("an entry cannot be applied");
        };
        assert!(crate::panic_guard::guarded(|| defer_wakeups::<()>(give)).is_err());
        assert_eq!((early, task.0.load(Ordering::Relaxed)), (Some(0), 1));
        assert_eq!(poll(), Poll::Ready(vec![Ok(7); 3]));
    }
}
