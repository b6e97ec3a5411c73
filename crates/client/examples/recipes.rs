//! Configuration reload, service discovery and leader election.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use quorate_client::api::Reason;
use quorate_client::{Client, Error, Lock, Result};
use tokio::sync::watch;

const TTL: Duration = Duration::from_secs(10);

/// The keys under a prefix, with their values.
pub type View = BTreeMap<Bytes, Bytes>;

/// Repeats `attempt` after outages, lost leases and gaps in the change history.
async fn retry<F: Future<Output = Result<()>>>(attempt: impl Fn() -> F) -> Result<()> {
    let recoverable = [Reason::Compacted, Reason::NoLease, Reason::Fenced].map(Some);
    loop {
        match attempt().await {
            Err(Error::NotApplied(_) | Error::Unknown { .. }) => {}
            Err(error) if recoverable.contains(&error.reason()) => {}
            result => return result,
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// Keeps `view` equal to the keys under `prefix`. It never shows part of a transaction.
pub async fn follow(client: &Client, prefix: &str, view: &watch::Sender<View>) -> Result<()> {
    retry(|| async {
        let cut = client.cut().await?.time;
        let rows = client.scan().prefix(prefix.to_owned()).at(cut).collect().await?;
        view.send_replace(rows.into_iter().map(|row| (row.key, row.value)).collect());

        let mut watcher = client.watch().prefix(prefix.to_owned()).after(cut).ordered().await?;
        let mut pending = Vec::new();
        while let Some(batch) = watcher.next_batch().await? {
            pending.extend(batch.events.into_iter().filter_map(|e| Some((e.row?, e.deleted))));
            // A large transaction spans several batches, and is complete once progress covers it.
            let complete = pending.partition_point(|(row, _)| row.log_time <= batch.progress);
            view.send_if_modified(|view| {
                for (row, deleted) in pending.drain(..complete) {
                    match deleted {
                        true => view.remove(&row.key),
                        false => view.insert(row.key, row.value),
                    };
                }
                complete > 0
            });
        }
        Ok(())
    })
    .await
}

/// Keeps `address` registered under `key` for as long as this future runs.
pub async fn register(client: &Client, key: &str, address: &str) -> Result<()> {
    retry(|| async {
        let lease = client.lease(TTL).await?;
        client.put(key.to_owned(), address.to_owned()).lease(lease.id()).await?;
        Err(lease.lost().await)
    })
    .await
}

/// Runs `schedule` whenever this process is the leader.
pub async fn run_for_leader(client: &Client, name: &str) -> Result<()> {
    retry(|| async {
        let lease = client.lease(TTL).await?;
        let leadership = client.campaign("scheduler", name.to_owned(), lease.id()).await?;
        let result = tokio::select! {
            error = leadership.lost() => Err(error),
            result = schedule(client, name, &leadership) => result,
        };
        // Hand over at once, instead of after the TTL.
        result.and(lease.revoke().await.map(drop))
    })
    .await
}

async fn schedule(client: &Client, name: &str, leadership: &Lock) -> Result<()> {
    loop {
        client.put("schedule", format!("by {name}")).guarded_by(leadership).await?;
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}
