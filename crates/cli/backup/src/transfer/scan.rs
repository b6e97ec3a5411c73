//! A scan of a keyspace, in batches of bounded size.

use std::mem;

use bytes::Bytes;
use quorate_client::api::{ReadLevel, ScanRow};
use quorate_proto::span::KeyRange;
use quorate_util::time_slice::TimeSlice;
use tokio::sync::mpsc::Sender;

use crate::transfer::cluster::Retries;
use crate::transfer::error::Result;
use crate::transfer::prefetch::Prefetch;
use crate::transfer::source::{Source, row_bytes};

/// The memory at which a batch ends.
const BATCH_BYTES: u64 = 1 << 20;

/// The client's cursor keeps a receipt for each page and shard, so it is replaced at this number.
const RECEIPTS_MAX: usize = 8_192;

impl Source {
    /// Reads all keys of the keyspace with this index.
    #[must_use]
    pub fn scan(&self, keyspace: usize) -> Scan {
        let reader = Reader {
            source: self.clone(),
            keyspace,
            keys_only: false,
            range: KeyRange::default(),
            at: None,
        };
        Scan { reader, batches: None }
    }
}

/// A cursor over the keys of a keyspace, in ascending order. By default, it is linearizable and
/// not a snapshot.
#[derive(Debug)]
pub struct Scan {
    reader: Reader,
    batches: Option<Prefetch<Vec<ScanRow>>>,
}

impl Scan {
    /// Omits the values.
    #[must_use]
    pub fn keys_only(mut self) -> Scan {
        self.reader.keys_only = true;
        self
    }

    /// Reads only these keys.
    pub(crate) fn within(mut self, range: &KeyRange) -> Scan {
        self.reader.range = range.clone();
        self
    }

    /// Reads at a cut, if there is one.
    pub(crate) fn at(mut self, time: Option<u64>) -> Scan {
        self.reader.at = time;
        self
    }

    /// Returns the next rows, at least one. This method is not cancel safe.
    ///
    /// # Errors
    /// Fails if the keyspace is gone or stays unavailable.
    pub async fn next(&mut self) -> Result<Option<Vec<ScanRow>>> {
        let start = || Prefetch::spawn(|sender| self.reader.clone().run(sender));
        let batch = self.batches.get_or_insert_with(start).next().await?;
        self.reader.source.rate.acquire(batch.iter().flatten().map(row_bytes).sum()).await;
        Ok(batch)
    }
}

#[derive(Clone, Debug)]
struct Reader {
    source: Source,
    keyspace: usize,
    keys_only: bool,
    range: KeyRange,
    at: Option<u64>,
}

impl Reader {
    async fn run(self, sender: Sender<Vec<ScanRow>>) -> Result<()> {
        self.source.explain(self.keyspace, self.read(&sender).await).await?;
        self.source.confirm().await
    }

    async fn read(&self, sender: &Sender<Vec<ScanRow>>) -> Result<()> {
        let Source { cluster, keyspaces, rate, .. } = &self.source;
        let client = cluster.client().keyspace(&keyspaces[self.keyspace].name);
        let open = |start: &Bytes| {
            let scan = client
                .scan()
                .start(start.max(&self.range.start).clone())
                .end(self.range.end.clone());
            let scan = match self.at {
                Some(time) => scan.at(time).history_mark(cluster.history_mark()),
                None => scan.level(ReadLevel::Linearizable),
            };
            if self.keys_only { scan.keys_only() } else { scan }.rows()
        };
        let (mut last, mut rows) = (Bytes::new(), open(&Bytes::new()));
        let (mut batch, mut bytes) = (Vec::new(), 0);
        let mut retries = Retries::new(cluster.patience);
        let mut slice = TimeSlice::begin();
        loop {
            slice.yield_if_over();
            let row = match rows.next().await {
                Ok(Some(row)) if row.key == last => continue,
                Ok(Some(row)) => row,
                Ok(None) => break,
                Err(error) => {
                    retries.wait(error).await?;
                    rows = open(&last);
                    continue;
                }
            };
            last = row.key.clone();
            bytes += row_bytes(&row) + size_of::<ScanRow>() as u64;
            batch.push(row);
            if bytes >= BATCH_BYTES.min(rate.burst()) {
                if sender.send(mem::take(&mut batch)).await.is_err() {
                    return Ok(());
                }
                bytes = 0;
                retries.reset();
                if rows.receipts().len() >= RECEIPTS_MAX {
                    rows = open(&last);
                }
            }
        }
        if !batch.is_empty() {
            // The receiver may be gone, and then needs nothing.
            let _ = sender.send(batch).await;
        }
        Ok(())
    }
}
