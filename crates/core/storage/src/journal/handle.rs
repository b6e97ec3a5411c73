//! The handle through which journals are changed.

use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::journal::catalog;
use crate::journal::queue::{Operation, Queue};
use crate::journal::recovery::{DIRECTORY, RecoveredJournals, recover};
use crate::journal::writer::Writer;
use crate::{Database, NodeRecords, ReplicaKey, Result, StorageError};

/// A handle to the journals of a node. Only [`Journal::open`] and [`Journal::close`] block.
///
/// Operations take effect in call order. Each `done` runs on the journal thread once its operation
/// is durable. It is dropped instead after a close, or after a failed write, which also poisons the
/// database.
#[derive(Clone)]
pub struct Journal(Arc<Shared>);

struct Shared {
    queue: Arc<Queue>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.queue.close();
    }
}

impl Journal {
    /// Opens the journals of a data directory and returns their records, which are all durable.
    ///
    /// # Errors
    /// The list of journals is damaged, a format is newer, or disk I/O fails. Damage in the
    /// journals' files is not an error.
    pub fn open(
        database: &Database,
        node_records: Arc<NodeRecords>,
        data_dir: &Path,
    ) -> Result<(Self, RecoveredJournals)> {
        let mut catalog = catalog::load(&node_records)?;
        let (log, journals) = recover(database, &node_records, data_dir, &mut catalog)?;
        let dir = data_dir.join(DIRECTORY);
        let writer = Writer { database: database.clone(), node_records, dir, catalog, log };
        let queue = Arc::new(Queue::default());
        let run = {
            let (queue, database) = (queue.clone(), database.clone());
            move || {
                if let Err(error) = writer.run(&queue) {
                    database.fail(error);
                    queue.close();
                    drop(queue.take(Duration::ZERO));
                }
            }
        };
        let thread = std::thread::Builder::new()
            .name("journal".to_owned())
            .spawn(run)
            .map_err(|error| StorageError::io("start the journal thread of", data_dir, error))?;
        Ok((Self(Arc::new(Shared { queue, thread: Mutex::new(Some(thread)) })), journals))
    }

    /// Creates an empty journal, unless it exists.
    pub fn create(&self, key: ReplicaKey, done: impl FnOnce() + Send + 'static) {
        self.0.queue.push(Operation::Create(key, Box::new(done)));
    }

    /// Appends records of at most 32 MiB each. `done` is dropped if the journal does not exist. The
    /// caller must limit the bytes in flight.
    pub fn append(
        &self,
        key: ReplicaKey,
        records: Vec<Bytes>,
        done: impl FnOnce() + Send + 'static,
    ) {
        self.0.queue.push(Operation::Append(key, records, Box::new(done)));
    }

    /// Drops the `count` oldest records. They may reappear after a crash.
    pub fn collect(&self, key: ReplicaKey, count: usize) {
        if count > 0 {
            self.0.queue.push(Operation::Collect(key, count));
        }
    }

    /// Deletes a journal, if it exists.
    pub fn delete(&self, key: ReplicaKey, done: impl FnOnce() + Send + 'static) {
        self.0.queue.push(Operation::Delete(key, Box::new(done)));
    }

    /// Completes the queued operations and stops the thread. A callback must not call it.
    pub fn close(&self) {
        self.0.queue.close();
        if let Some(thread) = self.0.thread.lock().take() {
            // A panic in the thread would already have exited the process.
            let _ = thread.join();
        }
    }
}
