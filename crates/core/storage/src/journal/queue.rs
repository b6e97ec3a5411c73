//! The queue of operations for the journal thread.

use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};

use crate::ReplicaKey;

/// Runs once an operation is durable.
pub(crate) type Callback = Box<dyn FnOnce() + Send>;

pub(crate) enum Operation {
    Create(ReplicaKey, Callback),
    Append(ReplicaKey, Vec<Bytes>, Callback),
    Collect(ReplicaKey, usize),
    Delete(ReplicaKey, Callback),
}

/// It needs no limit: the records are shared with the journals in memory, which are bounded.
#[derive(Default)]
pub(crate) struct Queue {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    operations: Vec<Operation>,
    is_closed: bool,
}

impl Queue {
    /// Adds an operation, or drops it if the queue is closed.
    pub fn push(&self, operation: Operation) {
        let mut state = self.state.lock();
        if !state.is_closed {
            state.operations.push(operation);
            self.changed.notify_one();
        }
    }

    pub fn close(&self) {
        self.state.lock().is_closed = true;
        self.changed.notify_one();
    }

    /// Takes all operations, waiting up to `timeout` for the first. Returns `None` once the queue
    /// is closed and empty.
    pub fn take(&self, timeout: Duration) -> Option<Vec<Operation>> {
        let mut state = self.state.lock();
        if state.operations.is_empty() && !state.is_closed {
            self.changed.wait_for(&mut state, timeout);
        }
        Some(std::mem::take(&mut state.operations)).filter(|it| !it.is_empty() || !state.is_closed)
    }
}
