//! A copy of a range, which the client's thread keeps current.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use pyo3::prelude::*;
use quorate_client::api::{Reason, TxnRange, WatchEvent};
use quorate_client::{Client, Error, Watcher};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};

use crate::arguments::{Data, Seconds, within};
use crate::call::{Call, Effect};
use crate::failure::Fault;
use crate::runtime::{Owned, Runtime};

/// How long the watch may be interrupted before the copy counts as stale.
const OUTAGE_MAX: Duration = Duration::from_secs(5);

/// How often the watch confirms that the copy is current. Each costs an idle shard a log entry.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// How long the watch may stand still. Heartbeats continue while one shard holds it up.
const STALL_MAX: Duration = PROGRESS_INTERVAL.saturating_add(OUTAGE_MAX);

/// The pause before the range is read again.
const RELOAD_DELAY: Duration = Duration::from_millis(200);

type Rows = BTreeMap<Bytes, Bytes>;

#[derive(Default)]
struct State {
    rows: Rows,
    version: u64,
    is_stale: bool,
    end: Option<Fault>,
}

struct Copier {
    state: watch::Sender<State>,
    task: JoinHandle<()>,
}

impl Drop for Copier {
    fn drop(&mut self) {
        self.task.abort();
    }
}

#[pyclass(frozen, module = "quorate._native")]
pub struct LocalCopy(Owned<Copier>);

pub async fn start(
    runtime: Arc<Runtime>,
    client: Arc<Client>,
    range: TxnRange,
) -> Result<LocalCopy, Fault> {
    let state = watch::Sender::<State>::default();
    let watcher = load(&client, &range, &state).await?;
    let task = tokio::spawn(keep_current(client, range, state.clone(), watcher));
    Ok(LocalCopy(runtime.own(Copier { state, task })))
}

/// Replaces the rows with those at a fresh cut, and returns a watch from there.
async fn load(
    client: &Client,
    range: &TxnRange,
    state: &watch::Sender<State>,
) -> Result<Watcher, Error> {
    let (cut, TxnRange { start, end }) = (client.cut().await?, range.clone());
    let scan = client.scan().start(start.clone()).end(end.clone());
    let rows = scan.at(cut.time).history_mark(cut.history_mark).collect().await?;
    let rows: Rows = rows.iter().map(|row| (owned(&row.key), owned(&row.value))).collect();
    let watch = client.watch().start(start).end(end).after(cut.time).history_mark(cut.history_mark);
    let watcher =
        watch.ordered().progress_interval(PROGRESS_INTERVAL).give_up_after(OUTAGE_MAX).await?;
    state.send_modify(|state| {
        state.version += u64::from(state.rows != rows);
        (state.rows, state.is_stale) = (rows, false);
    });
    Ok(watcher)
}

async fn keep_current(
    client: Arc<Client>,
    range: TxnRange,
    state: watch::Sender<State>,
    first: Watcher,
) {
    let mut loaded = Ok(first);
    loop {
        let followed = async { follow(loaded?, &state).await }.await;
        let end = followed.err().filter(is_final).map(Fault::from);
        let has_ended = end.is_some();
        state.send_modify(|state| {
            state.is_stale = true;
            state.end = state.end.take().or(end);
        });
        if has_ended {
            return;
        }
        tokio::time::sleep(RELOAD_DELAY).await;
        loaded = load(&client, &range, &state).await;
    }
}

/// Returns whether reading the range again would not help.
fn is_final(error: &Error) -> bool {
    !matches!(error, Error::NotApplied(_))
        && (error.is_cluster_replaced()
            || !matches!(error.reason(), Some(Reason::Compacted | Reason::TokenForeign)))
}

/// Applies changes until the watch fails or stands still.
async fn follow(mut watcher: Watcher, state: &watch::Sender<State>) -> Result<(), Error> {
    let mut pending: Vec<WatchEvent> = Vec::new();
    let (mut progress, mut advanced) = (watcher.progress(), Instant::now());
    loop {
        let Ok(batch) = timeout_at(advanced + STALL_MAX, watcher.next_batch()).await else {
            return Ok(());
        };
        // Only a watch with `until` has an end.
        let batch = batch?.unwrap_or_default();
        if batch.progress > progress || !batch.events.is_empty() {
            (progress, advanced) = (batch.progress, Instant::now());
        }
        pending.extend(batch.events);
        // A large transaction spans batches, and is complete once the progress covers it.
        let is_complete = |it: &WatchEvent| it.row.iter().all(|row| row.log_time <= batch.progress);
        let complete = pending.partition_point(is_complete);
        if complete == 0 {
            continue;
        }
        state.send_modify(|state| {
            for event in pending.drain(..complete) {
                let row = event.row.unwrap_or_default();
                match event.deleted {
                    true => state.rows.remove(&row.key),
                    false => state.rows.insert(owned(&row.key), owned(&row.value)),
                };
            }
            state.version += 1;
        });
    }
}

/// Copies the bytes, which would otherwise keep their whole response in memory.
fn owned(bytes: &Bytes) -> Bytes {
    Bytes::copy_from_slice(bytes)
}

impl LocalCopy {
    fn read<T>(&self, read: impl FnOnce(&State) -> T) -> Result<T, Fault> {
        let state = self.0.open()?.state.borrow();
        state.end.clone().map_or_else(|| Ok(read(&state)), Err)
    }
}

#[pymethods]
impl LocalCopy {
    fn get(&self, key: Data) -> Result<Option<Bytes>, Fault> {
        let Data(key) = key;
        self.read(|state| state.rows.get(&key).cloned())
    }

    fn rows(&self) -> Result<Rows, Fault> {
        self.read(|state| state.rows.clone())
    }

    fn count(&self) -> Result<usize, Fault> {
        self.read(|state| state.rows.len())
    }

    fn version(&self) -> Result<u64, Fault> {
        self.read(|state| state.version)
    }

    fn is_stale(&self) -> bool {
        self.read(|state| state.is_stale).unwrap_or(true)
    }

    /// Waits for another version. The result is false after the timeout.
    fn changed(&self, version: u64, timeout: Option<Seconds>) -> Call {
        self.0.call(Effect::Read, |copier| async move {
            let mut state = copier.state.subscribe();
            let news = state.wait_for(|state| state.version != version || state.end.is_some());
            let Some(Ok(state)) = within(timeout, news).await else { return Ok(false) };
            state.end.clone().map_or(Ok(true), Err)
        })
    }

    fn close(&self) {
        if let Ok(copier) = self.0.open() {
            copier.task.abort();
            let end = Some(Fault::closed("the local copy is closed"));
            copier.state.send_replace(State { end, ..State::default() });
        }
    }
}
