//! Reading ahead in a background task.

use std::panic::resume_unwind;

use tokio::sync::mpsc;
use tokio::task::{JoinError, JoinSet};

use crate::transfer::error::{Result, stalled};

/// The items of a task that runs one item ahead, and ends when this is dropped.
#[derive(Debug)]
pub(crate) struct Prefetch<T> {
    items: mpsc::Receiver<T>,
    task: JoinSet<Result<()>>,
    end: Result<()>,
}

impl<T> Prefetch<T> {
    pub fn spawn<F>(produce: impl FnOnce(mpsc::Sender<T>) -> F) -> Prefetch<T>
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let ((sender, items), mut task) = (mpsc::channel(1), JoinSet::new());
        task.spawn(produce(sender));
        Prefetch { items, task, end: Ok(()) }
    }

    /// Returns the next item. `None` means that the task has succeeded.
    pub async fn next(&mut self) -> Result<Option<T>> {
        if let Some(item) = self.items.recv().await {
            return Ok(Some(item));
        }
        if let Some(joined) = self.task.join_next().await {
            self.end = task_result(joined);
        }
        self.end.clone().map(|()| None)
    }
}

/// Returns the result of a task, and propagates its panic.
pub(crate) fn task_result(joined: Result<Result<()>, JoinError>) -> Result<()> {
    joined.unwrap_or_else(|error| match error.try_into_panic() {
        Ok(panic) => resume_unwind(panic),
        Err(error) => Err(stalled(error.to_string()).into()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transfer::error::Error;

    #[tokio::test]
    async fn a_failure_never_looks_like_the_end() {
        let mut items = Prefetch::spawn(|sender| async move {
            sender.send(1).await.unwrap();
            Err(Error::HistoryChanged)
        });
        assert_eq!(items.next().await.unwrap(), Some(1));
        items.next().await.unwrap_err();
        items.next().await.unwrap_err();
    }
}
