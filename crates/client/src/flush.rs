//! [`Client::flush`], which waits for asynchronous writes to commit.

use std::time::Instant;

use futures::{StreamExt, TryStreamExt, stream};
use quorate_proto::v1::{AckLevel, ReadLevel, Reason, Receipt};

use crate::attempt::AttemptError;
use crate::client::Client;
use crate::early_writes::{Unconfirmed, WriteRange};
use crate::error::Result;
use crate::retry::Backoff;
use crate::write_id::WriteId;

/// The maximum number of shards that are checked at once.
const CONCURRENT_SHARDS: usize = 64;

/// The result of [`Client::flush`].
#[derive(Clone, Debug)]
#[must_use = "writes may have been lost"]
pub struct FlushReport {
    possibly_lost: Vec<WriteRange>,
    overflowed: bool,
}

impl FlushReport {
    /// Returns whether all the writes are known to be committed.
    #[must_use]
    pub fn is_committed(&self) -> bool {
        self.possibly_lost.is_empty() && !self.overflowed
    }

    /// Returns whether the write with this receipt may have been lost. The write must have been
    /// acknowledged between the start of the previous flush and the start of this one.
    #[must_use]
    pub fn may_have_lost(&self, receipt: &Receipt) -> bool {
        let contains = |range: &WriteRange| {
            range.shares_term(receipt)
                && (range.first_index..=range.last_index).contains(&receipt.index)
        };
        receipt.ack() == AckLevel::Leader
            && (self.overflowed || self.possibly_lost.iter().any(contains))
    }

    /// Returns the writes that may have been lost. The client tracks at most 8,192 ranges between
    /// flushes; beyond that, [`may_have_lost`](Self::may_have_lost) suspects every write.
    #[must_use]
    pub fn possibly_lost(&self) -> &[WriteRange] {
        &self.possibly_lost
    }
}

impl Client {
    /// Waits until the writes acknowledged so far at [`AckLevel::Leader`] are committed. Later
    /// linearizable and session reads see them.
    ///
    /// If a shard has changed its leader, or was split, merged or dropped, its unconfirmed writes
    /// are reported as possibly lost. A flush covers all clones and keyspaces of this client, and
    /// later flushes do not repeat its report, so flush from one task.
    ///
    /// # Errors
    /// Fails like a linearizable read. The next flush then covers the same writes.
    pub async fn flush(&self) -> Result<FlushReport> {
        let (writes, deadline) = (&self.inner.early_writes, self.inner.deadline(None));
        let waits = stream::iter(writes.unconfirmed()).map(|it| self.await_commit(it, deadline));
        let results: Vec<_> = waits.buffered(CONCURRENT_SHARDS).try_collect().await?;
        let possibly_lost: Vec<_> = results.into_iter().flatten().collect();
        for range in &possibly_lost {
            writes.forget(range);
        }
        Ok(FlushReport { possibly_lost, overflowed: writes.take_overflow() })
    }

    /// Polls a shard until `writes` are committed. Returns those that can no longer be confirmed.
    async fn await_commit(
        &self,
        writes: Unconfirmed,
        deadline: Instant,
    ) -> Result<Option<WriteRange>> {
        let (mut range, mut backoff) = (writes.range, Backoff::default());
        loop {
            let receipt = match self.commit_point(&writes, deadline).await {
                Ok(receipt) => {
                    receipt.filter(|it| range.shares_term(it) && it.history == writes.history)
                }
                Err(error)
                    if matches!(
                        error.reason(),
                        Some(Reason::BadKeyspace | Reason::NoPartition)
                    ) =>
                {
                    None
                }
                Err(error) => return Err(error),
            };
            match receipt {
                None => return Ok(Some(range)),
                Some(receipt) if receipt.index >= range.last_index => return Ok(None),
                Some(receipt) => range.first_index = range.first_index.max(receipt.index + 1),
            }
            let wait = backoff.wait(None);
            if Instant::now() + wait >= deadline {
                let message = format!("shard {} did not commit the writes in time", range.shard);
                return Err(AttemptError::local(Reason::ReadTimeout, message).into_error(""));
            }
            tokio::time::sleep(wait).await;
        }
    }

    /// Returns a receipt with the current term and a committed index of the shard of `writes`.
    async fn commit_point(
        &self,
        writes: &Unconfirmed,
        deadline: Instant,
    ) -> Result<Option<Receipt>> {
        let client = self.keyspace(&writes.keyspace);
        let get = client.get(writes.key.clone()).level(ReadLevel::Linearizable);
        match get.timeout(deadline.saturating_duration_since(Instant::now())).await {
            // A client that may only write gets its receipt by cancelling an unused write id.
            Err(error) if error.reason() == Some(Reason::PermissionDenied) => {
                let unused =
                    WriteId { session: client.open_session().await?.session_id, sequence: 1 };
                Ok(client.cancel(writes.key.clone(), &unused).await?.receipt)
            }
            result => Ok(result?.receipt),
        }
    }
}
