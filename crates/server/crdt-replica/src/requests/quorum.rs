//! Waits for some of a shard's writers, while writers open and close.

use quorate_proto::v1::Copies;

/// Runs `wait` with the number of replicas that `copies` stands for. Returns its output, and the
/// number of writers among which that counts.
///
/// It starts again when `changed` reports another number of writers than the given one. Otherwise,
/// `all` would keep waiting for a writer that has closed, and a copy on a new writer would seem to
/// be on one of the others.
pub(super) async fn wait_among<F: Future, C: Future<Output = ()>>(
    copies: Copies,
    writer_count: impl Fn() -> usize,
    changed: impl Fn(usize) -> C,
    wait: impl Fn(usize) -> F,
) -> (F::Output, usize) {
    loop {
        let writers = writer_count();
        tokio::select! {
            biased;
            output = wait(copies.among(writers)) => {
                if writer_count() == writers {
                    return (output, writers);
                }
            }
            () = changed(writers) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::{pending, ready};

    use futures::FutureExt;
    use quorate_proto::v1::CopiesRule;

    use super::*;

    #[tokio::test]
    async fn a_writer_that_opens_during_the_wait_is_counted() {
        let (two, writers) = (Copies { count: 2, ..Copies::default() }, Cell::new(2));
        let wait = |count| {
            writers.set(3);
            ready(count)
        };
        assert_eq!(wait_among(two, || writers.get(), |_| pending(), wait).await, (2, 3));
    }

    #[test]
    fn a_wait_for_all_ends_when_the_missing_writer_closes() {
        let (all, writers) = (Copies { count: 0, rule: CopiesRule::All.into() }, Cell::new(3));
        let closes = |_| async { writers.set(2) };
        let wait = |count| async move {
            if count > 2 {
                pending::<()>().await;
            }
            count
        };
        assert_eq!(wait_among(all, || writers.get(), closes, wait).now_or_never(), Some((2, 2)));
    }
}
