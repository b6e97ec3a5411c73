//! Runs a connection and all its requests on one task, so that ready responses are written
//! together.
//!
//! With a task per request, threads would contend for the connection's lock, free each other's
//! memory and wake each other for every response. The cost is that one connection's short requests
//! use one core at a time, as a Pipeline's operations do.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use hyper::rt::Executor;
use parking_lot::Mutex;
use quorate_multiraft::batching::waker::BatchWaker;
use tokio::sync::Notify;
use tokio::task::coop::unconstrained;

use crate::bodies::{BodyBudget, with_response_timeout};

type Task = BoxFuture<'static, ()>;

/// The executor for one connection's requests. HTTP/2 bounds their number.
#[derive(Clone)]
pub(crate) struct ConnectionExecutor {
    spawned: Arc<Mutex<Vec<Task>>>,
    round: Arc<AtomicU64>,
    /// Notified when a request is cancelled because its response stays unread.
    pub stalled: Arc<Notify>,
    bodies: Arc<BodyBudget>,
}

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for ConnectionExecutor {
    fn execute(&self, task: F) {
        self.spawned.lock().push(Box::pin(task));
    }
}

impl ConnectionExecutor {
    pub(crate) fn new(bodies: Arc<BodyBudget>) -> Self {
        Self { spawned: Arc::default(), round: Arc::default(), stalled: Arc::default(), bodies }
    }

    /// Returns the current round. A round polls the connection, then the requests that it spawned.
    pub(crate) fn round(&self) -> u64 {
        self.round.load(Ordering::Relaxed)
    }

    /// Runs `connection` and its requests. Unfinished requests are dropped when it closes.
    pub(crate) async fn run<F: Future>(self, connection: F) -> F::Output {
        let (mut connection, mut tasks) = (pin!(connection), FuturesUnordered::new());
        let batch_waker = Arc::<BatchWaker>::default();
        let waker = Waker::from(batch_waker.clone());
        loop {
            self.advance(&mut tasks, &waker);
            // The poll below handles the wake-ups caused by these responses.
            batch_waker.reset();
            if let Poll::Ready(end) = connection.as_mut().poll(&mut Context::from_waker(&waker)) {
                return end;
            }
            let timed = |task| with_response_timeout(task, self.bodies.clone());
            tasks.extend(self.spawned.lock().drain(..).map(timed));
            self.advance(&mut tasks, &waker);
            self.round.fetch_add(1, Ordering::Relaxed);
            batch_waker.notified().await;
        }
    }

    /// Polls the woken requests. Bypasses tokio's cooperative budget, which is sized for one.
    fn advance(&self, tasks: &mut FuturesUnordered<impl Future<Output = bool>>, waker: &Waker) {
        let context = &mut Context::from_waker(waker);
        while let Poll::Ready(Some(is_complete)) = unconstrained(tasks.next()).poll_unpin(context) {
            if !is_complete {
                self.stalled.notify_one();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;
    use crate::metrics::ListenerMetrics;

    #[tokio::test]
    async fn a_connection_finds_the_answers_of_all_its_calls_at_once_and_ends_the_rest() {
        // Several times the budget of a task.
        const CALLS: usize = 1_000;
        let executor = ConnectionExecutor::new(Arc::new(BodyBudget::new(
            1 << 20,
            1 << 20,
            &ListenerMetrics::unregistered(),
        )));
        let (answers, mut to_write) = mpsc::channel(CALLS);
        for answers in std::iter::repeat_n(answers, CALLS) {
            executor.execute(async move {
                answers.send(()).await.unwrap();
                std::future::pending::<()>().await;
            });
        }
        assert_eq!(executor.run(to_write.recv_many(&mut Vec::new(), CALLS)).await, CALLS);
        assert!(to_write.is_closed());
    }
}
