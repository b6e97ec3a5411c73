//! The thread that owns the log and the catalog.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::journal::catalog::{self, Catalog, CatalogEntry};
use crate::journal::log::JournalLog;
use crate::journal::queue::{Operation, Queue};
use crate::{Database, NodeRecords, ReplicaKey, Result, wait_for_resources};

/// The interval of maintenance while no operation arrives.
const MAINTAIN_INTERVAL: Duration = Duration::from_millis(200);
/// After this many intervals without a write, the mark is current and the thread sleeps.
const IDLE_ROUNDS: u32 = 10;

pub(crate) struct Writer {
    pub database: Database,
    pub node_records: Arc<NodeRecords>,
    pub dir: PathBuf,
    pub catalog: Catalog,
    /// `None` until there is a journal.
    pub log: Option<JournalLog>,
}

impl Writer {
    /// Runs until the queue is closed or a write fails.
    pub fn run(mut self, queue: &Queue) -> Result<()> {
        let mut rounds_left = IDLE_ROUNDS;
        loop {
            let timeout = if rounds_left > 0 { MAINTAIN_INTERVAL } else { Duration::MAX };
            let Some(operations) = queue.take(timeout) else { break };
            let is_idle = operations.is_empty();
            self.commit(operations)?;
            let has_compacted = self.log.as_mut().map_or(Ok(false), JournalLog::maintain)?;
            rounds_left =
                if is_idle && !has_compacted { rounds_left.saturating_sub(1) } else { IDLE_ROUNDS };
        }
        self.log.map_or(Ok(()), JournalLog::close)
    }

    /// Makes the operations durable together, and then runs their callbacks.
    fn commit(&mut self, operations: Vec<Operation>) -> Result<()> {
        let is_idle = operations.is_empty();
        let (mut callbacks, mut deleted, mut has_created) = (Vec::new(), Vec::new(), false);
        for operation in operations {
            match operation {
                Operation::Create(key, done) => {
                    has_created |= self.create(key)?;
                    callbacks.push(done);
                }
                Operation::Append(key, records, done) => {
                    if let Some((log, entry)) = self.log.as_mut().zip(self.catalog.get(&key)) {
                        log.append(entry.id, records)?;
                        callbacks.push(done);
                    }
                }
                Operation::Collect(key, count) => {
                    if let Some((log, entry)) = self.log.as_mut().zip(self.catalog.get(&key)) {
                        log.collect(entry.id, count as u64);
                    }
                }
                Operation::Delete(key, done) => {
                    deleted.extend(self.catalog.remove(&key));
                    callbacks.push(done);
                }
            }
        }
        if let Some(log) = &mut self.log {
            // A collection waits for the next append or a pause, to save a sync.
            if log.has_appends() || is_idle {
                log.flush()?;
            }
            if has_created || !deleted.is_empty() {
                catalog::store(&self.node_records, &self.catalog)?;
            }
            deleted.iter().for_each(|entry| log.forget(entry.id));
        }
        callbacks.into_iter().for_each(|done| done());
        Ok(())
    }

    /// Adds a journal to the catalog in memory. Returns whether it is new.
    fn create(&mut self, key: ReplicaKey) -> Result<bool> {
        if self.catalog.contains_key(&key) {
            return Ok(false);
        }
        let log = match &mut self.log {
            Some(log) => log,
            none => {
                let open = || JournalLog::open(&self.database, &self.dir, &self.catalog);
                none.insert(wait_for_resources(open)?.0)
            }
        };
        self.catalog.insert(key, CatalogEntry { id: log.new_id(), is_damaged: false });
        Ok(true)
    }
}
