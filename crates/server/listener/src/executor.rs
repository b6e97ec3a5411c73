//! A connection and its calls as one task, which writes all answers that are ready at once.
//!
//! With a task for each call, threads would take turns at the lock of the connection, free each
//! other's memory, and wake each other for every answer. The price is that the short calls of one
//! connection use one processor at a time, as the operations of a Pipeline do.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use hyper::rt::Executor;
use parking_lot::Mutex;
use quorate_multiraft::bell::Bell;
use tokio::task::coop::unconstrained;

use crate::bodies::{Budget, while_read};

type Call = BoxFuture<'static, ()>;

/// What a connection gives its calls to. HTTP/2 bounds their number.
#[derive(Clone)]
pub(crate) struct Batches {
    begun: Arc<Mutex<Vec<Call>>>,
    round: Arc<AtomicU64>,
    bodies: Arc<Budget>,
}

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for Batches {
    fn execute(&self, call: F) {
        let call = while_read(Box::pin(call), self.bodies.clone());
        self.begun.lock().push(Box::pin(call));
    }
}

impl Batches {
    pub(crate) fn new(bodies: Arc<Budget>) -> Self {
        Self { begun: Arc::default(), round: Arc::default(), bodies }
    }

    /// The number of the current round. A round polls the connection, then the calls that it began.
    pub(crate) fn round(&self) -> u64 {
        self.round.load(Ordering::Relaxed)
    }

    /// Runs a connection and the calls that it begins, which end with it.
    pub(crate) async fn run<F: Future>(self, connection: F) -> F::Output {
        let (mut connection, mut calls) = (pin!(connection), FuturesUnordered::new());
        let bell = Arc::<Bell>::default();
        let waker = Waker::from(bell.clone());
        loop {
            advance(&mut calls, &waker);
            // Their answers have rung it for what comes next.
            bell.reset();
            if let Poll::Ready(end) = connection.as_mut().poll(&mut Context::from_waker(&waker)) {
                return end;
            }
            calls.extend(self.begun.lock().drain(..));
            advance(&mut calls, &waker);
            self.round.fetch_add(1, Ordering::Relaxed);
            bell.rung().await;
        }
    }
}

/// Polls the calls that were woken. The runtime's budget is made for one of them, not for all.
fn advance(calls: &mut FuturesUnordered<Call>, waker: &Waker) {
    let context = &mut Context::from_waker(waker);
    while Pin::new(&mut unconstrained(calls.next())).poll(context) == Poll::Ready(Some(())) {}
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
        let batches =
            Batches::new(Arc::new(Budget::new(1 << 20, &ListenerMetrics::unregistered())));
        let (answers, mut to_write) = mpsc::channel(CALLS);
        for answers in std::iter::repeat_n(answers, CALLS) {
            batches.execute(async move {
                answers.send(()).await.unwrap();
                std::future::pending::<()>().await;
            });
        }
        assert_eq!(batches.run(to_write.recv_many(&mut Vec::new(), CALLS)).await, CALLS);
        assert!(to_write.is_closed());
    }
}
