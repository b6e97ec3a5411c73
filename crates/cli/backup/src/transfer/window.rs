//! The changes between two cuts.

use futures::{TryStreamExt, stream};
use quorate_client::api::{WatchEvent, WatchResponse};
use quorate_client::{Error as ClientError, Watcher};
use quorate_proto::span::KeyRange;
use tokio::sync::mpsc::Sender;

use crate::transfer::error::{Result, stalled};
use crate::transfer::prefetch::Prefetch;
use crate::transfer::source::{Source, row_bytes};

/// The number of keyspaces that are read at once. Each buffers a few responses.
const WATCHES_MAX: usize = 8;

type Changes = (usize, Vec<WatchEvent>);

impl Source {
    /// Reads the changes after the time `after`, up to the cut `until`.
    #[must_use]
    pub fn window(&self, after: u64, until: u64) -> Window {
        // A watch after 0 would start now, and skip the changes.
        let reader =
            Reader { source: self.clone(), after: after.max(1), until, range: KeyRange::default() };
        Window { reader, changes: None }
    }
}

/// A cursor over the changes between two cuts. Each appears once, in order for its key.
#[derive(Debug)]
pub struct Window {
    reader: Reader,
    changes: Option<Prefetch<Changes>>,
}

impl Window {
    /// Reads only the changes of these keys.
    pub(crate) fn within(mut self, range: &KeyRange) -> Window {
        self.reader.range = range.clone();
        self
    }

    /// Returns the index of a keyspace and its next changes. This method is not cancel safe.
    ///
    /// # Errors
    /// Fails if a change is missing. The window is valid only once this has returned `None`.
    pub async fn next(&mut self) -> Result<Option<(usize, Vec<WatchEvent>)>> {
        let start = || Prefetch::spawn(|sender| self.reader.clone().read_all(sender));
        let changes = self.changes.get_or_insert_with(start).next().await?;
        if let Some((_, events)) = &changes {
            let bytes = events.iter().flat_map(|event| &event.row).map(row_bytes).sum();
            self.reader.source.rate.acquire(bytes).await;
        }
        Ok(changes)
    }
}

#[derive(Clone, Debug)]
struct Reader {
    source: Source,
    after: u64,
    until: u64,
    range: KeyRange,
}

impl Reader {
    async fn read_all(self, sender: Sender<Changes>) -> Result<()> {
        if self.after < self.until {
            let (reader, sender) = (&self, &sender);
            let read = |keyspace| async move {
                reader.source.explain(keyspace, reader.read(keyspace, sender).await).await
            };
            let keyspaces = stream::iter((0..self.source.keyspaces.len()).map(Ok));
            keyspaces.try_for_each_concurrent(WATCHES_MAX, read).await?;
        }
        self.source.confirm().await
    }

    async fn read(&self, keyspace: usize, sender: &Sender<Changes>) -> Result<()> {
        let (cluster, name) = (&self.source.cluster, &self.source.keyspaces[keyspace].name);
        let client = cluster.client().keyspace(name);
        let KeyRange { start, end } = &self.range;
        let watch = || {
            client
                .watch()
                .start(start.clone())
                .end(end.clone())
                .history_mark(cluster.history_mark())
        };
        let open = || watch().after(self.after).until(self.until).into_future();
        let mut watcher = cluster.retry(open).await?;
        loop {
            // The watcher resumes by itself, and would wait for a lost shard without limit.
            let response = tokio::time::timeout(cluster.patience, advance(&mut watcher)).await;
            let response = response.map_err(|_| {
                stalled(format!("a shard of keyspace {name} is unavailable; see `kvctl status`"))
            })??;
            let Some(WatchResponse { events, .. }) = response else { return Ok(()) };
            if !events.is_empty() && sender.send((keyspace, events)).await.is_err() {
                return Ok(());
            }
        }
    }
}

/// Returns the next response that is more than a heartbeat.
async fn advance(watcher: &mut Watcher) -> Result<Option<WatchResponse>, ClientError> {
    let progress = watcher.progress();
    loop {
        match watcher.next_batch().await? {
            Some(response) if response.events.is_empty() && response.progress <= progress => {}
            response => return Ok(response),
        }
    }
}
