//! Prepared transactions, and the log time that they need to commit.

use quorate_proto::v1::{ListTransactionsRequest, ListTransactionsResponse};

use super::{Cluster, TIMEOUT};
use crate::wait::try_until;

/// The low bits of a log time, which count within one millisecond.
const LOGICAL_BITS: u32 = 16;

impl Cluster {
    /// Waits until every transaction that is prepared now has released its intents.
    pub(crate) async fn wait_intents_released(&self) -> Result<(), String> {
        let client = self.client();
        let list = || async {
            let listed = client.list_transactions(ListTransactionsRequest::default()).await.ok();
            listed.filter(|listed| listed.unreachable_shards.is_empty())
        };
        let first = try_until(TIMEOUT, list).await.ok_or("the transactions cannot be listed")?;
        let remaining = |now: ListTransactionsResponse| {
            let mut prepared = now.transactions.into_iter();
            prepared.find(|it| first.transactions.iter().any(|old| old.id == it.id))
        };
        let released = || async { remaining(list().await?).is_none().then_some(()) };
        if try_until(TIMEOUT, released).await.is_some() {
            return Ok(());
        }
        Err(format!("intents remain after {TIMEOUT:?}: {:?}", list().await.and_then(remaining)))
    }

    /// Accepts the greatest log time of any shard, as an operator does after `TIME_AHEAD`. Returns
    /// whether that succeeded.
    pub(crate) async fn accept_log_time(&self) -> bool {
        let statuses = self.statuses().await;
        let replicas = statuses.values().flat_map(|status| &status.replicas);
        let Some(latest) = replicas.map(|replica| replica.log_time).max() else { return false };
        self.client().accept_time(latest >> LOGICAL_BITS).await.is_ok()
    }
}
