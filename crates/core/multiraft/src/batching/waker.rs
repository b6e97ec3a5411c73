//! Coalesces the wake-ups of a future, so that it is polled once for all of them and not otherwise.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures::task::AtomicWaker;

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
        if !self.is_notified.swap(true, Ordering::AcqRel) {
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
    fn a_task_is_woken_once_for_all_answers() {
        let (answers, waits): (Vec<_>, Vec<_>) = (0..3).map(|_| oneshot::channel()).unzip();
        let (task, mut waiting) = (Arc::<Task>::default(), pin!(with_batch_waker(join_all(waits))));
        let waker = Waker::from(task.clone());
        let mut poll = || waiting.as_mut().poll(&mut Context::from_waker(&waker));
        assert!(poll().is_pending());
        answers.into_iter().for_each(|answer| answer.send(7).unwrap());
        assert_eq!(task.0.load(Ordering::Relaxed), 1);
        assert_eq!(poll(), Poll::Ready(vec![Ok(7); 3]));
    }
}
