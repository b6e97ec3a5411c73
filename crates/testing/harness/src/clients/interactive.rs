//! The body of an interactive transaction.

use bytes::Bytes;
use quorate_checker::{Action, Content, Request, Row, Step, Value};
use quorate_client::Error;
use quorate_client::txn::{self, Transaction};

use super::program::Rows;
use crate::values;

/// Why a transaction ended without a response.
#[derive(Debug, thiserror::Error)]
pub(super) enum Abort {
    #[error(transparent)]
    Client(#[from] Error),
    /// It read something impossible. The client library returns this only if the reads were
    /// consistent, and otherwise retries.
    #[error("{0}")]
    Malformed(String),
}

/// Executes one attempt.
pub(super) async fn attempt(transaction: Transaction, request: Request) -> Result<Rows, Abort> {
    let mut rows = Rows::default();
    for Step { key, action, .. } in request.steps {
        let before = row(&key, transaction.get(key.clone()).await?)?;
        let (stored, value) = match action {
            Action::Get => {
                rows.set(before);
                continue;
            }
            Action::Add(by) => {
                let sum = before.value.elements().iter().sum::<i64>() + by;
                (sum.to_string().into_bytes(), Value::Number(sum))
            }
            Action::Append(value) => {
                let list = [before.value.elements(), &[value]].concat();
                (values::of_list(&list), Value::List(list))
            }
            Action::Put(_) | Action::Delete => unreachable!("no workload generates this"),
        };
        transaction.put(key, stored);
        rows.set(Row { value: Content::Value(value), ..before });
    }
    if let Some(scan) = request.scan {
        let scanned = transaction.scan(txn::prefix(scan.prefix.clone())).await?.into_iter();
        let scanned = scanned.map(|(key, value)| row(&String::from_utf8_lossy(&key), Some(value)));
        rows.add_range(&scan.prefix, scanned.collect::<Result<_, _>>()?)
            .map_err(Abort::Malformed)?;
    }
    Ok(rows)
}

fn row(key: &str, stored: Option<Bytes>) -> Result<Row, Abort> {
    let Some(stored) = stored else { return Ok(Row::absent(key)) };
    let value = values::content(&stored).map_err(Abort::Malformed)?;
    Ok(Row { key: key.to_owned(), revision: None, log_time: None, value })
}
