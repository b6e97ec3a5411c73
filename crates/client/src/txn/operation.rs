//! Builders for the operations of a branch.

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1::batch_operation::Action;
use quorate_proto::v1::txn_operation::Kind;
use quorate_proto::v1::{
    BatchOperation, Compare, DeleteAction, ExpireAction, GetAction, IncrementAction, Program,
    PutAction, TxnOperation, TxnRange, TxnScan,
};

use crate::kv::builder::{condition_methods, wire_ttl};

/// Reads a key, as earlier operations have left it.
pub fn get(key: impl Into<Bytes>) -> KeyOperation {
    KeyOperation::new(key, Action::Get(GetAction {}))
}

/// Writes a key.
pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> KeyOperation {
    KeyOperation::new(key, Action::Put(PutAction { value: value.into() }))
}

/// Deletes a key.
pub fn delete(key: impl Into<Bytes>) -> KeyOperation {
    KeyOperation::new(key, Action::Delete(DeleteAction {}))
}

/// Adds `delta` to the decimal integer stored at `key`. An absent key counts as 0.
pub fn increment(key: impl Into<Bytes>, delta: i64) -> KeyOperation {
    KeyOperation::new(key, Action::Increment(IncrementAction { delta }))
}

/// Sets or removes the deadline of a key, like [`Client::expire`](crate::Client::expire).
pub fn expire(key: impl Into<Bytes>, ttl: impl Into<Option<Duration>>) -> KeyOperation {
    let mut operation = KeyOperation::new(key, Action::Expire(ExpireAction {}));
    operation.request.ttl = ttl.into().and_then(wire_ttl);
    operation
}

/// Reads a range, as earlier operations have left it.
pub fn scan(range: impl Into<TxnRange>) -> ScanOperation {
    ScanOperation(TxnScan { range: Some(range.into()), ..TxnScan::default() })
}

/// Deletes every key of a range.
#[must_use]
pub fn delete_range(range: impl Into<TxnRange>) -> TxnOperation {
    TxnOperation { kind: Some(Kind::DeleteRange(range.into())) }
}

/// Starts a program, to nest in another or to [commit](crate::Client::commit) later.
pub fn program() -> ProgramBuilder {
    ProgramBuilder(Program::default())
}

/// An operation on one key. If it runs and its condition fails, the transaction writes nothing.
#[derive(Clone, Debug)]
#[must_use]
pub struct KeyOperation {
    request: BatchOperation,
}

impl KeyOperation {
    fn new(key: impl Into<Bytes>, action: Action) -> Self {
        let (key, action) = (key.into(), Some(action));
        Self { request: BatchOperation { key, action, ..BatchOperation::default() } }
    }

    condition_methods!(condition);

    /// Deletes the key after this time, from 1 s to 10 years. Not valid for a get or delete.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.request.ttl = wire_ttl(ttl);
        self
    }

    /// Keeps the key's deadline or lease, so that a TTL applies only to a key that has neither. Not
    /// valid for a get or delete, or with a lease.
    pub fn keep_ttl(mut self) -> Self {
        self.request.keep_ttl = true;
        self
    }

    /// Deletes the key when this lease ends. Valid only for a put or increment without a TTL.
    pub fn lease(mut self, id: u64) -> Self {
        self.request.lease_id = id;
        self
    }
}

impl From<KeyOperation> for TxnOperation {
    fn from(operation: KeyOperation) -> TxnOperation {
        TxnOperation { kind: Some(Kind::Key(operation.request)) }
    }
}

/// An operation that reads a range, created by [`scan`].
#[derive(Clone, Debug)]
#[must_use]
pub struct ScanOperation(TxnScan);

impl ScanOperation {
    /// Limits the number of rows. 0 means no limit.
    pub fn limit(self, rows: u64) -> Self {
        Self(TxnScan { limit: rows, ..self.0 })
    }

    /// Returns keys in descending order.
    pub fn reverse(self) -> Self {
        Self(TxnScan { reverse: true, ..self.0 })
    }

    /// Omits the values.
    pub fn keys_only(self) -> Self {
        Self(TxnScan { keys_only: true, ..self.0 })
    }

    /// Counts the rows without returning them.
    pub fn count_only(self) -> Self {
        Self(TxnScan { count_only: true, ..self.0 })
    }
}

impl From<ScanOperation> for TxnOperation {
    fn from(scan: ScanOperation) -> TxnOperation {
        TxnOperation { kind: Some(Kind::Scan(scan.0)) }
    }
}

/// Defines the methods that extend the program which `self.program_mut()` returns.
macro_rules! program_methods {
    () => {
        /// Adds a compare. At any depth, it sees the state before the transaction.
        pub fn when(mut self, compare: Compare) -> Self {
            self.program_mut().compares.push(compare);
            self
        }

        /// Adds an operation that runs if all compares hold.
        pub fn then(mut self, operation: impl Into<TxnOperation>) -> Self {
            self.program_mut().then.push(operation.into());
            self
        }

        /// Adds an operation that runs if any compare does not hold.
        pub fn otherwise(mut self, operation: impl Into<TxnOperation>) -> Self {
            self.program_mut().otherwise.push(operation.into());
            self
        }
    };
}

pub(super) use program_methods;

/// Compares and two branches, created by [`program`].
#[derive(Clone, Debug)]
#[must_use]
pub struct ProgramBuilder(Program);

impl ProgramBuilder {
    program_methods!();

    /// Returns the program.
    #[must_use]
    pub fn build(self) -> Program {
        self.0
    }

    fn program_mut(&mut self) -> &mut Program {
        &mut self.0
    }
}

impl From<ProgramBuilder> for TxnOperation {
    fn from(program: ProgramBuilder) -> TxnOperation {
        TxnOperation { kind: Some(Kind::Nested(program.0)) }
    }
}
