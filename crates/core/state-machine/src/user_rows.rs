//! The evaluator's view of the rows during apply.

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_storage::{RowKey, RowKind};

use crate::error::ApplyError;
use crate::program::RowSource;
use crate::record::Record;
use crate::rows::RowTransaction;

/// The records of one keyspace.
#[derive(Debug)]
pub struct UserRows<'a, R> {
    rows: &'a mut R,
    keyspace: u32,
}

impl<'a, R: RowTransaction> UserRows<'a, R> {
    /// Creates a view of the user rows in `keyspace`.
    pub fn new(rows: &'a mut R, keyspace: u32) -> Self {
        Self { rows, keyspace }
    }
}

impl<R: RowTransaction> RowSource for UserRows<'_, R> {
    type Error = ApplyError;

    fn get(&mut self, key: &[u8]) -> Result<Option<Record>, ApplyError> {
        let row = self.rows.get(&RowKey::new(RowKind::User, self.keyspace, key))?;
        Ok(row.map(Record::decode).transpose()?)
    }

    fn scan(
        &mut self,
        start: &[u8],
        end: &[u8],
        reverse: bool,
        visit: &mut dyn FnMut(Bytes, Record) -> ControlFlow<()>,
    ) -> Result<(), ApplyError> {
        let mut decoded = Ok(());
        let mut visit_row = |key: &RowKey, row| match Record::decode(row) {
            Ok(record) => visit(Bytes::copy_from_slice(key.key()), record),
            Err(error) => {
                decoded = Err(error);
                ControlFlow::Break(())
            }
        };
        self.rows.scan(RowKind::User, self.keyspace, start, end, reverse, &mut visit_row)?;
        Ok(decoded?)
    }
}
