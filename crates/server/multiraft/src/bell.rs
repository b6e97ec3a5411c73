//! One wake-up for a batch of answers, after the last of them.
//!
//! A thread that is woken often takes the processor from the one that wakes it. A task that waits
//! for many answers would so run after the first, send that alone, and be woken again for the next.
//! Such a task is woken by a [`Bell`], and who has answers gives them [`together`].

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures::task::AtomicWaker;

thread_local! {
    /// The bells that were rung within [`together`]; `None` outside it.
    static HELD: RefCell<Option<Vec<Arc<Bell>>>> = const { RefCell::new(None) };
}

/// Wakes the tasks of the bells that were held, also when a panic passes.
struct Release;

impl Drop for Release {
    fn drop(&mut self) {
        HELD.take().into_iter().flatten().for_each(|bell| bell.task.wake());
    }
}

/// Runs `work`, and wakes the tasks of the bells that it rings afterwards. It must not wait for
/// anything: no other thread wakes these tasks meanwhile.
pub fn together<T>(work: impl FnOnce() -> T) -> T {
    if HELD.with_borrow(Option::is_some) {
        return work();
    }
    HELD.set(Some(Vec::new()));
    let _release = Release;
    work()
}

/// Runs a future that is woken by a bell.
pub async fn with_bell<F: Future>(future: F) -> F::Output {
    let (mut future, bell) = (pin!(future), Arc::<Bell>::default());
    let waker = Waker::from(bell.clone());
    loop {
        bell.reset();
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return output;
        }
        bell.rung().await;
    }
}

/// A waker that passes on only the first wake-up after each reset.
#[derive(Debug, Default)]
pub struct Bell {
    has_rung: AtomicBool,
    task: AtomicWaker,
}

impl Bell {
    /// Forgets that it has rung. All that may ring it is to be polled afterwards.
    pub fn reset(&self) {
        self.has_rung.swap(false, Ordering::AcqRel);
    }

    /// Waits until it has rung. If it has already, other tasks run first.
    pub async fn rung(&self) {
        let has_rung = || self.has_rung.load(Ordering::Acquire);
        if has_rung() {
            return tokio::task::yield_now().await;
        }
        poll_fn(|context| {
            if !has_rung() {
                self.task.register(context.waker());
            }
            if has_rung() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
}

impl Wake for Bell {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.has_rung.swap(true, Ordering::AcqRel) {
            return;
        }
        // The list is gone while a thread ends.
        let held = HELD.try_with(|held| held.borrow_mut().as_mut().map(|it| it.push(self.clone())));
        if held != Ok(Some(())) {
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
        let (task, mut waiting) = (Arc::<Task>::default(), pin!(with_bell(join_all(waits))));
        let waker = Waker::from(task.clone());
        let mut poll = || waiting.as_mut().poll(&mut Context::from_waker(&waker));
        assert!(poll().is_pending());
        let mut early = None;
        let give = || {
            answers.into_iter().for_each(|answer| together(|| answer.send(7).unwrap()));
            early = Some(task.0.load(Ordering::Relaxed));
            panic!("an entry cannot be applied");
        };
        assert!(crate::quarantine::guarded(|| together::<()>(give)).is_err());
        assert_eq!((early, task.0.load(Ordering::Relaxed)), (Some(0), 1));
        assert_eq!(poll(), Poll::Ready(vec![Ok(7); 3]));
    }
}
