//! Measures the write outage after a leader is killed.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use quorate_loadgen::ValueMaker;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::fatal::Fatal;
use crate::stats::Spread;
use crate::store::Store;
use crate::visit::{Reach, Visit, Way};

/// The number of clients. Each writes continuously, rotating over the nodes.
const CLIENTS: u32 = 8;

/// Short, so that a node that is waiting for a leader does not block a client.
const ATTEMPT: Duration = Duration::from_millis(100);

/// The pause after a failure.
const REST: Duration = Duration::from_millis(5);

/// A longer outage aborts the benchmark.
const PATIENCE: Duration = Duration::from_secs(60);

/// The start and end times of the acknowledged writes.
#[derive(Clone, Debug, Default)]
struct Acknowledged(Arc<Mutex<Vec<(Instant, Instant)>>>);

impl Acknowledged {
    fn add(&self, begun: Instant) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.push((begun, Instant::now()));
    }

    /// Returns the longest gap between acknowledgements, up to the first write that started after
    /// `killed`; or `None` if there is no such write yet.
    fn longest_pause(&self, killed: Instant) -> Option<Duration> {
        let all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let end = all.iter().position(|(begun, _)| *begun > killed)?;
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
async fn write(mut store: impl Store, client: u32, acknowledged: Acknowledged) {
    let mut values = ValueMaker::new(u64::MAX, client, 64);
    store.begin_at(client as usize);
    loop {
        let key = Bytes::from(format!("silence/{client}"));
        let begun = Instant::now();
        match timeout(ATTEMPT, store.put(key, values.next_value().into())).await {
            Ok(Ok(())) => acknowledged.add(begun),
            _ => sleep(REST).await,
        }
    }
}

/// Kills the leader `kills` times and returns the median outage.
///
/// # Errors
/// Writes fail for a minute, or a node does not restart.
pub(super) async fn median(visit: &mut Visit, kills: u32) -> Result<Duration, Fatal> {
    let acknowledged = Acknowledged::default();
    let mut clients = JoinSet::new();
    for client in 0..CLIENTS {
        let acknowledged = acknowledged.clone();
        match visit.reach(Way::Bare) {
            Reach::Bare(store) => clients.spawn(write(store, client, acknowledged)),
            Reach::Native(store) => clients.spawn(write(store, client, acknowledged)),
            Reach::Etcd(store) => clients.spawn(write(store, client, acknowledged)),
        };
    }
    let mut pauses = Vec::new();
    for _ in 0..kills {
        let leader = visit.cluster.leader().await?;
        acknowledged.begin();
        sleep(ATTEMPT).await;
        visit.cluster.kill(leader);
        let killed = Instant::now();
        let pause = loop {
            if let Some(pause) = acknowledged.longest_pause(killed) {
                break pause;
            }
            if killed.elapsed() > PATIENCE {
                let (slice, why) =
                    ("a killed leader".to_owned(), "no write for a minute".to_owned());
                return Err(Fatal::Slice { slice, why });
            }
            sleep(REST).await;
        };
        pauses.push(pause.as_secs_f64());
        visit.cluster.start_again(leader)?;
        visit.cluster.wait_ready().await?;
    }
    let median = Spread::of(pauses).map_or(0.0, |spread| spread.median);
    Ok(Duration::from_secs_f64(median))
}
