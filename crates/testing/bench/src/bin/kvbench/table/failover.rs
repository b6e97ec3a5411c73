//! Measures the write outage after a leader is killed.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use quorate_loadgen::ValueGenerator;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::error::KvbenchError;
use crate::stats::Quartiles;
use crate::store::StoreClient;
use crate::testbed::{AnyClient, ClientKind, Testbed};

/// The number of clients. Each writes continuously, rotating over the nodes.
const CLIENTS: u32 = 8;

/// Short, so that a node that is waiting for a leader does not block a client.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(100);

/// The pause after a failure.
const FAILURE_BACKOFF: Duration = Duration::from_millis(5);

/// A longer outage aborts the benchmark.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(60);

/// The start and end times of the acknowledged writes.
#[derive(Clone, Debug, Default)]
struct Acknowledged(Arc<Mutex<Vec<(Instant, Instant)>>>);

impl Acknowledged {
    fn add(&self, started: Instant) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.push((started, Instant::now()));
    }

    /// Returns the longest gap between acknowledgements, up to the first write that started after
    /// `killed`; or `None` if there is no such write yet.
    fn longest_pause(&self, killed: Instant) -> Option<Duration> {
        let all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let end = all.iter().position(|(started, _)| *started > killed)?;
        let pauses = all[..=end].windows(2).map(|two| two[1].1 - two[0].1);
        pauses.max()
    }

    /// Resets the history, as if a write had just been acknowledged.
    fn begin(&self) {
        let now = Instant::now();
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = vec![(now, now)];
    }
}

/// Writes until the task is aborted.
async fn write(mut store: impl StoreClient, client: u32, acknowledged: Acknowledged) {
    let mut values = ValueGenerator::new(u64::MAX, client, 64);
    store.begin_at(client as usize);
    loop {
        let key = Bytes::from(format!("silence/{client}"));
        let started = Instant::now();
        match timeout(ATTEMPT_TIMEOUT, store.put(key, values.next_value().into())).await {
            Ok(Ok(())) => acknowledged.add(started),
            _ => sleep(FAILURE_BACKOFF).await,
        }
    }
}

/// Kills the leader `kills` times and returns the median outage.
///
/// # Errors
/// Writes fail for a minute, or a node does not restart.
pub(crate) async fn median(testbed: &mut Testbed, kills: u32) -> Result<Duration, KvbenchError> {
    let acknowledged = Acknowledged::default();
    let mut clients = JoinSet::new();
    for client in 0..CLIENTS {
        let acknowledged = acknowledged.clone();
        match testbed.client(ClientKind::Bare) {
            AnyClient::Bare(store) => clients.spawn(write(store, client, acknowledged)),
            AnyClient::Native(store) => clients.spawn(write(store, client, acknowledged)),
            AnyClient::Etcd(store) => clients.spawn(write(store, client, acknowledged)),
        };
    }
    let mut pauses = Vec::new();
    for _ in 0..kills {
        let leader = testbed.cluster.leader().await?;
        acknowledged.begin();
        sleep(ATTEMPT_TIMEOUT).await;
        testbed.cluster.kill(leader);
        let killed = Instant::now();
        let pause = loop {
            if let Some(pause) = acknowledged.longest_pause(killed) {
                break pause;
            }
            if killed.elapsed() > OUTAGE_TIMEOUT {
                let (trial, why) =
                    ("a killed leader".to_owned(), "no write for a minute".to_owned());
                return Err(KvbenchError::Trial { trial, why });
            }
            sleep(FAILURE_BACKOFF).await;
        };
        pauses.push(pause.as_secs_f64());
        testbed.cluster.restart(leader)?;
        testbed.cluster.wait_ready().await?;
    }
    let median = Quartiles::of(pauses).map_or(0.0, |quartiles| quartiles.median);
    Ok(Duration::from_secs_f64(median))
}
