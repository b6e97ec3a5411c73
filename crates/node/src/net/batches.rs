//! Tasks that do more at a time, because they run after those that have work for them.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures::task::AtomicWaker;

/// Runs a future that many tasks wake, such as that of a connection, once for all that are ready.
///
/// The runtime runs a task right after the one that has woken it. A connection would so write each
/// answer by itself, and its other end would be woken for each. Where no other task is ready this
/// adds no wait; where many are, no more than the runtime's interval between two looks at its
/// sockets. It is for a future that has its task to itself.
pub(super) async fn in_batches<F: Future>(future: F) -> F::Output {
    let mut future = pin!(future);
    let bell = Arc::<Bell>::default();
    let waker = Waker::from(bell.clone());
    loop {
        bell.has_rung.swap(false, Ordering::AcqRel);
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return output;
        }
        poll_fn(|context| bell.poll_rung(context)).await;
        // Any wake-up would end this, so the bell passes on only the first.
        tokio::task::yield_now().await;
    }
}

/// What the future is woken by.
#[derive(Default)]
struct Bell {
    has_rung: AtomicBool,
    task: AtomicWaker,
}

impl Bell {
    fn poll_rung(&self, context: &Context<'_>) -> Poll<()> {
        self.task.register(context.waker());
        if self.has_rung.load(Ordering::Acquire) { Poll::Ready(()) } else { Poll::Pending }
    }
}

impl Wake for Bell {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.has_rung.swap(true, Ordering::AcqRel) {
            self.task.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;

    #[test]
    fn what_ready_tasks_send_is_taken_at_once() {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build();
        let (sender, mut receiver) = mpsc::unbounded_channel();
        let takes = async move {
            // From within the runtime, so that all are ready before the first runs.
            for answer in 0..20 {
                let sender = sender.clone();
                tokio::spawn(async move { sender.send(answer) });
            }
            drop(sender);
            let (mut taken, mut times) = (Vec::new(), 0);
            while receiver.recv_many(&mut taken, 100).await > 0 {
                times += 1;
            }
            (taken.len(), times)
        };
        let runtime = runtime.unwrap();
        let (taken, times) = runtime.block_on(runtime.spawn(in_batches(takes))).unwrap();
        assert_eq!(taken, 20);
        // The runtime may look at its sockets once in between.
        assert!(times <= 2, "in {times} batches");
    }
}
